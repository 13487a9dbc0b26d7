"""The event file, in which a peer keeps its events for its next start and for the web page."""

import os
import shutil

import pytest
import trio

from tests.server.admin.scene import until
from trioquorum.events import OutputDropped, PeerStarted
from trioquorum.server.admin import event_file as module
from trioquorum.server.admin.event_file import EventFile, read_past

STARTED = PeerStarted(peer=1, last_zxid=0, accepted_epoch=0, current_epoch=0)
LONG_AGO_S = 1_600_000_000


@pytest.mark.realtime
async def test_event_file_records_last_alive_time(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "ALIVE_S", 0.01)
    file = tmp_path / "elections"

    def touched_long_ago():
        return file.stat().st_mtime == LONG_AGO_S

    async with trio.open_nursery() as nursery:
        first = EventFile(file, 1000, 1, tracks_liveness=True)
        nursery.start_soon(first.run)
        first.add(5, STARTED)
        await until(file.is_file)
        os.utime(file, (LONG_AGO_S, LONG_AGO_S))
        await until(lambda: not touched_long_ago())
        nursery.cancel_scope.cancel()
    file = shutil.copy(file, tmp_path / "ended")  # An abandoned thread may still touch the original.
    os.utime(file, (LONG_AGO_S, LONG_AGO_S))
    recorded = [(frame.wall_ms, frame.fact["event"]) for frame in read_past(file, 1000)]
    assert recorded == [(5, "peer_started"), (LONG_AGO_S * 1000, "was_alive")]  # as of a peer that has ended

    async with trio.open_nursery() as nursery:
        second = EventFile(file, 1000, LONG_AGO_S * 1000 + 1, tracks_liveness=True)
        nursery.start_soon(second.run)
        second.add(LONG_AGO_S * 1000 + 9, STARTED)
        await until(lambda: not touched_long_ago())
        assert [(frame.wall_ms, frame.fact["event"]) for frame in await second.before()] == recorded
        nursery.cancel_scope.cancel()


async def test_lines_lost_to_overflow_or_errors_are_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "PENDING_LINES_MAX", 10)
    reports, directory = [], tmp_path / "later"
    file = EventFile(directory / "elections", 100_000, 1)
    file.on_dropped = reports.append
    async with trio.open_nursery() as nursery:
        nursery.start_soon(file.run)
        for _ in range(25):
            file.add(5, STARTED)
        await until(lambda: file._dropped == 25)
        directory.mkdir()
        file.add(6, STARTED)
        await until(lambda: reports)
        nursery.cancel_scope.cancel()
    assert reports == [OutputDropped(output="elections", lines=25)]


@pytest.mark.skipif(not hasattr(os, "mkfifo"), reason="not applicable: needs a named pipe")
async def test_a_blocked_file_does_not_block_the_shutdown(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "STOP_TIMEOUT_S", 0.01)
    os.mkfifo(tmp_path / "elections")  # Opening it for writing blocks until there is a reader.
    file = EventFile(tmp_path / "elections", 1000, 1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(file.run)
        file.add(5, STARTED)
        await until(file._writing.locked)
        file.add(6, STARTED)
        nursery.cancel_scope.cancel()
    assert file._writing.locked()
    reader = os.open(tmp_path / "elections", os.O_RDONLY | os.O_NONBLOCK)
    await until(lambda: not file._writing.locked() and not file._pending_lines)
    os.close(reader)
