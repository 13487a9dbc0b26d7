"""Options of Java's command line, ``-Dname=value``, as the scripts that start ZooKeeper collect them.

Half of ZooKeeper's settings can be made there, and some protections are made nowhere else, such as a login that every
client needs. Their values come from shell scripts next to ``zoo.cfg`` (``java.env``, and ``environment`` of Debian's
package) and from variables of the environment. The scripts are read, never run: assignments, quotes and ``$NAME`` are
understood, which is what such files consist of. Where an option depends on more, a condition or the output of a
command, the server refuses to start: it could be open to everybody where ZooKeeper was not.
"""

import platform
import re
import shlex
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from trioquorum.config.text_file import read_java_text
from trioquorum.config.zookeeper.properties import Entry
from trioquorum.errors import ConfigError

_JVM_FIRST: Final = ("JAVA_TOOL_OPTIONS", "JDK_JAVA_OPTIONS")
_JVM_LAST: Final = ("_JAVA_OPTIONS",)
"""What Java reads itself, whoever starts it, before and after its command line."""
_SCRIPTS: Final = ("KAFKA_OPTS", "SERVER_JVMFLAGS", "JVMFLAGS")
"""What ``zkServer.sh``, and Kafka's script for its own ZooKeeper, put on the command line, in this order."""
VARIABLES: Final = (*_JVM_FIRST, *_SCRIPTS, *_JVM_LAST)

_FILES: Final = ("zookeeper-env.sh", "java.env")
_DEBIAN_FILE: Final = "environment"
_DEBIAN_DEFAULTS: Final = Path("/etc/default/zookeeper")
_DEBIAN_FLAGS: Final = "JAVA_OPTS"
_NO_FOLDERS: Final = "ZOO_DATADIR_AUTOCREATE_DISABLE"
"""Any value has ``zkServer.sh`` ask for ``datadir.autocreate=false``."""

UNKNOWN: Final = "\0"
"""Stands in a value for what only a shell could tell."""
_UNSET: Final = "\1"
"""Stands for a variable that is not set here; ZooKeeper may have been started where it is."""


def java_options(zoo_cfg: Path, environment: Mapping[str, str]) -> list[Entry]:
    """The ``-D`` options in the order in which they count, a later one more; ``UNKNOWN`` may be in their values.

    ``environment`` is that of the server. Its ``ZOOCFGDIR`` is the folder of the scripts, if not that of the file.

    Raises:
        ConfigError: a script cannot be read, or may set options that nobody can tell without running it.
    """
    shell = _Shell({name: value for name, value in environment.items() if name not in _JVM_FIRST + _JVM_LAST})
    folder = Path(environment.get("ZOOCFGDIR") or zoo_cfg.parent)
    shell.values |= {"ZOOCFGDIR": str(folder), "ZOOCFG": zoo_cfg.name}
    shell.values.setdefault("HOSTNAME", platform.node())
    for name in _FILES:
        shell.read(folder / name)
    flags = [(name, _quoted_words(name, environment.get(name, ""))) for name in _JVM_FIRST]
    flags += [(name, shell.values.get(name, "").split()) for name in _SCRIPTS]
    if (folder / _DEBIAN_FILE).is_file():
        debian = _Shell({name: value for name, value in shell.values.items() if name != _DEBIAN_FLAGS})
        for file in (folder / _DEBIAN_FILE, _DEBIAN_DEFAULTS):
            debian.read(file)
        shell.places |= debian.places
        flags.append((_DEBIAN_FLAGS, debian.values.get(_DEBIAN_FLAGS, "").split()))
    flags += [(name, _quoted_words(name, environment.get(name, ""))) for name in _JVM_LAST]
    found = [entry for name, words in flags for entry in _options(words, name, shell.places)]
    if shell.values.get(_NO_FOLDERS):
        where = shell.places.get(_NO_FOLDERS, _NO_FOLDERS)
        found.append(Entry("zookeeper.datadir.autocreate", "false", where))
    return found


def _quoted_words(variable: str, text: str) -> list[str]:
    """Java's own variables may have quotes, but no backslashes; the scripts part theirs at every blank."""
    words = shlex.shlex(text, posix=True)
    words.whitespace_split, words.commenters, words.escape = True, "", ""
    try:
        return list(words)
    except ValueError:
        raise ConfigError(f"{variable}: has an unmatched quote; Java would not start either") from None


def _options(words: list[str], variable: str, places: Mapping[str, str]) -> Iterator[Entry]:
    for word in words:
        where = places.get(word, variable)
        if word.startswith("-D"):
            name, _, value = word[2:].partition("=")
            if UNKNOWN not in name:
                yield Entry(name, value.replace(_UNSET, UNKNOWN), where)
                continue
        if UNKNOWN in word and not re.match(r"-[A-CE-Za-z]", word):
            raise ConfigError(
                f"{where}: {variable} holds options that only a shell could tell; write them out as -Dname=value, or "
                "without zookeeper. in front into zoo.cfg"
            )


# -- The shell ---------------------------------------------------------------------------------------------------------


class _Command(NamedTuple):
    """Its words as written, with quotes; ``is_second`` after ``&&`` or ``||``, where it may not run."""

    line: int
    words: list[str]
    is_second: bool


class _Shell:
    """Variables, as scripts set them."""

    def __init__(self, values: dict[str, str]) -> None:
        self.values = values
        self.places: dict[str, str] = {}
        """Where each option, or variable, was written last."""
        self._reading: list[Path] = []

    def read(self, file: Path, *, depends: bool = False) -> None:
        """Do what the assignments of ``file`` do; without such a file, nothing.

        Raises:
            ConfigError: it cannot be read.
        """
        if file in self._reading or not _is_there(file):
            return
        self._reading.append(file)
        inside = brackets = 0  # of how many conditions, loops and functions, and of how many subshells
        for line, words, is_second in _commands(read_java_text(file)[0]):
            while words and (words[0] in _KEYWORDS or words[0] in "()"):
                word = words.pop(0)
                inside += _KEYWORDS.get(word, 0)
                brackets = max(0, brackets + {"(": 1, ")": -1}.get(word, 0))
            if words and words[0] in ("export", "declare", "typeset", "readonly"):
                words = [word for word in words[1:] if not word.startswith("-")]
            may_not_run = depends or is_second or inside > 0 or brackets > 0
            if words and words[0] in (".", "source"):
                self.read(Path(self._value(" ".join(words[1:2]))), depends=may_not_run)
            elif all(_ASSIGNMENT.match(word) for word in words):
                for word in words:
                    self._assign(word, f"{file}:{line}", depends=may_not_run)
            elif words[0] in _SETS_VARIABLES:
                for name in (*_SCRIPTS, _DEBIAN_FLAGS):
                    if any(re.search(rf"\b{name}\b", word) for word in words):
                        self.values[name], self.places[UNKNOWN] = UNKNOWN, f"{file}:{line}"
        self._reading.pop()

    def _assign(self, word: str, where: str, *, depends: bool) -> None:
        found = _ASSIGNMENT.match(word)
        assert found is not None
        name, before = found["name"], self.values.get(found["name"], "")
        value = self._value(word[found.end() :], of=name)
        if found["adds"]:
            value = before + value
        if depends:
            value = _either(before, value)
        self.places |= dict.fromkeys({*value.split(), name} - {*before.split()}, where)
        self.values[name] = value

    def _value(self, text: str, of: str = "") -> str:
        """``text`` without its quotes, and with the values of variables."""

        def replace(found: re.Match[str]) -> str:
            if found["single"] is not None:
                return found["single"]
            if found["double"] is not None:
                return _IN_QUOTES.sub(expand, found["double"])
            return expand(found)

        def expand(found: re.Match[str]) -> str:
            if found["escaped"] is not None:
                return "" if found["escaped"] == "\n" else found["escaped"]
            name = found["name"] or found["braced"]
            if name is None:
                return UNKNOWN
            unset = "" if name == of or name in VARIABLES or found["default"] is not None else _UNSET
            return self.values.get(name) or self._value(found["default"] or "") or unset

        return _PART.sub(replace, text)


def _is_there(file: Path) -> bool:
    try:
        return file.is_file()
    except OSError as error:
        raise ConfigError(f"{file}: cannot be read: {error.strerror}") from None


def _either(before: str, after: str) -> str:
    """The value of a variable of which nobody knows whether it was changed. Options that are in both are certain."""
    words = dict.fromkeys((*before.split(), *after.split()))
    if not all(word.startswith("-") for word in words):
        return after if before == after else UNKNOWN
    certain = {*before.split()} & {*after.split()}
    return " ".join(
        word if word in certain or not word.startswith("-D") else f"{word.partition('=')[0]}={UNKNOWN}"
        for word in words
    )


_KEYWORDS: Final = {
    **dict.fromkeys(("if", "for", "while", "until", "case", "select", "{"), 1),
    **dict.fromkeys(("then", "else", "elif", "do", "in", "!"), 0),
    **dict.fromkeys(("fi", "done", "esac", "}"), -1),
}
"""What a command may begin with, and how much deeper what follows stands."""
_SETS_VARIABLES: Final = ("eval", ":", "read", "printf", "unset")
_ASSIGNMENT: Final = re.compile(r"(?P<name>[A-Za-z_]\w*)(?P<adds>\+)?=")
_EXPANSION: Final = (
    r"\$(?P<name>[A-Za-z_]\w*)|\$\{(?P<braced>[A-Za-z_]\w*)(?::?-(?P<default>[^{}]*))?\}|`[^`]*`"
    r"|\$\((?:[^()]|\([^()]*\))*\)|\$\{[^}]*\}|\$[\d@*#?$!-]"
)
_IN_QUOTES: Final = re.compile(rf"\\(?P<escaped>[$`\"\\\n])|{_EXPANSION}", re.DOTALL)
_PART: Final = re.compile(
    rf"'(?P<single>[^']*)'|\"(?P<double>(?:\\.|`[^`]*`|\$\([^()]*\)|[^\"\\])*)\"|\\(?P<escaped>.)|{_EXPANSION}",
    re.DOTALL,
)
_TOKEN: Final = re.compile(
    rf"(?P<blank>(?:[ \t\r]|\\\r?\n)+)|(?P<comment>\#[^\n]*)|(?P<operator>&&|\|\||;;|[;&|()\n])|"
    rf"(?P<word>(?:{re.sub(r'[?]P<[a-z]+>', '?:', _PART.pattern)}|[^\s;&|()'\"\\])+)|(?P<odd>.)",
    re.DOTALL,
)


def _commands(text: str) -> Iterator[_Command]:
    """The commands of a script, each with its words; parentheses are words of their own."""
    words: list[str] = []
    line, begun, is_second = 1, 1, False
    for token in _TOKEN.finditer(text):
        operator = token["operator"]
        if token["word"] is not None:
            begun = begun if words else line
            words.append(token["word"])
        elif operator is not None:
            if words:
                yield _Command(begun, words, is_second)
            words = [operator] if operator in "()" else []
            is_second = operator in ("&&", "||")
        line += token[0].count("\n")
    if words:
        yield _Command(begun, words, is_second)
