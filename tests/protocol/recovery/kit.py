"""Helpers of the recovery tests: the files of damaged members, and scenarios on given disks."""

import msgspec

from tests.protocol.recovery.damage import record_offsets, zeroed
from tests.protocol.recovery.disks import disk_states, own_disk, unchecked_ensemble, without
from trioquorum.server.storage.snapshot_files import LOG, SNAPSHOT, sorted_by_zxid
from trioquorum.testing.seeded import run

NOW_MS = 1_800_000_000_000


def damaged():
    """Return a member's files with a hole before the last record, and the content of the damaged log."""
    files = disk_states()["current"].files
    files = without(files, *(name for _, name in sorted_by_zxid(files, SNAPSHOT)[1:]))
    _, name = sorted_by_zxid(files, LOG)[0]
    log = zeroed(files[name], record_offsets(files[name])[2], 200)
    return files | {name: log}, log


def play(disks, scenario):
    async def main():
        async with unchecked_ensemble() as ensemble:
            for (sid, peer), files in zip(ensemble.peers.items(), disks, strict=True):
                peer.disk = own_disk(sid, files)
            await ensemble.start()
            await scenario(ensemble)

    run(0, main)


def origin(**fields):
    return {"origin": msgspec.json.encode({"epoch": 0, "committed": "0"} | fields)}
