"""A moment must belong to this history: a zxid that existed, or a time outside every rollback."""

import pytest
import trio

from tests.kit.command_line import run as run_command
from tests.protocol.recovery.disks import (
    directory_with,
    files_of,
    on_directory,
    recovered,
    restored,
    unchecked_ensemble,
)
from tests.server.storage.kit import IMAGES
from trioquorum.server.past.moments import format_time
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.offline.logs import truncate
from trioquorum.testing.seeded import run
from trioquorum.zab.gaps import GAPS_MAX


async def _serve(files, start_s, values, restarts=0):
    """Run a single voter that writes each value to /config. Return its files, and the state after each write."""
    await trio.sleep(start_s)
    states = []
    async with unchecked_ensemble(1) as ensemble:
        peer = ensemble.peers[1]
        peer.disk = MemoryDisk(files)
        await ensemble.start()
        await ensemble.wait_serving()
        async with ensemble.client(1) as client:
            if not files:
                await client.create("/config")
            for value in values:
                stat = await client.set("/config", value)
                await trio.sleep(3)
                states.append((stat.mzxid, format_time(stat.mtime + 1000), files_of(peer)))
        for _ in range(restarts):
            await ensemble.stop()
            await ensemble.start()
            await ensemble.wait_serving()
        await trio.sleep(3)
        return files_of(peer), states


ROLLBACKS = {
    "log truncate": lambda files, zxid, _: on_directory(files, truncate, zxid),
    "restore": lambda _, __, older: trio.run(restored, older),
    "recover": lambda _, __, older: trio.run(recovered, older),
}


def get(files, moment):
    with directory_with(files) as data_dir:
        code, out, err = run_command("get", "/config", "--at", moment, "--data-dir", data_dir)
    return err if code else out.strip()


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("how", "restarts"), [*((how, 0) for how in ROLLBACKS), pytest.param("log truncate", GAPS_MAX + 1, id="long ago")]
)
@pytest.mark.slow
def test_discarded_time_and_zxid_are_refused(how, restarts):
    files, (first, kept, discarded) = run(0, _serve, {}, 0, [b"first", b"kept", b"discarded"])
    rolled_back = ROLLBACKS[how](files, kept[0], kept[2])
    files, (later, _) = run(0, _serve, rolled_back, 100, [b"later", b"last"], restarts)
    for each in (rolled_back, files):
        for moment in (discarded[1], hex(discarded[0])):
            assert get(each, moment).startswith("trioquorum: ")
        assert get(each, hex(kept[0])) == "kept"
    assert get(files, later[1]) == "later"
    if how == "log truncate":
        assert get(files, first[1]) == "first"
        assert f"rolled back to {kept[0]:#x}" in get(files, discarded[1])
        with directory_with(files) as data_dir:
            assert "was rolled back" in run_command("history", "/config", "--data-dir", data_dir)[2]


@pytest.mark.sampled(6)
@pytest.mark.parametrize("zxid", ["100000005", "0x5", "0x1000000ff", "0x7700000001", "0x7700000000"])
@pytest.mark.parametrize(
    "words",
    [*((command, "/", "--at") for command in ("get", "ls", "stat", "tree")), ("history", "/p", "--from"),
     ("history", "/p", "--to")],
    ids=" ".join,
)  # fmt: skip
def test_zxid_that_never_existed_is_refused(words, zxid):
    code, out, err = run_command(*words, zxid, "--data-dir", IMAGES / "ens-leader-loss-s3")
    assert (code, out) == (2, ""), err
    assert ("write 0x100000005" in err) == (zxid == "100000005")


@pytest.mark.parametrize(
    "words",
    [
        ("ls", "/", "--at", "2020-01-01 00:00 UTC", "--data-dir"),
        ("history", "/p", "--from", "0x200000002", "--to", "0x200000001", "--data-dir"),
        ("log", "dump", "--to", "100000005"),
        ("log", "dump", "--path", "p"),
        ("snapshot", "dump", "--from", "100000005"),
    ],
    ids=" ".join,
)
def test_moment_or_filter_outside_the_history_is_refused(words):
    assert run_command(*words, IMAGES / "ens-leader-loss-s3")[:2] == (2, "")
