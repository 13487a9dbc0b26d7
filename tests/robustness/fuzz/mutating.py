"""Mutations of a client's byte stream that mostly keep the framing intact."""

import struct
from collections.abc import Sequence
from random import Random
from typing import Final

NUMBERS: Final = (0, 1, -1, -2, 2, 3, 5, 127, 128, 255, 256, 2**15, 2**31 - 1, -(2**31), 0xFFFFF, 0x100000)
_LENGTH = struct.Struct(">i")


def frames_of(data: bytes, most: int) -> list[bytes]:
    """Split ``data`` into frames of at most ``most`` bytes; any remainder is appended unchanged."""
    found = []
    at = 0
    while at + 4 <= len(data):
        (size,) = _LENGTH.unpack_from(data, at)
        if not 0 <= size <= most or at + 4 + size > len(data):
            break
        found.append(data[at : at + 4 + size])
        at += 4 + size
    return [*found, data[at:]] if at < len(data) else found


def mutated(frames: Sequence[bytes], others: Sequence[Sequence[bytes]], rng: Random) -> list[bytes]:
    """Return ``frames`` with some changed, duplicated, dropped, moved or taken from another conversation."""
    changed = list(frames)
    for _ in range(rng.choice((1, 1, 2, 3, 5))):
        kind = rng.randrange(8)
        at = rng.randrange(len(changed) + 1)
        if kind == 0 or not changed:
            changed.insert(at, rng.choice(rng.choice(others)))
        elif kind == 1:
            changed.insert(at, rng.choice(changed))
        elif kind == 2:
            del changed[at : at + 1]
        else:
            at = rng.randrange(len(changed))
            changed[at] = _changed(changed[at], rng)
    return changed


def _changed(data: bytes, rng: Random) -> bytes:
    """Mutate the payload of one frame; the length prefix usually stays correct."""
    payload = bytearray(data[4:])
    for _ in range(rng.choice((1, 1, 1, 2, 4))):
        at = rng.randrange(len(payload) + 1)
        kind = rng.randrange(6)
        if kind == 0:
            payload[at : at + 1] = bytes((rng.randrange(256),))
        elif kind == 1:
            payload[at : at + 4] = _LENGTH.pack(rng.choice(NUMBERS))
        elif kind == 2:
            del payload[at : at + rng.choice((1, 4, 8, 1000))]
        elif kind == 3:
            payload[at:at] = rng.randbytes(rng.choice((1, 4, 8, 30)))
        elif kind == 4:
            piece = payload[at : at + rng.choice((4, 8, 40))]
            payload[at:at] = piece * rng.choice((1, 2, 20))
        elif len(payload) >= 8:
            payload[4:8] = _LENGTH.pack(rng.choice((*range(-12, 24), *range(98, 109))))
    size = rng.choice(NUMBERS) if rng.random() < 0.02 else len(payload)
    return _LENGTH.pack(size) + payload
