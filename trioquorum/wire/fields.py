"""Encodes and decodes the length-prefixed jute fields, ustring and buffer (client-protocol §2).

Integers are read and written with ``librt``, which compiled modules inline (``ops/packaging/compiling.py``).

The decoders first read a length as unsigned, so that one comparison rejects both null and truncated fields.
"""

import codecs
import re
from typing import Final

from librt.strings import BytesWriter, read_i32_be, read_u32_be, write_i32_be

from trioquorum.errors import PeerProtocolError

NULL: Final = b"\xff\xff\xff\xff"
LENGTH_BYTES: Final = 4


def _read_as_java(error: UnicodeError) -> tuple[str, int]:
    """Handle a UTF-8 decoding error as Java does: one U+FFFD per malformed sequence.

    An encoded surrogate, complete or truncated, counts as one sequence. An encoded surrogate pair becomes its
    character, because Java writes such pairs although it cannot read them back.
    """
    assert isinstance(error, UnicodeDecodeError)
    if pair := _PAIR.match(error.object, error.start):
        return pair[0].decode("utf-8", "surrogatepass").encode("utf-16", "surrogatepass").decode("utf-16"), pair.end()
    surrogate = _SURROGATE.match(error.object, error.start)
    return "\ufffd", surrogate.end() if surrogate else error.end


_PAIR: Final = re.compile(rb"\xed[\xa0-\xaf][\x80-\xbf]\xed[\xb0-\xbf][\x80-\xbf]")
_SURROGATE: Final = re.compile(rb"\xed[\xa0-\xbf][\x80-\xbf]?")
codecs.register_error("jute", _read_as_java)


def raw_text(text: str) -> bytes:
    """Return the bytes of a ustring, without the length prefix."""
    try:
        return text.encode()  # Compiled code has a fast path only for the default error handler.
    except UnicodeEncodeError:
        return text.encode("utf-8", "surrogatepass")


def write_text(out: BytesWriter, text: str) -> None:
    """Append a ustring."""
    try:
        raw = text.encode()
    except UnicodeEncodeError:
        raw = raw_text(text)
    write_i32_be(out, len(raw))
    out.write(raw)


def write_buffer(out: BytesWriter, data: bytes | None) -> None:
    """Append a buffer; null and empty are different values."""
    if data is None:
        write_i32_be(out, -1)
        return
    write_i32_be(out, len(data))
    out.write(data)


def write_text_and_buffer(out: BytesWriter, text: str, data: bytes | None) -> None:
    """Append a ustring and a buffer, such as a path and its data."""
    try:
        raw = text.encode()
    except UnicodeEncodeError:
        raw = raw_text(text)
    write_i32_be(out, len(raw))
    out.write(raw)
    if data is None:
        write_i32_be(out, -1)
    else:
        write_i32_be(out, len(data))
        out.write(data)


def encode_text(text: str | None) -> bytes:
    """Encode a ustring."""
    if text is None:
        return NULL
    raw = raw_text(text)
    return len(raw).to_bytes(LENGTH_BYTES, "big") + raw


def encode_buffer(data: bytes | None) -> bytes:
    """Encode a buffer."""
    return NULL if data is None else len(data).to_bytes(LENGTH_BYTES, "big") + data


def _length_at(data: bytes, at: int) -> int:
    """Read the length prefix of the field at offset ``at``.

    Raises:
        PeerProtocolError: the data is truncated.
    """
    try:
        return read_i32_be(data, at)
    except IndexError:
        raise PeerProtocolError(f"truncated: {len(data) - at} bytes, expected a 4-byte length") from None


def reject_length(what: str, size: int, left: int) -> None:
    """Raise PeerProtocolError for an invalid length prefix of a ustring or buffer."""
    if size == -1:
        raise PeerProtocolError(f"unexpected null, expected a {what}")
    raise PeerProtocolError(f"{what} of length {size}" if size < 0 else f"{what} of {size} bytes in {left}")


def decode_text(data: bytes, at: int) -> tuple[str | None, int]:
    """Decode the ustring at ``at``; return it and the offset after it. Invalid UTF-8 becomes U+FFFD, as in Java.

    Raises:
        PeerProtocolError: the data is truncated or the length is invalid.
    """
    try:
        end: int = read_u32_be(data, at)
        start = at + LENGTH_BYTES
        end += start
        if end <= len(data):
            return data[start:end].decode(), end
    except IndexError, UnicodeDecodeError:
        pass
    raw, end = _decode_field(data, at, "text")
    return None if raw is None else raw.decode("utf-8", "jute"), end


def decode_str(data: bytes, at: int) -> tuple[str, int]:
    """Decode a ustring like ``decode_text``, but reject null."""
    text, end = decode_text(data, at)
    if text is None:
        raise PeerProtocolError("unexpected null, expected a text")
    return text, end


def decode_valid_strs(data: bytes, at: int, count: int) -> tuple[list[str], int] | None:
    """Decode ``count`` ustrings at once. Return ``None`` if one needs ``decode_str``, because it is null or invalid."""
    texts: list[str] = []
    size = len(data)
    try:
        for _ in range(count):
            end: int = read_u32_be(data, at)
            start = at + LENGTH_BYTES
            at = start + end
            if at > size:
                return None
            texts.append(data[start:at].decode())
    except IndexError, UnicodeDecodeError:
        return None
    return texts, at


def decode_buffer(data: bytes, at: int) -> tuple[bytes | None, int]:
    """Decode the buffer at ``at``; return it and the offset after it.

    Raises:
        PeerProtocolError: the data is truncated or the length is invalid.
    """
    try:
        end: int = read_u32_be(data, at)
        start = at + LENGTH_BYTES
        end += start
        if end <= len(data):
            return data[start:end], end
    except IndexError:
        pass
    return _decode_field(data, at, "buffer")


def decode_text_and_buffer(data: bytes, at: int) -> tuple[str | None, bytes | None, int]:
    """Decode a ustring and the buffer after it, such as a path and its data; return both and the next offset.

    Raises:
        PeerProtocolError: the data is truncated or a length is invalid.
    """
    try:
        text_end: int = read_u32_be(data, at)
        text_start = at + LENGTH_BYTES
        text_end += text_start
        end: int = read_u32_be(data, text_end)
        start = text_end + LENGTH_BYTES
        end += start
        if end <= len(data):
            return data[text_start:text_end].decode(), data[start:end], end
    except IndexError, UnicodeDecodeError:
        pass
    text, at = decode_text(data, at)
    buffer, at = decode_buffer(data, at)
    return text, buffer, at


def _decode_field(data: bytes, at: int, what: str) -> tuple[bytes | None, int]:
    """Decode any length-prefixed field. Callers inline the valid, non-null case, because interpreted calls are slow."""
    size = _length_at(data, at)
    at += LENGTH_BYTES
    if size == -1:
        return None, at
    end = at + size
    if size < 0 or end > len(data):
        reject_length(what, size, len(data) - at)
    return data[at:end], end
