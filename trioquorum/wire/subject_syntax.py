"""The form in which the servers print a certificate's subject (``certificate.py``), and compare it with an id."""

import re
from typing import Final

_CHARACTER: Final = r'[^,=+<>#;"\\\0]|\\[,=+<>#;"\\]|\\00'
_VALUE: Final = rf"(?:\\[ \r])*(?![ \r])(?:(?:{_CHARACTER})+(?<![ \r])(?:\\[ \r])*)?"
"""A text with exactly the escapes of Java's RFC 2253 format. OpenSSL also escapes each byte outside ASCII."""

_HEX: Final = "#[0-9a-f]+"
_ATTRIBUTE: Final = rf"(?:(?:CN=(?=[^,+])|(?:C|L|ST|STREET|O|OU|DC|UID)=)(?:{_HEX}|{_VALUE})|[0-9.]+={_HEX})"
"""One of RFC 2253's keywords with a text or a hexadecimal value, or an OID with a hexadecimal value.

Certificates can have empty values, but an empty CN is far more likely to come from an unset variable.
"""

_SUBJECT: Final = re.compile(rf"{_ATTRIBUTE}(?:[,+]{_ATTRIBUTE})*")

SUBJECT_ADVICE: Final = (
    "write it like CN=billing,O=Example, without extra spaces and with unescaped letters, as `whoami` at the prompt "
    "shows it"
)


def is_subject(text: str) -> bool:
    """Return whether a client's certificate can have the subject ``text``, character for character."""
    return _SUBJECT.fullmatch(text) is not None
