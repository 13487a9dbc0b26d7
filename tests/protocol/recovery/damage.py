"""Helpers that damage the files of a server, and start a standalone server on them."""

from functools import cache
from itertools import accumulate

from tests.protocol.recovery.disks import files_of, unchecked_ensemble
from tests.server.storage.kit import PLAIN, image
from trioquorum.errors import StorageError, first_cause
from trioquorum.server.storage.log_format import HEADER, RECORD_OVERHEAD_BYTES, parse_records
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.testing.seeded import run


def record_offsets(data):
    """Return the offset of each record of a log, and the offset after the last one."""
    records = parse_records(data, len(HEADER), whole=True).records
    return list(accumulate((len(payload) + RECORD_OVERHEAD_BYTES for _, payload in records), initial=len(HEADER)))


def zeroed(data, at, size):
    return data[:at] + bytes(len(data[at : at + size])) + data[at + size :]


def refusal_of(function, *arguments):
    """Run a scenario, and return its result and the message with which a server refused to start."""
    try:
        return run(0, function, *arguments), ""
    except* StorageError as group:
        message = str(first_cause(group))
    return None, message


async def _write_standalone():
    async with unchecked_ensemble(1, alone=True) as ensemble:
        await ensemble.start()
        async with ensemble.client() as client:
            for number in range(24):
                await client.create(f"/n{number}", b"v" * 40)
                if number in (7, 15):
                    await ensemble.peers[1].database.take_snapshot()
        await ensemble.stop()
        return files_of(ensemble.peers[1])


@cache
def standalone_files(source):
    return image(PLAIN) if source == "ZooKeeper" else run(1, _write_standalone)


async def serve_alone(files, log_apart):
    async with unchecked_ensemble(1, alone=True) as ensemble:
        peer = ensemble.peers[1]
        peer.disk, peer.log_apart = MemoryDisk(files), log_apart
        await ensemble.start()
        await ensemble.wait_serving()
        return {path: node.data for path, node in peer.database.tree.nodes.items() if "/zookeeper" not in path}
