"""HTTP semantics of the admin port (RFC 9110, 9112): request bodies in every framing, and response headers."""

from email.utils import parsedate_to_datetime

import pytest
import trio
from trio.testing import memory_stream_pair

from tests.server.admin.scene import HOST, answer_of
from trioquorum.server.admin.http import Answer
from trioquorum.server.admin.port import AdminPort
from trioquorum.server.admin.settings import AdminLimits, AdminSettings

TOKEN = "let-me-in.0123456789"
LIMIT = AdminLimits().ask_bytes_max


async def echo(head):
    return Answer(body=head.body)


async def echo_stream(head, body):
    data = b"".join([chunk async for chunk in body])
    assert body.size == len(data)
    return Answer(body=data)


@pytest.fixture
def connect(nursery):
    settings = AdminSettings(host="127.0.0.1", port=8081, token=TOKEN)
    port = AdminPort(
        settings, open_paths={}, paths={}, endpoints={}, post_paths={"/short": echo}, uploads={"/long": echo_stream}
    )

    def open_stream():
        ours, theirs = memory_stream_pair()
        nursery.start_soon(port.serve_stream, theirs)
        return ours

    yield open_stream
    assert port.failures == 0, port.last_failure


def request(method, path, *headers, token=TOKEN):
    lines = [f"{method} {path} HTTP/1.1", f"Host: {HOST}", f"Authorization: Bearer {token}", *headers]
    return "\r\n".join(lines).encode() + b"\r\n\r\n"


def framed(body, chunk_size):
    """Return the framing header and the encoded body; a chunk size of 0 means Content-Length."""
    if not chunk_size:
        return f"Content-Length: {len(body)}", body
    chunks = [body[at : at + chunk_size] for at in range(0, len(body), chunk_size)]
    return "Transfer-Encoding: chunked", b"".join(b"%x\r\n%b\r\n" % (len(each), each) for each in [*chunks, b""])


async def exchange(stream, data):
    await stream.send_all(data)
    await stream.send_eof()
    return await answer_of(stream)


@pytest.mark.sampled(5)
@pytest.mark.parametrize("path", ["/short", "/long"])
@pytest.mark.parametrize("size", [0, 1, LIMIT, LIMIT + 1, 100_000])
@pytest.mark.parametrize("chunk_size", [0, 1000, 70_000])
async def test_body_is_read_in_every_framing(connect, path, size, chunk_size):
    body = bytes(number % 251 for number in range(size))
    header, encoded = framed(body, chunk_size)
    status, _, received = await exchange(connect(), request("POST", path, header) + encoded)
    if path == "/short" and size > LIMIT:
        assert status == 413
    else:
        assert (status, received) == (200, body)


@pytest.mark.parametrize("path", ["/short", "/long"])
@pytest.mark.parametrize("chunk_size", [0, 4])
class TestBodies:
    async def test_truncated_body_is_rejected(self, connect, path, chunk_size):
        header, encoded = framed(b"0123456789", chunk_size)
        assert (await exchange(connect(), request("POST", path, header) + encoded[:-5]))[0] == 400

    async def test_continue_is_sent_before_the_body_is_read(self, connect, path, chunk_size):
        header, encoded = framed(b"0123456789", chunk_size)
        stream = connect()
        await stream.send_all(request("POST", path, header, "Expect: 100-continue"))
        with trio.fail_after(1):
            assert await stream.receive_some() == b"HTTP/1.1 100 Continue\r\n\r\n"
        assert (await exchange(stream, encoded))[::2] == (200, b"0123456789")

    async def test_body_of_a_rejected_request_is_not_run_as_the_next_request(self, connect, path, chunk_size):
        header, encoded = framed(request("GET", "/"), chunk_size)
        status, _, rest = await exchange(connect(), request("POST", path, header, token="wrong") + encoded)
        assert (status, rest) == (401, b"the token is wrong\n")


async def test_ambiguous_framing_is_rejected(connect):
    data = request("POST", "/short", "Content-Length: 5", "Transfer-Encoding: chunked") + b"0\r\n\r\n"
    assert (await exchange(connect(), data))[0] == 400


async def test_malformed_header_is_not_echoed_in_error(connect):
    status, _, body = await exchange(connect(), request("GET", "/", "Authorization digest ann:secret"))
    assert (status, b"secret" in body) == (400, False)


@pytest.mark.parametrize(
    ("method", "path", "allowed"), [("PUT", "/", "GET, HEAD"), ("POST", "/", "GET, HEAD"), ("GET", "/long", "POST")]
)
async def test_405_lists_the_allowed_methods(connect, method, path, allowed):
    status, head, _ = await exchange(connect(), request(method, path))
    assert status == 405
    assert f"Allow: {allowed}" in head.splitlines()


@pytest.mark.parametrize(
    ("condition", "status"), [("{}", 304), ("W/{}", 304), ('"other", W/{}', 304), ("*", 304), ('"other"', 200)]
)
async def test_conditional_requests(connect, condition, status):
    _, head, _ = await exchange(connect(), request("GET", "/"))
    tag = next(line.partition(": ")[2] for line in head.splitlines() if line.startswith("ETag: "))
    found, head, _ = await exchange(connect(), request("GET", "/", f"If-None-Match: {condition.format(tag)}"))
    headers = dict(line.split(": ", 1) for line in head.splitlines()[1:])
    assert found == status
    assert ("Content-Length" in headers) is (status == 200)
    assert parsedate_to_datetime(headers["Date"]).tzname() == "UTC"


async def test_unexpected_error_is_logged_once_a_minute(autojump_clock, caplog):
    async def fail(head):
        raise KeyError(head.path)

    settings = AdminSettings(host="127.0.0.1", port=8081, token=TOKEN)
    port = AdminPort(settings, open_paths={}, paths={"/bug/": fail}, endpoints={})
    for number in range(100):
        ours, theirs = memory_stream_pair()
        await ours.send_all(request("GET", f"/bug/{number}"))
        await port.serve_stream(theirs)
        await trio.sleep(1)
    first, second = caplog.messages
    assert f"KeyError: '/bug/0' ({__file__}:" in first
    assert "KeyError: '/bug/60'" in second
    assert port.failures == 100
