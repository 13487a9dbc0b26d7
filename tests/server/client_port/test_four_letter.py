"""Four-letter commands: the format and values of their output, and long or failing responses."""

import math
import re
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path

import pytest
import trio

from tests.kit.raw_clients import (
    CLOSE,
    AsyncRaw,
    Server,
    connect_frame,
    create,
    exists,
    get_data,
    quorum,
    request,
    running,
)
from tests.server.client_port.four_letter_setup import RECORDED, WORDS, answer_file, play, shape
from trioquorum.config.settings import FOUR_LETTER_WORDS
from trioquorum.events import ClientsRefused, WordFailed
from trioquorum.server.client_port import four_letter as words

pytestmark = pytest.mark.realtime

# ----------------------------------------------------------------------------------------------------------------------
# Four-letter words: answers have the form of ZooKeeper's own, and numbers are what happened.

OURS = {"zk_last_zxid", "zk_frames_refused", "zk_connection_token_deficit", "zk_synced_observers"} | {
    "zk_damage_found_count",
    "zk_damage_repaired_count",
    "zk_disk_free_bytes",
    "zk_disk_nearly_full",
    "zk_leader_change_connections_closed",
    "zk_leader_change_connections_kept",
    "zk_log_lines_dropped",
    "zk_audit_records_dropped",
    "zk_memory_limit_bytes",
    "zk_memory_nearly_full",
    "zk_memory_used_bytes",
    "zk_pending_flush_ms",
    "zk_standstill_ms",
    "zk_unreached_voters",
    "zk_writes_refused",
    "zk_slow_link_ms",
    "zk_snapshot_error_count",
    "zk_snapshot_rate_limited_count",
    "zk_restore_error_count",
    "zk_restore_rate_limited_count",
}
"""``mntr`` keys that ZooKeeper 3.8 lacks, entirely or in this role."""

PER_PEER = re.compile(r"zk_(avg|min|max|cnt|sum)_\d_ack_latency")
"""ZooKeeper reports these metrics only after a thousand transactions."""

WITHOUT_JVM = ("java.", "os.memory.")


def connector(server: Server) -> Callable[[], Awaitable[AsyncRaw]]:
    return partial(server.stranger, 0)


async def answers(role: str) -> list[str]:
    if role == "standalone":
        async with running() as server:
            return await play(connector(server))
    async with quorum() as ensemble:
        sid = ensemble.leader if role == "leader" else ensemble.followers[0]
        return await play(connector(ensemble.peers[sid]))


@pytest.mark.parametrize("role", ["standalone", "leader", "follower"])
async def test_response_format_matches_zookeeper(role: str) -> None:
    for index, answer in enumerate(await answers(role)):
        word = WORDS[index]
        expected = answer_file(RECORDED, role, index).read_text()
        found = shape(word, answer)
        if word == "mntr":
            more = set(found.split("\n")) - set(expected.split("\n")) - OURS
            assert all(
                line.startswith(("zk_op_count_", "zk_p90_", "zk_ttl_node_")) or PER_PEER.match(line) for line in more
            ), more
        elif word == "envi":
            theirs = [name for name in expected.split("\n") if not name.startswith(WITHOUT_JVM)]
            assert not set(theirs) - set(found.split("\n"))
        else:
            assert (word, found) == (word, expected)


def test_scenario_covers_every_word() -> None:
    assert set(WORDS) == FOUR_LETTER_WORDS


def numbers(answer: str) -> dict[str, str]:
    return dict(line.removeprefix("zk_").split("\t") for line in answer.splitlines())


async def test_counters_reflect_traffic_and_reset() -> None:
    async with running() as server:
        client = await server.client()
        await client.send(create(1, "/a", b"12345") + get_data(2, "/a") + get_data(3, "/a"))
        assert [await client.reply() for _ in range(3)] == [(1, 0), (2, 0), (3, 0)]
        await client.send(get_data(4, "/a"))
        assert await client.reply() == (4, 0)
        response = numbers(await server.word("mntr"))
        assert (response["packets_received"], response["packets_sent"]) == ("6", "5")
        assert (response["cnt_updatelatency"], response["cnt_readlatency"]) == ("1", "3")
        assert (response["proposal_count"], response["commit_count"], response["cnt_fsynctime"]) == ("2", "2", "2")
        assert (response["request_commit_queued"], response["sync_processor_request_queued"]) == ("2", "2")
        assert (response["cnt_write_commitproc_time_ms"], response["cnt_sync_processor_queue_flush_time_ms"]) == (
            "1",
            "2",
        )
        assert response["approximate_data_size"] == str(44 + len("/a") + 5)
        assert (response["connection_request_count"], response["connection_revalidate_count"]) == ("1", "0")
        assert response["server_state"] == "standalone"
        assert "peer_state" not in response
        await client.send(request(5, 2, b"\0\0\0\2/a\xff\xff\xff\xff"))
        assert await client.reply() == (5, 0)
        assert await server.figure("approximate_data_size") == 44
        await server.word("srst")
        response = numbers(await server.word("mntr"))
        assert (response["packets_received"], response["cnt_updatelatency"], response["commit_count"]) == (
            "1",
            "0",
            "0",
        )
        assert "recved=6,sent=6" in await server.word("cons")
        await server.word("crst")
        assert "recved=0,sent=0,sid=" in await server.word("cons")


async def test_mntr_reports_role_specific_metrics() -> None:
    async with quorum() as ensemble:
        leader = numbers(await ensemble.peers[ensemble.leader].word("mntr"))
        follower = numbers(await ensemble.peers[ensemble.followers[0]].word("mntr"))
    leader_keys = ("learners", "synced_followers", "synced_non_voting_followers", "synced_observers", "pending_syncs")
    assert [leader[name] for name in leader_keys] == ["2", "2", "0", "0", "0"]
    assert (leader["quorum_size"], follower["quorum_size"]) == ("3", "3")
    assert (leader["looking_count"], leader["cnt_election_time"], leader["cnt_leader_unavailable_time"]) == ("1",) * 3
    assert (follower["cnt_follower_sync_time"], follower["cnt_leader_unavailable_time"]) == ("1", "0")
    assert int(leader["diff_count"]) + int(leader["snap_count"]) == 2
    assert "leader_uptime" in leader
    assert "leader_uptime" not in follower


async def test_hash_lists_digest_every_128_transactions() -> None:
    async with running() as server:
        client = await server.client()
        await client.send(b"".join(create(xid, f"/n{xid}") for xid in range(1, 300)))
        for _ in range(299):
            await client.reply()
        lines = (await server.word("hash")).splitlines()
    assert [line.partition(": ")[0] for line in lines] == ["80", "100"]
    assert len({int(line.partition(": ")[2]) for line in lines}) == 2


@pytest.mark.parametrize(
    ("pieces", "answer"),
    [
        ([b"ruok"], "imok"),
        ([b"ru", b"ok"], "imok"),
        ([b"r", b"u", b"o", b"k\r\n"], "imok"),
        ([b"ruok\r\n"], "imok"),
        ([b"\xff\xf4\xff\xfd\x06"], ""),
        ([b"\xff\xf4\xff", b"\xfdruok"], ""),
        ([b"stmk"], ""),
        ([b"nope"], ""),
    ],
)
async def test_word_detection_from_first_four_bytes(pieces: list[bytes], answer: str) -> None:
    async with running() as server:
        client = await server.stranger()
        for piece in pieces:
            await client.send(piece)
            await trio.sleep(0.01)
        assert (await client.rest()).decode() == answer


# ----------------------------------------------------------------------------------------------------------------------
# Answers that are long, slow to read or fail: nobody else pays for them, and nothing is missing without a word.


async def watch(server: Server, count: int) -> AsyncRaw:
    """Return a client that watches ``count`` paths with long names."""
    client = await server.stranger()
    await client.handshake(connect_frame(40_000))
    for first in range(0, count, 500):
        await client.send(b"".join(exists(n, f"/{'w' * 180}{n:06}", watch=True) for n in range(first, first + 500)))
        for _ in range(500):
            await client.reply()
    return client


@pytest.mark.daily
async def test_slow_reader_receives_complete_long_response() -> None:
    async with running() as server:
        await watch(server, 20_000)
        slow = await server.stranger(receive_buffer=4096)
        await slow.send(b"wchp")
        await trio.sleep(2.5)  # two looks at who takes its last replies
        answer = await slow.rest()
        assert answer.count(b"\n/w") + answer.startswith(b"/w") == 20_000
        assert answer.endswith(b"\n\n")


@pytest.mark.slow
async def test_slow_reader_receives_all_replies_before_close() -> None:
    async with running() as server:
        client = await server.client()
        await client.send(create(1, "/large", b"x" * 900_000))
        assert await client.reply() == (1, 0)
        await client.send(b"".join(get_data(xid, "/large") for xid in range(2, 9)) + CLOSE)
        await trio.sleep(2.5)  # two looks at who takes its last replies
        assert [xid for xid, _ in await client.replies()] == [*range(2, 9), 1]


@pytest.mark.daily
async def test_stalled_reader_is_disconnected_and_logged() -> None:
    async with running(client_stuck_ms=500) as server:
        await watch(server, 20_000)
        stuck = await server.stranger(receive_buffer=4096)
        await stuck.send(b"wchp")
        with trio.fail_after(20):
            while not any(isinstance(event, ClientsRefused) for event in server.seen):
                await trio.sleep(0.1)
        assert "stopped reading its final replies" in server.reasons()[-1]


@pytest.mark.daily
async def test_slowly_generated_response_is_not_truncated(monkeypatch: pytest.MonkeyPatch) -> None:
    def slow(*_: object) -> Iterator[str]:
        yield "the beginning\n"
        ends = trio.current_time() + 3.5  # three looks at who takes its last replies
        while trio.current_time() < ends:
            yield ""
        yield "the end\n"

    async with running(client_stuck_ms=500) as server:
        monkeypatch.setitem(words._SERVING_COMMANDS, "dirs", slow)
        assert await server.word("dirs") == "the beginning\nthe end\n"


async def test_failing_word_does_not_affect_server(monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(*_: object) -> Iterator[str]:
        yield "the beginning\n"
        raise ValueError("no such thing")

    async with running() as server:
        monkeypatch.setitem(words._SERVING_COMMANDS, "dirs", broken)
        assert await server.word("dirs") == "the beginning\n\ndirs could not be answered; see the server's log.\n"
        assert await server.word("ruok") == "imok"
        failed = [event for event in server.seen if isinstance(event, WordFailed)]
        assert [(event.word, event.reason) for event in failed] == [("dirs", "ValueError: no such thing")]


async def test_unavailable_environment_values_are_omitted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The working directory was deleted while the server ran, and the user has no name or HOME."""
    async with running() as server:
        gone = tmp_path / "gone"
        gone.mkdir()
        monkeypatch.chdir(gone)
        gone.rmdir()
        monkeypatch.setattr(words, "process_user", _nobody)
        response = await server.word("envi")
        assert "zookeeper.version=" in response
        assert "user.dir=" not in response
        assert "user.name=" not in response
        assert "tickTime=" in await server.word("conf")
        assert (await server.word("dirs")).startswith("datadir_size: ")


def _nobody() -> str:
    raise KeyError("getpwuid(): uid not found: 12345")


async def test_control_characters_in_paths_are_escaped() -> None:
    name = "/a\nb\x1b[31m\x9b2J\u202ec"
    async with running() as server:
        client = await server.client()
        await client.send(exists(1, name, watch=True))
        await client.reply()
        for word in ("wchp", "wchc"):
            assert "/a\\nb\\x1b[31m\\x9b2J\\u202ec\n" in await server.word(word)


async def test_wchs_reports_watch_counts() -> None:
    async with running() as server:
        client = await watch(server, 1000)
        other = await server.client()
        await other.send(exists(1, "/a", watch=True))
        await other.reply()
        assert await server.word("wchs") == "2 connections watching 1001 paths\nTotal watches:1001\n"
        await client.stream.aclose()
        with trio.fail_after(10):
            while "Total watches:1\n" not in await server.word("wchs"):
                await trio.sleep(0.01)
        assert math.isclose(await server.figure("watch_count"), 1)
