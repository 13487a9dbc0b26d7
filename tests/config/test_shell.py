"""A ``java.env`` gives the options that bash would pass to the JVM, or stops the start with a line number."""

import random
import re
import subprocess

import pytest

from tests.kit.samples import sample
from trioquorum.config.zookeeper.shell import UNKNOWN, Shell
from trioquorum.config.zookeeper.zoo_cfg import load_zoo_cfg
from trioquorum.errors import ConfigError

OPTION = "-Dzookeeper.snapCount={n}"

EVALUATED = [
    'JVMFLAGS="$JVMFLAGS {o}"',
    "SERVER_JVMFLAGS='{o}'",
    'export JVMFLAGS+=" {o}" 2>/dev/null',
    'X={o}\nJVMFLAGS="${{X}}"',
    'X=\nJVMFLAGS="${{X:-{o}}}"',
    'X=\nJVMFLAGS="${{X-{o}}}"',
    'JVMFLAGS="$NOT_SET{o}"',
    "JVMFLAGS={o}\nunset JVMFLAGS",
    "return\nJVMFLAGS={o}",
    'export JAVA_TOOL_OPTIONS="{o}"',
    "_JAVA_OPTIONS={o}",
    "_JAVA_OPTIONS={o}; export _JAVA_OPTIONS",
    "set -a\nJDK_JAVA_OPTIONS={o}",
    "declare -x JDK_JAVA_OPTIONS={o}",
    ". {file}",
    'source "$ZOOCFGDIR/{name}" >/dev/null 2>&1',
    "command . {file}",
    "[ -f {file}.missing ] && . {file}.missing",
    "# JVMFLAGS={o}\necho JVMFLAGS={o} >&2; ulimit -n 100",
    'case "$HOSTNAME" in\n  a|b) Y=1 ;;\n  *) Y=2 ;;\nesac\nJVMFLAGS={o}',
    'if [[ "$A" == a || ( "$B" < b && $C =~ ^(c|d)$ ) ]]; then Y=1; fi\nJVMFLAGS={o}',
    '"$JAVA_HOME/no/java" -version 2>&1 | grep 17\nJVMFLAGS={o}',
    "function unused {{ Y=1; }}\nJVMFLAGS={o}",
    'export "JVMFLAGS={o}"',
    "unset Z\n: ${{Z:={o}}}\nJVMFLAGS=$Z",
    "JVMFLAGS=$'{o}'",
    "JVMFLAGS=-Xmx1g {o}; JVMFLAGS={o} true",
    "JVMFLAGS={o} | cat",
    "JVMFLAGS={o} &",
    "(JVMFLAGS={o})",
    "cat >/dev/null <<END\nJVMFLAGS={o}\nEND",
    "function unused {{ JVMFLAGS={o}; }}",
    "eval 'JVMFLAGS={o}'",
    "[ -d / ] || exit 1\nJVMFLAGS={o}",
    'JVMFLAGS="${{JVMFLAGS:+$JVMFLAGS }}{o}"',
    "export _JAVA_OPTIONS={o}; export -n _JAVA_OPTIONS",
    'if true; then JVMFLAGS="$JVMFLAGS --add-opens java.base/java.nio=ALL-UNNAMED"; fi\nJVMFLAGS+=" {o}"',
]
UNRELATED = (
    r"""
JAVA_HOME=$(dirname $(dirname $(readlink -f $(which sh))))
export JAVA_HOME="$(dirname "$(dirname "$(readlink -f "$(command -v sh)")")")"
V=$(echo 'version "17.0"' | awk -F '"' '/version/ {print $2}' | sed 's/(.*//') # a comment with " and (
V=`echo \`echo a\`` W=$(case a in a) echo ")";; (b|c) ;; esac)
V=$(( (1 + 2) * $(echo 3) / 4 )); (( V += 1, W = V << 2 )); let "V = $V + 1" W++
V=${V%%.*}; V="${V//\"/}"; V=${#V}; V=${W:-${V:-"a } b"}}; V="${W:-it is}" V=$'a\'b\n'
A=(a "b c" $(echo d)); A+=(e); A[1]=f; declare -a B=(1 2); declare -i N=1+2; readonly R$$=1 2>/dev/null | cat
log() { local level=$1; shift; echo "$level: $*" >&2; return 0; }; log info "it's $(date +%s)"
trap 'echo done' USR1; alias ll='ls -l'; exec 3>&1; umask 027; shopt -s nullglob; declare -p >/dev/null
for ((i = 0; i < 2; i++)); do V=$V$i; done; for f in /no/*; do [ -e "$f" ] || continue; V=$f; done
while read -r key value; do V=$key; done < <(echo a b); until true; do :; done
if [[ $V =~ ^[0-9]+(\.[0-9]+)?$ && ( -n $W || a < b ) ]]; then V=1; elif ! true; then V=2; else V=3; fi
JAVA_HOME=$(echo /no); "$JAVA_HOME/bin/java" -version 2>&1; $(echo true) | cat; (cd / && eval "$(echo true)")
printf -v V '%s' "$(echo a)"; V=~/logs; V=a\ b\;c#d; V="$"; V='$(' ; { V=1; } 2>/dev/null
""".strip().splitlines()
    + ["cat <<-'A' <<B >/dev/null\n\tit's $(\n\tA\n\"\nB", 'V=$(cat <<E\n) "\nE\n)', "V=a\\\nb"]
)
"""Lines that cannot affect the server's options."""
NOT_EVALUATED = [
    "if false; then Z=-Xmx1g; fi\nJVMFLAGS=${{Z:-{o}}}",
    "for i in 1 2; do JVMFLAGS=$Z; Z={o}; done",
    "_JAVA_OPTIONS={o}; false && export _JAVA_OPTIONS",
    "trap 'JVMFLAGS={o}' DEBUG",
    'N=1; (( N += {n} )); JVMFLAGS="-Dzookeeper.snapCount=$N"',
    '. "$(dirname "${{BASH_SOURCE[0]}}")/{name}"',
    '. "$(cd "$(dirname "${{BASH_SOURCE[0]}}")" && pwd)/{name}"',
    '. "${{BASH_SOURCE%/*}}/{name}"',
    '. "$ZOOBINDIR/../{name}"',
    ". ./{name}",
    ". {file}.missing",
    ". {file}*",
    ". <(cat {file})",
    '[ -f "$ZOOBINDIR/../{name}" ] && . "$ZOOBINDIR/../{name}"',
    'for f in {file}; do . "$f"; done',
    'eval "$(cat {file})"',
    "export $(cat {file})",
    "C=.\n$C $(echo {file})",
    "$(echo .) {file}",
    "X=(-Xmx1g {o})\nJVMFLAGS=${{X[*]}}",
    "X=({o})\nJVMFLAGS=$X",
    "JVMFLAGS[0]={o}",
    "declare -n X=JVMFLAGS\nX={o}",
    "read X <<< {o}\nJVMFLAGS=$X",
    "printf -v X %s {o}\nJVMFLAGS=$X",
    "for X in {o}; do :; done\nJVMFLAGS=$X",
    "f() {{ JVMFLAGS={o}; }}\nJVMFLAGS=\nf",
    "function f {{ JVMFLAGS={o}; }}\nJVMFLAGS=\nf",
    "false &&\n  JVMFLAGS={o}",
    "true && return\nJVMFLAGS={o}",
    "JVMFLAGS=@{file}",
    "JVMFLAGS=-XX:VMOptionsFile={file}",
    'JVMFLAGS="-Dzookeeper.${{NOT_SET}}snapCount={n}"',
]
CONTEXTS = ["{}"] * 6 + ["if true; then\n{}\nfi", "if false; then\n{}\nfi", "for i in 1; do\n{}\ndone", "{{\n{}\n}}"]

RUN = """
    ZOOCFGDIR=$1 ZOOBINDIR=$1/bin; cd "$1"; . "$1/java.env" >/dev/null 2>&1
    echo $(printenv JAVA_TOOL_OPTIONS JDK_JAVA_OPTIONS) $SERVER_JVMFLAGS $JVMFLAGS $(printenv _JAVA_OPTIONS)
"""


def write(directory, templates):
    """Write a script in which each template sets snapCount to its own number."""
    (directory / "bin").mkdir(exist_ok=True)
    (directory / "zoo.cfg").write_text(f"dataDir={directory}\nclientPort=2181\n")
    lines = []
    for number, (context, template) in enumerate(templates, 10):
        option, file = OPTION.format(n=number), directory / f"{number}.env"
        file.write_text(f"JVMFLAGS={option}\n")
        lines.append(context.format(template.format(n=number, o=option, file=file, name=file.name)))
    (directory / "java.env").write_text("\n".join(lines) + "\n")


def by_bash(directory):
    done = subprocess.run(
        ["bash", "-c", RUN, "bash", directory], capture_output=True, text=True, env={}, timeout=30, check=True
    )
    return [None, *map(int, re.findall(r"snapCount=(\d+)", done.stdout))][-1]


def by_us(directory):
    return load_zoo_cfg(directory / "zoo.cfg")[0].limits.snap_count


@pytest.mark.slow
@pytest.mark.realtime
@pytest.mark.parametrize("template", EVALUATED)
def test_common_lines_evaluate_like_bash(tmp_path, template):
    write(tmp_path, [("{}", template)])
    assert by_us(tmp_path) == by_bash(tmp_path)


@pytest.mark.parametrize("name", ["ZOOBIN", "ZOOBINDIR", "ZOOKEEPER_PREFIX"])
@pytest.mark.parametrize("operator", ["+", ":+", "-", ":-"])
def test_variables_of_the_start_scripts_do_not_count_as_unset(tmp_path, name, operator):
    write(tmp_path, [("{}", as_template(f'JVMFLAGS="${{{name}{operator}-Dzookeeper.snapCount=7}}"'))])
    with pytest.raises(ConfigError, match=r"java\.env"):
        by_us(tmp_path)


def as_template(line):
    return line.replace("{", "{{").replace("}", "}}")


@pytest.mark.slow
@pytest.mark.realtime
@pytest.mark.parametrize("line", UNRELATED)
def test_unrelated_lines_never_stop_the_start(tmp_path, line):
    write(tmp_path, [(context, as_template(line)) for context in CONTEXTS[5:]] + [("{}", "JVMFLAGS={o}")])
    assert by_us(tmp_path) == by_bash(tmp_path) == 15


def generate_word(rng, depth, *, quoted=False, commands=False):
    """Return a word of nested quotes and expansions. Only with ``commands`` does its value depend on a command."""

    def inner(**changes):
        return generate_word(rng, depth - 1, **{"quoted": quoted, "commands": commands, **changes})

    forms = [lambda: rng.choice(("a", "-", "=", "\\\\", '\\"', "\\$", "\\\n", "${S}", "${E}", "$S.", "x#", "\\a"))]
    if quoted:
        forms.append(lambda: rng.choice(" ()#;|&"))
    else:
        forms.append(lambda: rng.choice(("' \"$S)('", "''", "\\ ", "\\)", "\\'", "'}'")))
    if depth:
        forms.append(lambda: "${" + rng.choice("SEU") + rng.choice((":-", "-", ":+", "+")) + inner() + "}")
        forms += [] if quoted else [lambda: f'"{inner(quoted=True)}"']
    if depth and commands:
        shapes = ("$(echo %s)", "$( (echo %s) | cat )", "$(case a in a) echo %s;; esac)", "$(echo %s # )\n)")
        forms += [lambda: rng.choice(shapes) % inner(quoted=False)] * 2
    return "".join(rng.choice(forms)() for _ in range(rng.randint(1, 3)))


@pytest.mark.slow
@pytest.mark.realtime
@pytest.mark.parametrize(
    ("commands", "count"), [(False, 1000), (True, 50), *sample([(False, 20_000), (True, 1000)], long=0)]
)
def test_generated_words_are_scanned_like_bash(tmp_path, commands, count):
    words = [generate_word(random.Random(seed), 4, commands=commands) for seed in range(count)]
    file = tmp_path / "words.sh"
    file.write_text("S=s E=\n" + "".join(f"V{n}={word}\n" for n, word in enumerate(words)))
    script = f'. "$1"; for ((n = 0; n < {count}; n++)); do name=V$n; printf "%s\\0" "${{!name}}"; done'
    done = subprocess.run(["bash", "-c", script, "bash", file], capture_output=True, text=True, timeout=300, check=True)
    shell = Shell({})
    shell.read(file)
    for n, theirs in enumerate(done.stdout.split("\0")[:-1]):
        ours = shell.values[f"V{n}"]
        assert commands or UNKNOWN not in ours
        assert re.fullmatch(".*".join(map(re.escape, re.split(f"{UNKNOWN}+", ours))), theirs, re.DOTALL), words[n]


@pytest.mark.parametrize(
    "script",
    [
        "V=" + "$(" * 5000,
        "".join(f"f{n + 1}() {{ f{n}; f{n}; }}\n" for n in range(40)) + "f40",
        "if true",
        "a && ",
        ")",
    ],
    ids=["nested", "exponential", "if", "and", "parenthesis"],
)
def test_malformed_or_excessive_script_is_rejected(tmp_path, script, monkeypatch):
    monkeypatch.setattr("trioquorum.config.zookeeper.shell.COMMANDS_MAX", 1000)
    (tmp_path / "java.env").write_text(script)
    with pytest.raises(ConfigError, match=r"java\.env:"):
        Shell({}).read(tmp_path / "java.env")


@pytest.mark.parametrize("template", [*NOT_EVALUATED, 'JVMFLAGS="{o}', '. "$ZOOCFGDIR/java.env"'])
def test_unsupported_lines_are_rejected(tmp_path, template):
    write(tmp_path, [("{}", "# a comment"), ("{}", template)])
    with pytest.raises(ConfigError, match=r"java\.env:[234]: "):
        by_us(tmp_path)


@pytest.mark.realtime
@pytest.mark.parametrize("batch", sample(range(25), long=[0]))
def test_generated_scripts_agree_with_bash_or_are_refused(batch, tmp_path):
    compared = 0
    for seed in range(400 * batch, 400 * batch + 400):
        rng = random.Random(seed)
        templates = rng.choices(EVALUATED * 4 + NOT_EVALUATED + list(map(as_template, UNRELATED)), k=rng.randint(2, 4))
        write(tmp_path, [(rng.choice(CONTEXTS), template) for template in templates])
        try:
            ours = by_us(tmp_path)
        except ConfigError as error:
            assert re.search(r"\.env:\d+: ", str(error))  # noqa: PT017  # Either outcome is allowed.
            continue
        assert ours == by_bash(tmp_path), (tmp_path / "java.env").read_text()
        compared += 1
    assert compared > 100


@pytest.mark.parametrize("before", ["10", "10 11", "11 10", "10 11 10"])
@pytest.mark.parametrize("after", ["10", "11", "10 11", "11 10", "10 11 10"])
def test_repeated_option_is_certain_only_if_its_last_value_is_the_same_in_both_branches(tmp_path, before, after):
    first, second = (" ".join(f"-Dzookeeper.snapCount={n}" for n in each.split()) for each in (before, after))
    write(tmp_path, [("{}", f'JVMFLAGS="{first}"\nif [ -d / ]; then JVMFLAGS="{second}"; fi')])
    if before[-2:] == after[-2:]:
        assert by_us(tmp_path) == int(after[-2:])
    else:
        with pytest.raises(ConfigError, match=r"java\.env:2"):
            by_us(tmp_path)


def test_unset_variable_in_the_options_is_reported(tmp_path):
    write(tmp_path, [("{}", 'JVMFLAGS="$JVMFLAGS $SECURITY_OPTS"')])
    (warning,) = load_zoo_cfg(tmp_path / "zoo.cfg")[1]
    assert "java.env:1: JVMFLAGS uses a variable that is not set here" in warning
