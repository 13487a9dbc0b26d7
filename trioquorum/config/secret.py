"""The type of passwords, tokens and digests in the configuration."""

import re
from functools import cache
from typing import Annotated, Final, get_args

import msgspec

MASK: Final = "(secret)"


class Secret(str):
    """A string that does not show up in a ``repr`` and that msgspec refuses to encode.

    Printing or logging a configuration, or any container with a secret in it, therefore shows ``MASK``, and putting a
    secret into an event or a feed frame fails. Code that uses the value itself sees an ordinary string.
    """

    __slots__ = ()

    def __repr__(self) -> str:
        return MASK


SecretStr = Annotated[str, msgspec.Meta(title="secret")]
"""The annotation of a secret field, or of a mapping's values. ``wrap_secrets`` converts them to ``Secret``."""


def wrap_secrets(settings: msgspec.Struct) -> None:
    """Convert the non-empty secrets of ``settings`` to ``Secret``. Call this from ``__post_init__``."""
    for name in secret_fields(type(settings)):
        value = getattr(settings, name)
        if value:
            wrapped = Secret(value) if isinstance(value, str) else {key: Secret(each) for key, each in value.items()}
            msgspec.structs.force_setattr(settings, name, wrapped)


def is_secret_key(key: str) -> bool:
    """Return whether a key of a ``zoo.cfg``, or a Java system property, has a secret as its value."""
    return re.search(r"(?i)(password|super_?digest)$", key) is not None


@cache
def secret_fields(kind: type[msgspec.Struct]) -> tuple[str, ...]:
    """Return the names of the fields that are annotated with ``SecretStr``, or with a mapping to it."""
    fields = msgspec.structs.fields(kind)
    return tuple(field.name for field in fields if SecretStr in (field.type, *get_args(field.type)))
