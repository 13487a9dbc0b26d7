"""The page's MessagePack module agrees with msgspec and rejects invalid data, in Chromium and in Firefox."""

import json
import math
import struct
from pathlib import Path
from random import Random

import msgspec
import pytest

from tests.kit.samples import sample
from tests.server.admin.scene import decode_recording
from trioquorum.server.admin.feed import TaskInfo, Tasks, encode
from trioquorum.server.admin.settings import AdminLimits

pytestmark = [pytest.mark.realtime, pytest.mark.slow, pytest.mark.interop]

KINDS = ("numbers", "lengths", "random")
SAFE_MAX = 2**53 - 1
LETTERS = "az09 /\0\x7f\x80é\u07ff\u0800€\ufeff\uffff\U0001f600"
OLD_RECORDING = Path(__file__).with_name("saved-by-0.5.1.rec")
"""An excerpt of a recording that the page of 0.5.1 saved during elections. The bytes of its frames are unchanged."""

OLD_FRAMES = 71

PRELUDE = """
    const { decode, encode } = await import("/net/msgpack.js");
    const { read } = await import("/model/recording.js");
    const fromHex = (hex) => Uint8Array.from(hex.match(/../g) ?? [], (pair) => parseInt(pair, 16));
    const toHex = (bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
    const errorOf = (action) => { try { action(); return "accepted"; } catch (error) { return error.message; } };
    const same = (a, b) => {
        if (a === null || typeof a !== "object") return Object.is(a, b);
        if (Object.getPrototypeOf(a) !== Object.getPrototypeOf(b)) return false;
        const keys = Object.keys(a);
        return keys.length === Object.keys(b).length && keys.every((key) => same(a[key], b[key]));
    };
"""


@pytest.fixture(scope="module")
def evaluate(each_browser, running):
    """Return a function that evaluates a JavaScript expression with the names of ``PRELUDE``."""
    each_browser.open(running.url)
    return lambda expression: each_browser.evaluate(f"(async () => {{ {PRELUDE} return {expression}; }})()")


def literal(value):
    """Return the JavaScript source of a value, so that no expectation passes through the module under test."""
    match value:
        case int() if abs(value) > SAFE_MAX:
            return f"{value}n"
        case bytes():
            return f"fromHex('{value.hex()}')"
        case list() | tuple():
            return f"[{','.join(map(literal, value))}]"
        case dict():
            return f"Object.fromEntries({literal(list(value.items()))})"
    return json.dumps(value)


def generate_text(rng):
    return "".join(rng.choices(LETTERS[: rng.choice([8, None])], k=rng.randrange(40)))


def generate_value(rng, depth):
    if depth and rng.random() < 0.4:
        items = [generate_value(rng, depth - 1) for _ in range(rng.randrange(18))]
        return rng.choice([items, {f"k{generate_text(rng)}": item for item in items}])
    [real] = struct.unpack("d", rng.randbytes(8))
    if math.isnan(real) or real.is_integer():
        real = rng.random()
    integers = [rng.getrandbits(rng.randint(1, 64)), -rng.getrandbits(rng.randint(1, 63))]
    return rng.choice([None, True, False, real, *integers, generate_text(rng), rng.randbytes(rng.randrange(9))])


def generate_values(kind):
    if kind == "numbers":
        edges = [sign * 2**bits + step for sign in (1, -1) for bits in range(65) for step in (-1, 0, 1)]
        return [*(edge for edge in edges if -(2**63) <= edge < 2**64), 0.1, 5e-324, 2.0**53, 1e300, -math.inf, math.nan]
    if kind.endswith("lengths"):
        lengths = (65535, 65536) if kind == "large lengths" else (0, 1, 15, 16, 31, 32, 33, 255, 256)
        return [it for n in lengths for it in ("x" * n, b"x" * n, [1] * n, dict.fromkeys(map(str, range(n))))]
    return [generate_value(Random(seed), 3) for seed in range(300)]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", sample([*KINDS, "large lengths"], long=KINDS))
def test_values_match_msgspec_in_both_directions(evaluate, kind):
    cases = [(value, encode(value)) for value in generate_values(kind)]
    results = evaluate(f"{literal(cases)}.map(([value, data]) => [same(value, decode(data)), toHex(encode(value))])")
    for (value, data), (is_decoded, encoded) in zip(cases, results, strict=True):
        assert is_decoded, value
        assert bytes.fromhex(encoded) == data, value


def test_encodings_that_msgspec_does_not_write_are_decoded(evaluate):
    encodings = ["ca3fc00000", "d30000000000000001", "cf0000000000000001", "db0000000161", "df00000001a161c0"]
    expected = [msgspec.msgpack.decode(bytes.fromhex(it)) for it in encodings]
    assert evaluate(f"{encodings}.map(fromHex).map(decode)") == expected


def test_deepest_task_tree_is_decoded(evaluate):
    task = TaskInfo(name="leaf", nurseries=[[]])
    for _ in range(AdminLimits().task_depth_max):
        task = TaskInfo(name="parent", nurseries=[[task]])
    data = encode([Tasks(wall_ms=0, mono_us=0, tasks=task)])
    assert evaluate(f"decode({literal(data)})") == msgspec.msgpack.decode(data)


def test_recording_of_an_earlier_release_opens_whole(evaluate):
    data = OLD_RECORDING.read_bytes()
    head, frames = decode_recording(data, OLD_FRAMES)
    expected = msgspec.to_builtins({"head": head, "frames": frames})
    assert evaluate(f"same({literal(expected)}, read({literal(data)}))")


HEAD = encode({"recording": 1, "members": []})
FRAME = encode([1, {"frame": "sample", "wall_ms": 2**41, "more": [0.5, -200, "é" * 20, b"data", [None] * 16]}])
INVALID = {
    "truncated": ([FRAME[:end] for end in range(1, len(FRAME))], "truncated or corrupt"),
    "false length": (
        [bytes([kind]) + b"\xff\xff\xff\xff\x01" for kind in b"\x8f\x9f\xbf\xc4\xc5\xc6\xd9\xda\xdb\xdc\xdd\xde\xdf"],
        "truncated or corrupt",
    ),
    "nested": ([start * 20_000 + b"\xc0" for start in (b"\x91", b"\x81\xa0", b"\x81", b"\xdc\x7f\xff")], "nested more"),
    "extension": ([bytes([kind]) + bytes(20) for kind in b"\xc1\xc7\xc8\xc9\xd4\xd5\xd6\xd7\xd8"], "unsupported"),
    "key": ([b"\x81" + encode(key) + b"\x80" for key in (["__proto__"], {}, b"", None)], "invalid map key"),
}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("fault", INVALID)
def test_invalid_recording_gets_a_clear_error(evaluate, fault):
    tails, expected = INVALID[fault]
    recordings = [start + tail for tail in tails for start in (b"", HEAD + FRAME)]
    for message in evaluate(f"{literal(recordings)}.map((data) => errorOf(() => read(data)))"):
        assert expected in message
        assert "offset" in message


def test_trailing_bytes_and_unsupported_values_are_refused(evaluate):
    assert "unexpected bytes" in evaluate("errorOf(() => decode(fromHex('c0c0c0')))")
    assert "cannot encode" in evaluate("errorOf(() => encode(new Map()))")
    for integer in (2**64, -(2**63) - 1):
        assert "outside the range" in evaluate(f"errorOf(() => encode({integer}n))")


def test_key_named_proto_is_ordinary_data(evaluate):
    value = {"__proto__": {"polluted": True}, "constructor": {"prototype": {"polluted": True}}}
    assert evaluate(f"same({literal(value)}, decode({literal(encode(value))}))")
    assert evaluate("'polluted' in {}") is False
    # The key occurs twice in this map.
    twice = b"\x82" + b"".join(map(encode, ["__proto__", 1, "__proto__", 2]))
    assert evaluate(f"Object.entries(decode({literal(twice)}))") == [["__proto__", 2]]
