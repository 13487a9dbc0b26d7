"""Maps Kerberos principals to short names, by rules in the syntax of ``auth_to_local``."""

import re
from collections.abc import Callable
from functools import partial

from trioquorum.errors import ConfigError

_Rule = Callable[[list[str], str], str | None]
"""Maps a principal's fields (its realm, then its components) and the default realm to a name, if the rule applies."""


class NameRules:
    """A list of rules, each ``DEFAULT`` or ``RULE:[n:template]`` with an optional ``(regex)`` and ``s/regex/text/g``.

    Raises:
        ConfigError: a rule has invalid syntax, or refers to a component or group that does not exist.
    """

    def __init__(self, text: str) -> None:
        self._rules: list[_Rule] = []
        self._unparsed = text
        while rest := self._unparsed.strip():
            self._unparsed = rest
            try:
                self._rules.append(self._parse_rule())
            except (ValueError, IndexError, OverflowError, re.error) as error:
                raise ConfigError(f"auth.kerberos_name_rules is malformed at {rest!r}: {error}") from None

    def short_name(self, principal: str, default_realm: str) -> str | None:
        """Return the name from the first rule that applies, or None if none does or the name contains / or @."""
        components, _, realm = principal.rpartition("@")
        for rule in self._rules:
            if (name := rule([realm, *components.split("/")], default_realm)) is not None:
                return None if "/" in name or "@" in name else name
        return None

    def _take(self, pattern: str) -> re.Match[str] | None:
        if found := re.match(pattern, self._unparsed):
            self._unparsed = self._unparsed[found.end() :]
        return found

    def _parse_rule(self) -> _Rule:
        if self._take("DEFAULT"):
            return lambda fields, default_realm: fields[1] if fields[0] == default_realm else None
        if not (head := self._take(r"RULE:\[(\d+):([^]]*)]")):
            raise ValueError("expected DEFAULT or RULE:[n:template]")
        count, template = int(head[1]), head[2]
        if any(not number or int(number) > count for number in re.findall(r"\$(\d*)", template)):
            raise ValueError(f"the template may only refer to $0 to ${count}")
        condition = _compile(found[1] if (found := self._take(r"\(([^)]*)\)")) else "(?s).*")
        rewrite = self._parse_substitution()

        def map_fields(fields: list[str], _: str) -> str | None:
            if len(fields[1:]) != count:
                return None
            name = re.sub(r"\$(\d+)", lambda reference: fields[int(reference[1])], template)
            return rewrite(name) if condition.fullmatch(name) else None

        return map_fields

    def _parse_substitution(self) -> Callable[[str], str]:
        if not (found := self._take("s/([^/]*)/([^/]*)/(g?)")):
            return str
        text = re.sub(r"\$(\d*)|\\(.?)", _translate_escape, found[2])
        rewrite = partial(_compile(found[1]).sub, text, count=0 if found[3] else 1)
        rewrite("")  # Raises now if the text refers to a missing group.
        return rewrite


def _compile(pattern: str) -> re.Pattern[str]:
    r"""Compile a pattern that may quote text as Java does, from ``\Q`` to ``\E`` or to the end of the pattern."""

    def translate(found: re.Match[str]) -> str:
        return found[0] if found[1] is None else re.escape(found[1])

    return re.compile(re.sub(r"\\Q(.*?)(?:\\E|\Z)|\\.", translate, pattern, flags=re.DOTALL))


def _translate_escape(found: re.Match[str]) -> str:
    """Translate ``$1`` or a backslash escape into the syntax of ``re.sub``, which refuses a missing group number."""
    return rf"\g<{found[1]}>" if found[2] is None else (found[2] or "\\").replace("\\", r"\\")
