"""The live feed over memory streams: its content and timing, and the handling of slow or hostile clients."""

import io
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio
import trio.testing
from trio.testing import lockstep_stream_pair
from trio_websocket import ConnectionClosed, wrap_client_stream
from typer.testing import CliRunner

from tests.server.admin.scene import (
    HOST,
    WALL_MS,
    Scene,
    closed_with,
    decode_recording,
    decode_whole_recording,
    frames,
    until,
)
from trioquorum import cli, events as kinds
from trioquorum.events import Audited, Committed, Elected, Established, Proposed
from trioquorum.server.admin import feed
from trioquorum.server.admin.event_file import PAST_FILE
from trioquorum.server.admin.feed import (
    EVENT_KINDS,
    AskHistory,
    AskPast,
    AskSnapshot,
    AskTasks,
    AskTrace,
    Dropped,
    EventFrame,
    HistoryFrame,
    Past,
    Problem,
    Recorder,
    Snapshot,
    Tasks,
    convert_event,
    convert_frame,
    encode,
)
from trioquorum.simulator.campaign import Choice
from trioquorum.simulator.live import simulate_recorded
from trioquorum.simulator.simulation import simulate

VOTE = kinds.VoteHeard(sender=2, state="looking", round=1, leader=3, zxid=5, peer_epoch=0, outcome="counted")
CREATED = kinds.SessionCreated(session=7, timeout_ms=1000)
COMMITTED = kinds.Committed(zxid=1 << 32 | 1)
LOOKING = kinds.StateChanged(old="starting", new="looking", reason="the peer starts")


def facts(found: Any) -> list[object]:
    return [convert_event(frame.fact) for frame in found if isinstance(frame, EventFrame)]


async def test_feed_sends_snapshot_then_events(tmp_path: Path) -> None:
    async with trio.open_nursery() as nursery:
        scene = Scene(tmp_path, nursery)
        scene.events.emit(LOOKING)
        scene.events.emit(kinds.RoundStarted(round=4, leader=1, zxid=9, peer_epoch=2))
        async with scene.websocket("/feed", "trioquorum.feed") as page:
            (snapshot,) = await frames(page)
            assert isinstance(snapshot, Snapshot)
            assert (snapshot.peer, snapshot.role, snapshot.phase, snapshot.leader) == (1, "looking", "election", -1)
            assert (snapshot.round, snapshot.next_seq, snapshot.wall_ms) == (4, 2, WALL_MS)
            assert [(member.id, member.admin) for member in snapshot.members][2] == (3, "http://127.0.0.1:8083")
            scene.events.emit(VOTE)
            scene.events.emit(kinds.Elected(leader=3, round=4, voters=(2, 3), duration_ms=5))
            received = await frames(page, 2)
            assert facts(received)[0] == VOTE
            assert [frame.seq for frame in received if isinstance(frame, EventFrame)] == [2, 3]
            await page.send_message(encode(AskSnapshot()))
            (snapshot,) = await frames(page)
            assert isinstance(snapshot, Snapshot)
            assert snapshot.leader == 3
        nursery.cancel_scope.cancel()


async def test_history_keeps_session_events_only_while_subscribed(tmp_path: Path) -> None:
    async with trio.open_nursery() as nursery:
        scene = Scene(tmp_path, nursery)
        for event in (VOTE, CREATED, COMMITTED):
            scene.events.emit(event)
        async with scene.websocket("/feed", "trioquorum.feed") as page:
            await frames(page)
            scene.events.emit(CREATED)
            scene.events.emit(COMMITTED)
            assert facts(await frames(page)) == [CREATED]
            await page.send_message(encode(AskHistory()))
            (history,) = await frames(page)
            assert isinstance(history, HistoryFrame)
            assert (history.last, history.complete, history.samples) == (True, True, [])
            assert facts(map(convert_frame, history.events)) == [VOTE, CREATED]
            await page.send_message(encode(AskHistory()))
            (no,) = await frames(page)
            assert isinstance(no, Problem)
        await until(lambda: scene.admin.hub.pages == 0)
        nursery.cancel_scope.cancel()


async def test_transaction_events_go_only_to_tracing_pages(tmp_path: Path) -> None:
    async with trio.open_nursery() as nursery:
        scene = Scene(tmp_path, nursery)
        async with (
            scene.websocket("/feed", "trioquorum.feed") as tracing,
            scene.websocket("/feed", "trioquorum.feed") as other,
        ):
            await frames(tracing)
            await frames(other)
            await tracing.send_message(encode(AskTrace(on=True)))
            await tracing.send_message(encode(AskTasks()))
            (tasks,) = await frames(tracing)
            assert isinstance(tasks, Tasks)
            scene.events.emit(COMMITTED)
            scene.events.emit(VOTE)
            assert facts(await frames(tracing, 2)) == [COMMITTED, VOTE]
            assert facts(await frames(other)) == [VOTE]
            await tracing.send_message(encode(AskTrace(on=False)))
            await tracing.send_message(encode(AskTasks()))
            await frames(tracing)
            scene.events.emit(COMMITTED)
            scene.events.emit(VOTE)
            assert facts(await frames(tracing)) == [VOTE]
        nursery.cancel_scope.cancel()


async def test_tracing_pages_are_limited(tmp_path: Path) -> None:
    async with trio.open_nursery() as nursery:
        scene = Scene(tmp_path, nursery, tracing_pages_max=1)
        async with (
            scene.websocket("/feed", "trioquorum.feed") as first,
            scene.websocket("/feed", "trioquorum.feed") as second,
        ):
            for page in (first, second):
                await frames(page)
            await first.send_message(encode(AskTrace(on=True)))
            await first.send_message(encode(AskTrace(on=True)))
            await first.send_message(encode(AskTasks()))
            (tasks,) = await frames(first)
            assert isinstance(tasks, Tasks)
            await second.send_message(encode(AskTrace(on=True)))
            (no,) = await frames(second)
            assert isinstance(no, Problem)
            assert no.what == "trace"
            scene.events.emit(COMMITTED)
            scene.events.emit(VOTE)
            assert facts(await frames(first, 2)) == [COMMITTED, VOTE]
            assert facts(await frames(second)) == [VOTE]
            await first.send_message(encode(AskTrace(on=False)))
            await first.send_message(encode(AskTasks()))
            await frames(first)
            await second.send_message(encode(AskTrace(on=True)))
            await second.send_message(encode(AskTasks()))
            await frames(second)
            scene.events.emit(COMMITTED)
            assert facts(await frames(second)) == [COMMITTED]
        nursery.cancel_scope.cancel()


async def test_audit_events_are_excluded_from_feed(tmp_path: Path) -> None:
    assert Audited not in EVENT_KINDS
    assert kinds.VoteHeard in EVENT_KINDS
    async with trio.open_nursery() as nursery:
        scene = Scene(tmp_path, nursery)
        async with scene.websocket("/feed", "trioquorum.feed") as page:
            await frames(page)
            scene.events.emit(Audited(line="user=u\toperation=create\tznode=/secret"))
            scene.events.emit(VOTE)
            assert facts(await frames(page)) == [VOTE]
        nursery.cancel_scope.cancel()


async def test_slow_page_is_notified_of_dropped_frames(tmp_path: Path) -> None:
    async with trio.open_nursery() as nursery:
        scene = Scene(tmp_path, nursery, page_frames_max=10)
        async with scene.websocket("/feed", "trioquorum.feed") as page:
            await frames(page)
            for _ in range(25):
                scene.events.emit(VOTE)  # Nobody gets a turn to send meanwhile.
            received = await frames(page, 11)
            assert [frame.seq for frame in received if isinstance(frame, EventFrame)] == list(range(10))
            assert received[-1] == Dropped(frames=15, total=15)
            scene.events.emit(VOTE)
            assert [frame.seq for frame in await frames(page) if isinstance(frame, EventFrame)] == [25]
        nursery.cancel_scope.cancel()


async def test_stalled_page_is_disconnected(tmp_path: Path, autojump_clock: object) -> None:
    del autojump_clock
    async with trio.open_nursery() as nursery:
        scene = Scene(tmp_path, nursery, send_s=3.0)
        ours, theirs = lockstep_stream_pair()  # What is sent waits until it is read: there is no buffer at all.
        nursery.start_soon(scene.admin.port.serve_stream, theirs)
        await ours.send_all(
            b"GET /feed HTTP/1.1\r\nHost: 127.0.0.1:8081\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
            b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n"
            b"Sec-WebSocket-Protocol: trioquorum.feed\r\n\r\n"
        )
        head = b""
        while b"\r\n\r\n" not in head:
            head += await ours.receive_some()
        began = trio.current_time()
        await trio.testing.wait_all_tasks_blocked()
        assert scene.admin.hub.pages == 1
        while scene.admin.hub.pages:
            scene.events.emit(VOTE)  # The peer goes on as if nothing were.
            await trio.sleep(0.5)
        assert trio.current_time() - began <= 3.5
        assert scene.admin.port.failures == 0, scene.admin.port.last_failure
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("message", "code"),
    [
        ("text", 1003),
        (b"", 1007),
        (b"\xc1", 1007),
        (msgspec.msgpack.encode({"question": "tasks"}), 1007),
        (msgspec.msgpack.encode({"ask": "history", "since_seq": "0"}), 1007),
        (b"\x91" * 4000, 1007),
        (b"x" * 5000, 1009),
    ],
    ids=str,
)
async def test_invalid_request_closes_feed(tmp_path: Path, message: str | bytes, code: int) -> None:
    async with trio.open_nursery() as nursery:
        scene = Scene(tmp_path, nursery)
        async with scene.websocket("/feed", "trioquorum.feed") as page:
            await frames(page)
            await page.send_message(message)
            assert await closed_with(page) == code
        assert scene.admin.port.failures == 0, scene.admin.port.last_failure
        nursery.cancel_scope.cancel()


@pytest.mark.slow
@pytest.mark.realtime
async def test_oversized_message_closes_feed_with_1009(tmp_path: Path) -> None:
    """Closing while data still arrives would reset the connection, and the page would never see the close code."""
    async with trio.open_nursery() as nursery:
        scene = Scene(tmp_path, nursery)
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        port = listener.socket.getsockname()[1]
        nursery.start_soon(trio.serve_listeners, scene.admin.port.serve_stream, [listener])
        stream = await trio.open_tcp_stream("127.0.0.1", port)
        connection = await wrap_client_stream(nursery, stream, HOST, "/feed", subprotocols=["trioquorum.feed"])
        with suppress(ConnectionClosed):  # The close frame may arrive before the message has been sent.
            await connection.send_message(b"x" * 30_000_000)
        assert await closed_with(connection) == 1009
        await stream.aclose()
        nursery.cancel_scope.cancel()


async def test_unknown_request_keeps_feed_open(tmp_path: Path) -> None:
    """During a rolling upgrade, pages and peers have different versions."""
    async with trio.open_nursery() as nursery:
        scene = Scene(tmp_path, nursery)
        async with scene.websocket("/feed", "trioquorum.feed") as page:
            await frames(page)
            await page.send_message(msgspec.msgpack.encode({"ask": "everything", "of": [1, 2]}))
            (no,) = await frames(page)
            assert no == Problem(what="everything", reason="this peer does not support this request")
            await page.send_message(msgspec.msgpack.encode({"ask": "tasks", "more": 1}))
            (tasks,) = await frames(page)
            assert isinstance(tasks, Tasks)
        nursery.cancel_scope.cancel()


async def test_election_history_survives_restart(tmp_path: Path) -> None:
    elected = kinds.Elected(leader=3, round=4, voters=(2, 3), duration_ms=5)
    async with trio.open_nursery() as nursery:
        first = Scene(tmp_path, nursery)
        nursery.start_soon(first.admin.past.run)
        first.events.emit(VOTE)
        first.events.emit(CREATED)
        first.events.emit(elected)
        await until((tmp_path / PAST_FILE).is_file)
        with (tmp_path / PAST_FILE).open("ab") as file:
            file.write(b'{"wall_ms": 17, "fa')  # The crash came while it wrote.
        second = Scene(tmp_path, nursery, wall_ms=WALL_MS + 1)
        second.events.emit(LOOKING)
        async with second.websocket("/feed", "trioquorum.feed") as page:
            (snapshot,) = await frames(page)
            assert isinstance(snapshot, Snapshot)
            assert snapshot.past
            await page.send_message(encode(AskPast()))
            (past,) = await frames(page)
            assert isinstance(past, Past)
            assert (past.peer, past.last) == (1, True)
            assert facts(map(convert_frame, past.events)) == [VOTE, elected]
        nursery.cancel_scope.cancel()


async def test_samples_are_collected_without_subscribers(tmp_path: Path, autojump_clock: object) -> None:
    del autojump_clock
    async with trio.open_nursery() as nursery:
        scene = Scene(tmp_path, nursery)
        nursery.start_soon(scene.admin.sampler.run)
        await trio.sleep(700.5)
        parts = [convert_frame(msgspec.msgpack.decode(part)) for part in scene.admin.hub.history(0)]
        samples = [sample for part in parts if isinstance(part, HistoryFrame) for sample in part.samples]
        assert 595 <= len(samples) <= 601  # One a second, for ten minutes.
        nursery.cancel_scope.cancel()


async def test_exceeding_request_rate_closes_feed(tmp_path: Path) -> None:
    async with trio.open_nursery() as nursery:
        scene = Scene(tmp_path, nursery, asks_per_s_max=3)
        async with scene.websocket("/feed", "trioquorum.feed") as page:
            for _ in range(4):
                await page.send_message(encode(AskTrace(on=True)))
            assert await closed_with(page) == 1008
        nursery.cancel_scope.cancel()


# ``trioquorum simulate --record``: what is written is what happened, and the run is the same one.


@pytest.mark.daily
def test_recording_contains_all_trace_events() -> None:
    plan = Choice(peers=3, safety_s=5).plan(7)
    lines: list[str] = []
    file = io.BytesIO()
    report, left_out = simulate_recorded(plan, file, lines.append)
    assert report.failure is None, report.failure
    assert left_out == 0
    same: list[str] = []
    assert simulate(plan, tell=same.append).failure is None
    assert lines == same
    head, frames = decode_whole_recording(file.getvalue())
    assert (head.recording, head.kind, head.title) == (1, "simulation", "seed 7")
    assert [member.id for member in head.members[:3]] == [1, 2, 3]
    events = [convert_frame(frame.frame) for frame in frames]
    times = [event.wall_ms for event in events if isinstance(event, EventFrame)]
    process_states = [frame for frame in frames if frame.frame["fact"].get("fault") == "process"]  # not in the trace
    assert len(times) == len(lines) + len(process_states)
    assert times == sorted(times)
    found = {type(convert_event(event.fact)) for event in events if isinstance(event, EventFrame)}
    assert found >= {Elected, Established, Proposed, Committed}
    strikes = [frame.frame["fact"]["event"] for frame in frames if frame.peer == 0]
    assert set(strikes) <= {"struck"}


def test_recording_size_is_bounded() -> None:
    file = io.BytesIO()
    recorder = Recorder(file, "much", [])
    for _ in range(3):
        recorder.add(1.5, 1, Committed(zxid=1))
    limit = feed.EVENTS_MAX
    recorder._count = limit
    recorder.add(2.0, 1, Committed(zxid=2))
    assert recorder.left_out == 1
    _, frames = decode_recording(file.getvalue(), 3)
    assert [frame.frame["mono_us"] for frame in frames] == [1_500_000] * 3


@pytest.mark.daily
def test_simulate_record_writes_recording(tmp_path: Path) -> None:
    file = tmp_path / "run.tq"
    words = ["simulate", "--seed", "3", "--peers", "3", "--minutes", "0.05", "--record", str(file)]
    result = CliRunner().invoke(cli.app, words)
    assert result.exit_code == 0, result.output
    assert f"written: {file}" in result.output
    assert b"simulation" in file.read_bytes()[:100]
    assert CliRunner().invoke(cli.app, [*words, "--seeds", "2"]).exit_code == 2
    assert CliRunner().invoke(cli.app, [*words[:-1], str(tmp_path / "no" / "file")]).exit_code == 3
