"""Evaluates the variable assignments of shell scripts such as ``java.env``, without running them.

Assignments, quotes, ``$NAME`` and included files are understood. Everything else falls into one of three classes:

- A value that depends on a condition or on the output of a command contains ``UNKNOWN``. That matters only if it
  reaches an option that the server uses.
- A command that could set any variable, such as ``eval`` or an include of an unknown file, raises ``ConfigError``.
- Any other command runs in a child process or cannot set variables, and is ignored.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from trioquorum.config.text_file import read_java_text
from trioquorum.errors import ConfigError

UNKNOWN: Final = "\0"
"""Marks a part of a value that only a shell could determine."""

UNSET: Final = "\1"
"""Marks a reference to a variable that is not set here. ZooKeeper's environment may have had it."""

_NESTING: Final = {
    **dict.fromkeys(("if", "while", "until", "for", "select", "case", "{"), 1),
    **dict.fromkeys(("then", "else", "elif", "do", "!"), 0),
    **dict.fromkeys(("fi", "done", "esac", "}"), -1),
}
"""Reserved word → its change to the nesting depth."""

_DECLARATIONS: Final = frozenset(("export", "declare", "typeset", "readonly", "local"))
_SETS_ARGUMENTS: Final = frozenset(("read", "mapfile", "readarray", "getopts", "let", "unset"))
"""Builtins that change the variables named in their arguments."""

_RUNS_CODE: Final = frozenset(("eval", "trap", "alias", "exec", "enable", "coproc"))
_WRAPPERS: Final = frozenset(("command", "builtin", "time"))


class Shell:
    """The variables of a shell that starts with ``environment``. ``optional`` variables are empty, not ``UNSET``."""

    def __init__(self, environment: Mapping[str, str], optional: Iterable[str] = ()) -> None:
        self.values = dict(environment)
        self.exported = set(environment)
        self.sources: dict[str, str] = {}
        """Variable name, or word of a value → the ``file:line`` where it was last written."""
        self._optional = frozenset(optional)
        self._functions: set[str] = set()
        self._exports_all = False
        self._reading: list[Path] = []

    def read(self, file: Path, *, conditional: bool = False) -> None:
        """Apply the assignments of ``file``, if it exists. With ``conditional`` it is unknown whether they run.

        Raises:
            ConfigError: the file is unreadable, or has a line that could set any variable.
        """
        if not _exists(file):
            return
        self._reading.append(file)
        depth = subshells = 0
        for where, words, is_conditional in _commands(read_java_text(file)[0], str(file)):
            if words[0] == "function" and len(words) > 1:
                self._functions.add(words[1])
                words = words[2:]
            keyword = ""
            while words and keyword not in ("for", "select", "case") and words[0] in (*_NESTING, "(", ")"):
                keyword = words.pop(0)
                depth += _NESTING.get(keyword, 0)
                subshells = max(0, subshells + {"(": 1, ")": -1}.get(keyword, 0))
            may_not_run = conditional or is_conditional or depth != 0 or subshells > 0
            self._forget((name for word in words for name in _ASSIGNING_EXPANSION.findall(word)), where)
            if keyword in ("for", "select", "case"):
                self._forget(words[:1], where)
            elif words[:1] in (["return"], ["exit"]):
                if not may_not_run:
                    break
                conditional = True
            else:
                self._run(words, where, conditional=may_not_run)
        self._reading.pop()

    def _run(self, words: list[str], where: str, *, conditional: bool) -> None:
        count = next((at for at, word in enumerate(words) if not _ASSIGNMENT.match(word)), len(words))
        assignments, rest = words[:count], words[count:]
        while rest[1:] and rest[0] in _WRAPPERS:
            rest = rest[1:]
        for word in assignments:
            # Whether an assignment in front of a command outlasts it depends on the command and on the shell.
            self._assign(word, where, conditional=conditional or bool(rest))
        if not rest:
            return
        name, arguments = self._expand(rest[0]), rest[1:]
        if name in (".", "source"):
            self._include(self._expand("".join(arguments[:1])), where, conditional=conditional)
        elif name in _DECLARATIONS:
            self._declare(name, arguments, where, conditional=conditional)
        elif name in _SETS_ARGUMENTS or (name == "printf" and "-v" in arguments):
            self._clobber(name, arguments, where, conditional=conditional)
        elif name == "set" and any(re.fullmatch(r"-\w*a\w*|allexport", word) for word in arguments):
            self._exports_all = True
        elif name in _RUNS_CODE or name in self._functions:
            raise _cannot_evaluate(where, name)
        elif _may_be_builtin(name) or _ELEMENT_ASSIGNMENT.match(name):
            raise _cannot_evaluate(where, "this command")

    def _include(self, path: str, where: str, *, conditional: bool) -> None:
        if not path.startswith("/") or re.search(f"[{UNKNOWN}{UNSET}*?[]", path):
            raise ConfigError(
                f"{where}: the included path requires shell evaluation, and it may set security options; write "
                'an absolute path, or "$ZOOCFGDIR/NAME"'
            )
        if Path(path) in self._reading:
            raise ConfigError(f"{where}: {path} includes itself")
        if not _exists(Path(path)) and not conditional:
            raise ConfigError(f"{where}: the included file {path} does not exist; create it, or remove the line")
        self.read(Path(path), conditional=conditional)

    def _declare(self, command: str, arguments: list[str], where: str, *, conditional: bool) -> None:
        flags = "".join(word for word in arguments if word.startswith(("-", "+")))
        if set(flags) - set("-xrg"):
            raise _cannot_evaluate(where, f"{command} {flags}")
        for word in arguments:
            found = _ASSIGNMENT.match(word)
            if found:
                self._assign(word, where, conditional=conditional or command == "local")
            elif not re.fullmatch(rf"{_NAME}|-\w*", word):
                raise _cannot_evaluate(where, command)
            if command == "export" or "x" in flags:
                self.exported.add(found["name"] if found else word)

    def _clobber(self, command: str, arguments: list[str], where: str, *, conditional: bool) -> None:
        """Apply a builtin such as ``read`` or ``unset`` to the variables that it names."""
        expanded = [self._expand(word) for word in arguments]
        if any(UNKNOWN in word or UNSET in word for word in expanded):
            raise _cannot_evaluate(where, command)
        names = [name for word in expanded for name in re.findall(_NAME, word)]
        if command != "unset" or "-f" in expanded:
            self._forget([*names, "REPLY", "MAPFILE", "OPTARG"], where)
            return
        for name in names:
            self._assign(f"{name}=", where, conditional=conditional)
            if not conditional:
                del self.values[name]
                self.exported.discard(name)

    def _forget(self, names: Iterable[str], where: str) -> None:
        for name in names:
            self.values[name], self.sources[UNKNOWN] = UNKNOWN, where

    def _assign(self, word: str, where: str, *, conditional: bool) -> None:
        found = _ASSIGNMENT.match(word)
        assert found is not None
        name, before = found["name"], self.values.get(found["name"], "")
        value = (before if found["appends"] else "") + self._expand(word[found.end() :], target=name)
        if conditional:
            value = _merge_branches(before, value)
        self.sources |= dict.fromkeys({*value.split(), name} - {*before.split()}, where)
        self.values[name] = value
        if self._exports_all:
            self.exported.add(name)

    def _expand(self, text: str, target: str = "") -> str:
        """Remove the quotes of ``text``, and expand its variables. ``target`` is the variable being assigned."""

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
            value = self.values.get(name)
            if found["default"] is None:
                return value if value is not None else "" if name == target or name in self._optional else UNSET
            if value is None or (found["colon"] and not value.strip(UNSET)):
                return self._expand(found["default"])
            return value

        return _PART.sub(replace, text)


def _may_be_builtin(name: str) -> bool:
    """Return whether an expanded command name is too uncertain to rule out a builtin. A path names a program."""
    return UNKNOWN in name or name.split() != [name] or (UNSET in name and "/" not in name)


def _cannot_evaluate(where: str, what: str) -> ConfigError:
    return ConfigError(
        f"{where}: {what} requires shell evaluation, and it may set security options; write them out as "
        'JVMFLAGS="-Dname=value"'
    )


def _exists(file: Path) -> bool:
    try:
        return file.exists()
    except OSError as error:
        raise ConfigError(f"{file}: cannot be read: {error.strerror}") from None


def _merge_branches(before: str, after: str) -> str:
    """Return the value of a variable after an assignment that may not have run. Options in both values are certain."""
    if before == after:
        return after
    words = dict.fromkeys((*before.split(), *after.split()))
    if not all(word.startswith("-") or not word.strip(UNSET) for word in words):
        return UNKNOWN
    certain = {*before.split()} & {*after.split()}
    return " ".join(
        word if word in certain or not word.startswith("-D") else f"{word.partition('=')[0]}={UNKNOWN}"
        for word in words
    )


# The syntax

_NAME: Final = r"[A-Za-z_]\w*"
_ASSIGNMENT: Final = re.compile(rf"(?P<name>{_NAME})(?P<appends>\+)?=")
_ELEMENT_ASSIGNMENT: Final = re.compile(rf"{_NAME}\[.*\]\+?=")
_ASSIGNING_EXPANSION: Final = re.compile(rf"\$\{{({_NAME}):?=")
_EXPANSION: Final = (
    rf"\$(?P<name>{_NAME})|\$\{{(?P<braced>{_NAME})(?:(?P<colon>:)?-(?P<default>[^{{}}'\"\\]*))?\}}|`[^`]*`"
    r"|\$\((?:[^()]|\([^()]*\))*\)|\$\{[^}]*\}|\$[\d@*#?$!({-]"
)
_IN_QUOTES: Final = re.compile(rf"\\(?P<escaped>[$`\"\\\n])|{_EXPANSION}", re.DOTALL)
_PART: Final = re.compile(
    rf"'(?P<single>[^']*)'|\"(?P<double>(?:\\.|`[^`]*`|\$\([^()]*\)|[^\"\\])*+)\"|\\(?P<escaped>.)|{_EXPANSION}"
    r"|\$(?=['\"])|(?<==)\([^()]*\)|^\([^()]*\)$",  # $'...', and an array
    re.DOTALL,
)
_TOKEN: Final = re.compile(
    r"(?P<blank>(?:[ \t\r]|\\\r?\n)+)|(?P<comment>\#[^\n]*)|(?P<heredoc>\d?<<(?!<))"
    r"|(?P<test>\[\[\s.*?\s\]\])"
    rf"|(?P<function>(?:function\s+)?(?P<function_name>[\w.:-]+)[ \t]*\([ \t]*\))"
    r"|(?P<redirection>&>>?|\d?(?:<<<|[<>]&|>>|[<>]))|(?P<operator>&&|\|\||;;|[;&|()\n])"
    rf"|(?P<word>(?:{re.sub(r'[?]P<[a-z]+>', '?:', _PART.pattern)}|[^\s;&|()<>'\"\\`])+)|(?P<invalid>.)",
    re.DOTALL,
)


class _Command(NamedTuple):
    """A simple command: its words with their quotes, and whether an operator next to it makes its effect uncertain."""

    where: str
    words: list[str]
    is_conditional: bool


def _commands(text: str, source: str) -> Iterator[_Command]:
    """Split a script into commands. A parenthesis becomes the first word of the next one; redirections are dropped.

    Raises:
        ConfigError: the script has an unmatched quote or a here-document.
    """
    words: list[str] = []
    line, first_line, is_conditional, is_redirected = 1, 1, False, False
    for token in _TOKEN.finditer(f"{text}\n"):
        kind, first_line = token.lastgroup, first_line if words else line
        if kind in ("heredoc", "invalid"):
            raise _cannot_evaluate(f"{source}:{line}", "a here-document" if kind == "heredoc" else "an unmatched quote")
        if kind == "function":
            yield _Command(f"{source}:{line}", ["function", token["function_name"]], is_conditional)
        elif kind == "test":  # Its operators are not the shell's, but its words are expanded.
            words += ["[[", token[0]]
        elif kind == "word" and not is_redirected:
            words.append(token[0])
        elif kind == "operator":
            # Both sides of a pipe, and a background command, run in a subshell.
            if words:
                yield _Command(f"{source}:{first_line}", words, is_conditional or token[0] in ("|", "&"))
            if words or token[0] != "\n":
                is_conditional = token[0] in ("&&", "||", "|")
            words = [token[0]] if token[0] in "()" else []
        if kind != "blank":
            is_redirected = kind == "redirection"
        line += token[0].count("\n")
