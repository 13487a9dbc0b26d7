"""An intact ZooKeeper directory opens whatever charset its JVM had, although its digests depend on that charset."""

import pytest
import trio
from kazoo.client import KazooClient

from tests.kit.command_line import run as run_command
from tests.kit.launcher import WITHIN_S, Zookeeper, free_ports, java_missing
from tests.protocol.recovery.disks import directory_with, files_in, unchecked_ensemble, without
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.snapshot_files import SNAPSHOT, sorted_by_zxid
from trioquorum.testing.seeded import run

pytestmark = [
    pytest.mark.realtime,
    pytest.mark.interop,
    pytest.mark.slow,
    pytest.mark.skipif(java_missing() is not None, reason=str(java_missing())),
]

PATHS = ("/before", "/zürich", "/東京", "/after")
MORE_CHARSETS = ("ISO-8859-1", "windows-1252", "GBK", "EUC-JP", "windows-31j", "KOI8-R")


@pytest.fixture(
    scope="module", params=["US-ASCII", *(pytest.param(name, marks=pytest.mark.nightly) for name in MORE_CHARSETS)]
)
def files(request, tmp_path_factory):
    """Return the files of a ZooKeeper server. Its restart adds an exact snapshot, with the non-ASCII paths."""
    folder, (port,) = tmp_path_factory.mktemp("java"), free_ports(1)
    properties = {"file.encoding": request.param, "zookeeper.preAllocSize": "64"}
    server = Zookeeper("java", folder, port, ["tickTime=500"], properties=properties)
    for paths in (PATHS[:-1], PATHS[-1:]):
        server.start()
        try:
            server.wait_serving()
            client = KazooClient(f"127.0.0.1:{port}")
            client.start(WITHIN_S)
            for path in paths:
                client.create(path, path.encode() * 2000 * (path == "/東京"))
            client.stop()
            client.close()
        finally:
            server.stop()
    return files_in(folder / "data")


@pytest.mark.sampled(2)
@pytest.mark.parametrize("snapshots", [1, 2])
@pytest.mark.parametrize("peers", [1, 3])
def test_servers_start_again_after_their_own_snapshot(files, snapshots, peers):
    """That snapshot has our digest, and ends with a transaction that has ZooKeeper's."""
    files = without(files, *(name for _, name in sorted_by_zxid(files, SNAPSHOT)[snapshots:]))

    async def scenario():
        async with unchecked_ensemble(peers, alone=peers == 1) as ensemble:
            for peer in ensemble.peers.values():
                peer.disk = MemoryDisk(files)
            for _ in range(2):
                await ensemble.start()
                await ensemble.wait_serving(*ensemble.peers)
                for peer in ensemble.peers.values():
                    assert set(PATHS) <= set(peer.database.tree.nodes)
                    assert peer.database.standing().complete
                    assert not peer.database.unknown_source
                    await peer.database.take_snapshot()
                    await peer.database.compact()
                await trio.sleep(3)
                await ensemble.stop()

    run(0, scenario)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "command",
    ["log verify {data}", "snapshot verify {data}", "import {data} --to {data}-i", "backup {data}-b --data-dir {data}"],
)
def test_offline_commands_accept_the_directory(files, command):
    with directory_with(files) as data_dir:
        code, out, errors = run_command(*command.format(data=data_dir).split())
    assert code == 0, out + errors
