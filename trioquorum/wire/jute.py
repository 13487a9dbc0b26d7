"""Jute, ZooKeeper's record encoding (client-protocol §2): big-endian, fields in declared order, no tags.

A record is a ``Record`` subclass whose annotations are the jute types below. Its codec is generated once, with adjacent
fixed-size fields merged into one ``struct.Struct``.

A field annotated ``str`` (or an item of ``list[str]``) rejects null; ``Text`` accepts it.
"""

from collections.abc import Callable
from struct import Struct, error as struct_error
from typing import Annotated, Any, ClassVar, Self, TypeVar, get_args, get_origin, get_type_hints

import msgspec

from trioquorum.errors import PeerProtocolError
from trioquorum.wire.fields import NULL, decode_str, decode_valid_strs, encode_buffer, encode_text, reject_length

Int = Annotated[int, "i"]
Long = Annotated[int, "q"]
Bool = Annotated[bool, "?"]
Text = str | None
Buffer = bytes | None

_Codec = tuple[Callable[[Any], bytes], Callable[[bytes, int], tuple[Any, int]]]

_INT = Struct(">i")
_INT_SIZE = 4

_Item = TypeVar("_Item")


class ConstantVector(list[_Item]):
    """A vector that must not be modified, because its encoding is computed only once and kept in ``encoded``."""

    __slots__ = ("encoded",)

    encoded: bytes | None


def _encode_vector(items: "list[Any] | tuple[Any, ...] | None", encode: Callable[[Any], bytes]) -> bytes:
    if items is None:
        return NULL
    if isinstance(items, ConstantVector) and items.encoded is not None:
        return items.encoded
    encoded = _INT.pack(len(items)) + b"".join([encode(item) for item in items])
    if isinstance(items, ConstantVector):
        items.encoded = encoded
    return encoded


def _decode_vector(
    data: bytes, at: int, decode: Callable[[bytes, int], tuple[Any, int]]
) -> tuple[list[Any] | None, int]:
    (count,) = _INT.unpack_from(data, at)
    at += _INT_SIZE
    if count == -1:
        return None, at
    # Every item takes at least one byte, so this bounds the allocation by the size of the input.
    if not 0 <= count <= len(data) - at:
        raise PeerProtocolError(f"invalid vector length: {count} items in {len(data) - at} bytes")
    if decode is decode_str and (decoded := decode_valid_strs(data, at, count)) is not None:
        return decoded
    items = []
    for _ in range(count):
        item, at = decode(data, at)
        items.append(item)
    return items, at


class Record(msgspec.Struct, gc=False):
    """Base class of every jute record.

    The first use of a record class generates its own ``encode`` and ``decode_from``. Record classes cannot be
    subclassed.
    """

    _codec: ClassVar[_Codec | None] = None
    _frequent: ClassVar[tuple[bytes, list[Any]] | None] = None

    def __init_subclass__(cls) -> None:
        """Reject subclasses of records: they would inherit a codec that ignores their fields."""
        if Record not in cls.__bases__:
            raise TypeError(f"{cls.__name__} must derive from Record itself")

    def encode(self) -> bytes:
        """Encode the record."""
        return get_codec(type(self))[0](self)

    @classmethod
    def decode_from(cls, data: bytes, at: int = 0) -> tuple[Self, int]:
        """Decode the record at ``at``; return it and the offset after it.

        Raises:
            PeerProtocolError: the record is truncated or malformed.
        """
        return get_codec(cls)[1](data, at)

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Decode the record at the start of ``data``; trailing bytes are ignored, as in ZooKeeper."""
        return cls.decode_from(data)[0]


def get_codec(cls: type[Record]) -> _Codec:
    """Return the generated encode and decode functions of a record class, for callers on a hot path."""
    codec: _Codec | None = cls._codec
    if codec is None:
        codec = cls._codec = _generate(cls)
        type.__setattr__(cls, "encode", codec[0])
        type.__setattr__(cls, "decode_from", staticmethod(codec[1]))
    return codec


def intern_vector(vector: list[Any]) -> bytes:
    """Intern a frequent vector and return its encoding. Those bytes then decode to this same list: never modify it.

    Call this before the first use of any record with such a field.
    """
    cls = type(vector[0])
    encoded = _encode_vector(vector, get_codec(cls)[0])
    cls._frequent = encoded, vector
    return encoded


def _generate(cls: type[Record]) -> _Codec:
    """Generate and compile the encode and decode functions of ``cls``, as dataclasses do for ``__init__``."""
    scope: dict[str, Any] = {
        "cls": cls,
        "encode_text": encode_text,
        "encode_buffer": encode_buffer,
        "decode_str": decode_str,
        "encode_vector": _encode_vector,
        "decode_vector": _decode_vector,
        "length_at": _INT.unpack_from,
        "refuse": reject_length,
        "struct_error": struct_error,
        "PeerProtocolError": PeerProtocolError,
    }
    hints = get_type_hints(cls, include_extras=True)
    fields = [(name, hints[name]) for name in cls.__struct_fields__]
    parts: list[str] = []
    steps: list[str] = []
    fixed: list[tuple[str, str]] = []

    def close_fixed() -> None:
        if not fixed:
            return
        name = f"fixed{len(scope)}"
        packed = Struct(">" + "".join(code for _, code in fixed))
        scope[name] = packed
        parts.append(f"{name}.pack({', '.join(f'r.{field}' for field, _ in fixed)})")
        targets = ", ".join(f"f_{field}" for field, _ in fixed)
        steps.append(f"({targets},) = {name}.unpack_from(data, at)")
        steps.append(f"at += {packed.size}")
        fixed.clear()

    for name, hint in fields:
        if get_origin(hint) is Annotated:
            fixed.append((name, get_args(hint)[1]))
            continue
        close_fixed()
        encode, decode = _field(hint, scope)
        parts.append(encode.format(value=f"r.{name}"))
        steps += [step.format(value=f"f_{name}") for step in decode]
    close_fixed()
    body = "".join(f"        {step}\n" for step in steps)
    names = ", ".join(f"f_{name}" for name, _ in fields)
    code = (
        f"def encode(r):\n    return {' + '.join(parts) or 'bytes()'}\n"
        f"def decode(data, at=0):\n    try:\n{body}        return cls({names}), at\n"
        "    except (struct_error, OverflowError) as error:\n"
        f"        raise PeerProtocolError(f'truncated {cls.__name__}: {{error}}') from None\n"
    )
    exec(compile(code, f"<jute {cls.__name__}>", "exec"), scope)  # noqa: S102
    return scope["encode"], scope["decode"]


def _field(hint: Any, scope: dict[str, Any]) -> tuple[str, list[str]]:
    """Return the encode expression and the decode lines of a variable-size field, as templates with ``{value}``.

    Ustrings and buffers are decoded inline, because a call would cost as much as the decoding.
    """
    if hint is str:
        return "encode_text({value})", _read("text", ".decode('utf-8', 'jute')", null=False)
    if hint == Text:
        return "encode_text({value})", _read("text", ".decode('utf-8', 'jute')", null=True)
    if hint == Buffer or hint is bytes:
        return "encode_buffer({value})", _read("buffer", "", null=True)
    if isinstance(hint, type) and issubclass(hint, Record):
        encode, decode = _record_functions(hint, scope)
        return f"{encode}({{value}})", [f"{{value}}, at = {decode}(data, at)"]
    item = _vector_item(hint)
    if item is str:
        return "encode_vector({value}, encode_text)", ["{value}, at = decode_vector(data, at, decode_str)"]
    if isinstance(item, type) and issubclass(item, Record):
        encode, decode = _record_functions(item, scope)
        return _vector(item, f"encode_vector({{value}}, {encode})", f"decode_vector(data, at, {decode})", scope)
    raise TypeError(f"{hint} is not a jute type")


def _vector(item: type[Record], encode: str, decode: str, scope: dict[str, Any]) -> tuple[str, list[str]]:
    if item._frequent is None:
        return encode, [f"{{value}}, at = {decode}"]
    known, name = f"known{len(scope)}", f"bytes{len(scope)}"
    scope[name], scope[known] = item._frequent
    return f"({name} if {{value}} is {known} else {encode})", [
        f"if data.startswith({name}, at):",
        f"    {{value}} = {known}",
        f"    at += {len(item._frequent[0])}",
        "else:",
        f"    {{value}}, at = {decode}",
    ]


def _read(what: str, convert: str, *, null: bool) -> list[str]:
    """Return source lines that decode a length-prefixed field, which may be null if ``null`` is set."""
    lines = [
        "(size,) = length_at(data, at)",
        "at += 4",
        "end = at + size",
        "if size < 0 or end > len(data):",
        f"    refuse({what!r}, size, len(data) - at)",
        f"{{value}} = data[at:end]{convert}",
        "at = end",
    ]
    if not null:
        return lines
    return [*lines[:2], "if size == -1:", "    {value} = None", "else:", *(f"    {line}" for line in lines[2:])]


def _vector_item(hint: Any) -> Any:
    for candidate in (hint, *get_args(hint)):
        if get_origin(candidate) is list:
            return get_args(candidate)[0]
    return None


def _record_functions(cls: type[Record], scope: dict[str, Any]) -> tuple[str, str]:
    encode, decode = get_codec(cls)
    scope[f"encode_{cls.__name__}"] = encode
    scope[f"decode_{cls.__name__}"] = decode
    return f"encode_{cls.__name__}", f"decode_{cls.__name__}"
