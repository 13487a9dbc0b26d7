"""What a peer leaves of its life in a file, for the next one and for pages."""

import os

import trio

from tests.admin.scene import until
from trioquorum.admin import event_file as module
from trioquorum.admin.event_file import EventFile, read_past
from trioquorum.events import PeerStarted

STARTED = PeerStarted(peer=1, last_zxid=0, accepted_epoch=0, current_epoch=0)
LONG_AGO_S = 1_600_000_000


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
    os.utime(file, (LONG_AGO_S, LONG_AGO_S))
    told = [(frame.wall_ms, frame.fact["event"]) for frame in read_past(file, 1000)]
    assert told == [(5, "peer_started"), (LONG_AGO_S * 1000, "was_alive")]  # as of a peer that has ended

    async with trio.open_nursery() as nursery:
        second = EventFile(file, 1000, LONG_AGO_S * 1000 + 1, tracks_liveness=True)
        nursery.start_soon(second.run)
        second.add(LONG_AGO_S * 1000 + 9, STARTED)
        await until(lambda: not touched_long_ago())
        assert [(frame.wall_ms, frame.fact["event"]) for frame in await second.before()] == told
        nursery.cancel_scope.cancel()
