"""A ``java.env`` gives the options that bash would pass to the JVM, or stops the start with a line number."""

import random
import re
import subprocess

import pytest

from tests.kit.budget import NIGHTLY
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
]
NOT_EVALUATED = [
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
    'export "JVMFLAGS={o}"',
    "C=.\n$C $(echo {file})",
    "$(echo .) {file}",
    "X=(-Xmx1g {o})\nJVMFLAGS=${{X[*]}}",
    "X=({o})\nJVMFLAGS=$X",
    "JVMFLAGS[0]={o}",
    "declare -n X=JVMFLAGS\nX={o}",
    "read X <<< {o}\nJVMFLAGS=$X",
    "printf -v X %s {o}\nJVMFLAGS=$X",
    "for X in {o}; do :; done\nJVMFLAGS=$X",
    "unset Z\n: ${{Z:={o}}}\nJVMFLAGS=$Z",
    "JVMFLAGS=$'{o}'",
    "JVMFLAGS=-Xmx1g {o}; JVMFLAGS={o} true",
    "f() {{ JVMFLAGS={o}; }}\nJVMFLAGS=\nf",
    "function f {{ JVMFLAGS={o}; }}\nJVMFLAGS=\nf",
    "false &&\n  JVMFLAGS={o}",
    "JVMFLAGS={o} | cat",
    "JVMFLAGS={o} &",
    "(JVMFLAGS={o})",
    "true && return\nJVMFLAGS={o}",
    "cat >/dev/null <<END\nJVMFLAGS={o}\nEND",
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


@pytest.mark.realtime
@pytest.mark.parametrize("template", EVALUATED)
def test_common_lines_evaluate_like_bash(tmp_path, template):
    write(tmp_path, [("{}", template)])
    assert by_us(tmp_path) == by_bash(tmp_path)


@pytest.mark.parametrize("template", [*NOT_EVALUATED, 'JVMFLAGS="{o}', '. "$ZOOCFGDIR/java.env"'])
def test_unsupported_lines_are_rejected(tmp_path, template):
    write(tmp_path, [("{}", "# a comment"), ("{}", template)])
    with pytest.raises(ConfigError, match=r"java\.env:[234]: "):
        by_us(tmp_path)


@pytest.mark.realtime
@pytest.mark.long
def test_generated_scripts_agree_with_bash_or_are_refused(tmp_path):
    compared = 0
    for seed in range(10_000 if NIGHTLY else 400):
        rng = random.Random(seed)
        templates = rng.choices(EVALUATED * 4 + NOT_EVALUATED, k=rng.randint(2, 4))
        write(tmp_path, [(rng.choice(CONTEXTS), template) for template in templates])
        try:
            ours = by_us(tmp_path)
        except ConfigError as error:
            assert re.search(r"\.env:\d+: ", str(error))  # noqa: PT017  # Either outcome is allowed.
            continue
        assert ours == by_bash(tmp_path), (tmp_path / "java.env").read_text()
        compared += 1
    assert compared > 100


def test_unset_variable_in_the_options_is_reported(tmp_path):
    write(tmp_path, [("{}", 'JVMFLAGS="$JVMFLAGS $SECURITY_OPTS"')])
    (warning,) = load_zoo_cfg(tmp_path / "zoo.cfg")[1]
    assert "java.env:1: JVMFLAGS uses a variable that is not set here" in warning
