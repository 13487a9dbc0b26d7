"""Reads a JAAS login configuration, the file in which Java keeps users and keytabs (client-protocol §12).

::

    Server {
        org.apache.zookeeper.server.auth.DigestLoginModule required
        user_bob="secret";
    };
"""

import re
from collections.abc import Callable, Iterator
from typing import Final

from trioquorum.errors import ConfigError

_TOKEN: Final = re.compile(
    r"""\s+ | //[^\n]* | /\*.*?\*/ | "(?P<quoted>(?:[^"\\\n]|\\.)*)" | (?P<word>[\w.$*-]+) | (?P<mark>[{};=])""",
    re.VERBOSE | re.DOTALL,
)
_DIGEST_MODULE: Final = "DigestLoginModule"
_KERBEROS_MODULE: Final = "Krb5LoginModule"
_USER: Final = "user_"


def digest_users(text: str, section: str, source: str) -> dict[str, str]:
    """Passwords by user in ``section``; ``source`` starts the message of an error.

    ZooKeeper reads them whatever the login module is called: Kafka has one of its own, PlainLoginModule.

    Raises:
        ConfigError: it is no such file, there is no such section, or it has another way of logging in.
    """

    def users(options: dict[str, str]) -> dict[str, str]:
        return {key.removeprefix(_USER): value for key, value in options.items() if key.startswith(_USER)}

    return users(_options(text, section, source, 'user_NAME="password"', users))


def digest_login(text: str, section: str, source: str) -> tuple[str, str]:
    """Name and password that ``section`` logs in with.

    Raises:
        ConfigError: as ``digest_users``, or one of them is missing.
    """
    hint = 'username="NAME" and password="SECRET"'
    options = _options(text, section, source, hint, lambda found: "username" in found and "password" in found)
    if not options.get("username") or "password" not in options:
        raise ConfigError(f"{source}: section {section} does not say who this peer is; add {hint}")
    return options["username"], options["password"]


def kerberos_login(text: str, section: str, source: str) -> tuple[str, str] | None:
    """Keytab and principal of the Krb5LoginModule in ``section``; ``None`` if it logs in otherwise.

    Raises:
        ConfigError: it is no such file, or one of them is missing.
    """
    for name, module, options in _entries(text, source):
        if name == section and module.rpartition(".")[2] == _KERBEROS_MODULE:
            if not options.get("keyTab") or not options.get("principal"):
                raise ConfigError(
                    f'{source}: section {section} needs keyTab="FILE" and principal="zookeeper/HOST@REALM"'
                )
            return options["keyTab"].removeprefix("FILE:"), options["principal"]
    return None


def has_section(text: str, section: str, source: str) -> bool:
    """Whether there is such a section.

    Raises:
        ConfigError: it is no such file.
    """
    return any(name == section for name, _, _ in _entries(text, source))


def _options(
    text: str, section: str, source: str, hint: str, has_what_is_needed: Callable[[dict[str, str]], object]
) -> dict[str, str]:
    """The options of ``section``. A module that is not ZooKeeper's own must have what is needed."""
    for name, module, options in _entries(text, source):
        if name != section:
            continue
        if module.rpartition(".")[2] != _DIGEST_MODULE and not has_what_is_needed(options):
            raise ConfigError(
                f"{source}: section {section} logs in by {module}, which is not offered; use {_DIGEST_MODULE} with "
                f"{hint}"
            )
        return options
    raise ConfigError(f"{source}: there is no section {section}; add it, or name another one in {_context(section)}")


def _context(section: str) -> str:
    """The key that names a section like this one."""
    kinds = {"QuorumServer": "server", "QuorumLearner": "learner"}
    return f"quorum.auth.{kinds[section]}.saslLoginContext" if section in kinds else "sasl.serverconfig"


def _entries(text: str, source: str) -> Iterator[tuple[str, str, dict[str, str]]]:
    """Name, login module and options of each section; of several modules in a section the first."""
    tokens = _tokens(text, source)

    def next_token(wanted: str = "") -> str:
        kind, value = next(tokens, ("", "the end"))
        if not kind or (wanted and value != wanted) or (not wanted and kind == "mark"):
            raise ConfigError(f"{source}: {wanted or 'a name'} was expected, not {value}")
        return value

    for kind, name in tokens:
        if kind == "mark":
            raise ConfigError(f"{source}: the name of a section was expected, not {name}")
        next_token("{")
        module, _flag = next_token(), next_token()
        options: dict[str, str] = {}
        for kind, key in tokens:
            if key == ";" and kind == "mark":
                break
            next_token("=")
            options[key] = next_token()
        yield name, module, options
        for kind, mark in tokens:  # modules that come next, up to the end of the section
            if kind == "mark" and mark == "}":
                break
        next_token(";")


def _tokens(text: str, source: str) -> Iterator[tuple[str, str]]:
    at = 0
    while at < len(text):
        found = _TOKEN.match(text, at)
        if found is None:
            line = text.count("\n", 0, at) + 1
            raise ConfigError(f"{source}:{line}: cannot be read here: {text[at : at + 20]!r}")
        at = found.end()
        if found["quoted"] is not None:
            yield "quoted", re.sub(r"\\(.)", r"\1", found["quoted"])
        elif found.lastgroup is not None:
            yield found.lastgroup, found[found.lastgroup]
