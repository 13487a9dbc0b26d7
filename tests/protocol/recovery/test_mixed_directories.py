"""Every kind of another server's files, copied over a server's own: the own data survives, and a majority serves."""

from functools import cache
from itertools import permutations, product

import pytest
import trio

from tests.kit.command_line import run as run_command
from tests.kit.samples import sample
from tests.protocol.recovery.damage import refusal_of, serve_alone
from tests.protocol.recovery.disks import directory_with, files_in, files_of, own_disk, unchecked_ensemble, without
from tests.protocol.recovery.kit import play
from tests.server.storage.kit import load
from tests.simulator.kit import events_of
from trioquorum.config import Settings
from trioquorum.errors import StorageError
from trioquorum.events import DataUntrusted, HistoryKept, RepairBlocked
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.snapshot_files import LOG, SNAPSHOT, sorted_by_zxid
from trioquorum.testing.seeded import run
from trioquorum.tools.backup import restoring

EPOCH_FILES = ("acceptedEpoch", "currentEpoch")


@cache
def history(name, terms, alone=False):
    """Return the files of the last server after each term. A term creates that many znodes, then takes a snapshot."""

    async def main():
        copies = []
        async with unchecked_ensemble(1 if alone else 3, alone=alone) as ensemble:
            await trio.sleep(len(name))  # The cluster id is a timestamp.
            for term, count in enumerate(terms):
                await ensemble.start()
                await ensemble.wait_serving()
                peer = ensemble.peers[max(ensemble.peers)]
                await peer.database.log_writer.roll()
                if count:
                    async with ensemble.client() as client:
                        for number in range(count):
                            await client.create(f"/{name}{term}-{number}")
                await trio.sleep(2.5)
                await peer.database.take_snapshot()
                await ensemble.stop()
                copies.append(files_of(peer))
        return copies

    return run(0, main)


def own_files(alone=False):
    return history("own", (6,), alone)[-1]


OTHERS = {
    "shorter": (2,),
    "same zxid": (6,),
    "next zxid": (7,),
    "longer": (12,),
    "later epoch": (2, 9),
    "adjoining log": (6, 3),
    "much later epoch": (9, 2, 2),
    "epoch without writes": (2, 0),
}
DATA = {
    "snapshots": lambda files: [name for name in files if name.startswith(SNAPSHOT)],
    "newest files": lambda files: [sorted_by_zxid(files, prefix)[-1][1] for prefix in (SNAPSHOT, LOG)],
    "all data": lambda files: [name for name in files if name.startswith((SNAPSHOT, LOG))],
}
SIDE_FILES = {"none": (), "epochs": EPOCH_FILES, "epochs and complete": (*EPOCH_FILES, "complete")}
MIXES = list(product(OTHERS, DATA, SIDE_FILES))


def mixed(other, data, side, alone=False):
    files = history("other", OTHERS[other], alone)[-1]
    return own_files(alone) | {name: files[name] for name in (*DATA[data](files), *SIDE_FILES[side])}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("alone", [False, True])
@pytest.mark.slow
def test_foreign_tree_never_loads_as_a_complete_replica(alone):
    def is_accepted(files):
        try:
            db = trio.run(load, MemoryDisk(files))
        except StorageError:
            return False
        return "/own0-5" not in db.tree.nodes and (db.completeness.usable if alone else db.standing().complete)

    assert [mix for mix in MIXES if is_accepted(mixed(*mix, alone))] == []


async def majority_serves_own_data(ensemble):
    await ensemble.wait_until(lambda: ensemble.peers[1].established and ensemble.peers[2].established, 20)
    async with ensemble.client(1) as client:
        await client.create("/own0-5/child")


@pytest.mark.slow
@pytest.mark.parametrize(("other", "data", "side"), sample([mix for mix in MIXES if mix[2] != "none"], quick=3, long=0))
def test_majority_keeps_its_data(other, data, side):
    play([own_files(), own_files(), mixed(other, data, side)], majority_serves_own_data)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("delay_s", [0.0, 1.0, 2.5])
@pytest.mark.parametrize("foreign", [1, 3])
def test_member_with_a_foreign_origin_does_not_keep_the_majority_from_electing(foreign, delay_s):
    """It could elect each of the others in turn and refuse it, so that those two are never LOOKING together."""
    own, origin = own_files(), history("other", OTHERS["shorter"])[-1]["origin"]

    async def main():
        async with unchecked_ensemble(settings=Settings(tick_time_ms=2000)) as ensemble:
            for sid, peer in ensemble.peers.items():
                peer.disk = own_disk(sid, own | {"origin": origin} if sid == foreign else own)
            first, second = sorted(ensemble.peers.keys() - {foreign})
            await ensemble.start(foreign, first)
            await trio.sleep(delay_s)
            await ensemble.start(second)
            await ensemble.wait_serving(first, second, within_s=15)
            await ensemble.wait_until(lambda: events_of(ensemble, HistoryKept), 10)

    run(0, main)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("purged", [False, True])
@pytest.mark.parametrize("terms", [(6, 3), (6, 0)])
def test_data_that_zookeeper_has_continued_is_served(terms, purged):
    """ZooKeeper updates neither ``origin`` nor ``complete``."""
    before, files = history("own", terms)
    files = files | {name: before[name] for name in ("origin", "complete")}
    if purged:
        files = without(files, *(name for name in before if name.startswith((LOG, SNAPSHOT))))
    assert purged or trio.run(load, MemoryDisk(files)).standing().complete
    play([files] * 3, majority_serves_own_data)


@cache
def lagging_and_current():
    """Return the files of two members after a second term. Only the second has ``/last``, which no snapshot holds."""
    files = own_files()

    async def main():
        async with unchecked_ensemble() as ensemble:
            for peer in ensemble.peers.values():
                peer.disk = MemoryDisk(files)
            await ensemble.start()
            await ensemble.wait_serving()
            await ensemble.peers[3].database.log_writer.roll()
            async with ensemble.client(3) as client:
                await client.create("/first")
                await ensemble.peers[3].database.take_snapshot()
                await trio.sleep(1)
                await ensemble.stop(1)
                await client.create("/last")
            await ensemble.stop()
            return files_of(ensemble.peers[1]), files_of(ensemble.peers[3])

    return run(0, main)


def continued_by_zookeeper(files, *, purged):
    """Return ``files`` as if ZooKeeper had written everything after ``own_files``."""
    before = own_files()
    has_new_snapshot = sorted_by_zxid(files, SNAPSHOT) != sorted_by_zxid(before, SNAPSHOT)
    removed = before if has_new_snapshot else files  # A purge never leaves a log without a snapshot.
    old_data = [name for name in removed if purged and name.startswith((LOG, SNAPSHOT))]
    return without(files, *old_data) | {name: before[name] for name in ("origin", "complete")}


async def all_serve_the_last_write(ensemble):
    await ensemble.wait_until(lambda: all(peer.established for peer in ensemble.peers.values()), 30)
    assert all("/last" in peer.database.tree.nodes for peer in ensemble.peers.values())


@pytest.mark.sampled(8)
@pytest.mark.slow
@pytest.mark.parametrize("lagging_id", [1, 3])
@pytest.mark.parametrize("purged", list(product([False, True], repeat=3)), ids=str)
def test_write_that_zookeeper_acknowledged_survives_a_lagging_member(purged, lagging_id):
    lagging, current = lagging_and_current()
    disks = [
        continued_by_zookeeper(lagging if sid == lagging_id else current, purged=is_purged)
        for sid, is_purged in enumerate(purged, 1)
    ]

    async def scenario(ensemble):
        if sum(purged) == 2 and not purged[lagging_id - 1]:  # Only the lagging member is complete.
            await ensemble.wait_until(lambda: events_of(ensemble, RepairBlocked) or ensemble.peers[2].established, 30)
            assert "/last" in ensemble.peers[2].database.tree.nodes
            for kind in (DataUntrusted, RepairBlocked):
                assert "remove origin" in events_of(ensemble, kind)[0].event.remedy
            await ensemble.stop(2)
            ensemble.peers[2].disk = MemoryDisk(without(files_of(ensemble.peers[2]), "origin"))
            await ensemble.start(2)
        await all_serve_the_last_write(ensemble)

    play(disks, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("order", list(permutations([1, 2, 3])), ids=str)
def test_members_that_zookeeper_has_all_purged_start_in_any_order(order):
    lagging, current = lagging_and_current()

    async def main():
        async with unchecked_ensemble() as ensemble:
            for sid in order:
                files = continued_by_zookeeper(current if sid == 2 else lagging, purged=True)
                ensemble.peers[sid].disk = MemoryDisk(files)
                await ensemble.start(sid)
                await trio.sleep(1)
            await all_serve_the_last_write(ensemble)

    run(0, main)


def test_commands_explain_how_to_accept_data_that_zookeeper_has_purged():
    lagging, current = lagging_and_current()
    with directory_with(continued_by_zookeeper(current, purged=True)) as data_dir, directory_with(lagging) as other:
        commands = [
            ("log", "verify", data_dir),
            ("backup", data_dir.with_name("backup"), "--data-dir", data_dir),
            ("recover", "--dry-run", data_dir, other),
        ]
        for command in commands:
            code, _, err = run_command(*command)
            assert (code != 0, "ZooKeeper" in err, "remove origin" in err) == (True, True, True)
        (data_dir / "version-2/origin").unlink()
        assert [run_command(*command)[0] for command in commands] == [0, 0, 0]


def test_restore_by_copying_the_files_of_a_lagging_member_can_be_undone():
    """That member stays complete and leads, so its gap is not recorded as a rollback."""
    lagging, current = lagging_and_current()

    async def main():
        async with unchecked_ensemble() as ensemble:
            disks = [lagging, current, current]
            for saved in (lagging, current):
                data = {name: saved[name] for name in DATA["all data"](saved)}
                for peer, files in zip(ensemble.peers.values(), disks, strict=True):
                    peer.disk = MemoryDisk(without(files, LOG, SNAPSHOT) | data)
                    peer.disk.copied_in = True
                await ensemble.start()
                await ensemble.wait_serving(within_s=15)
                async with ensemble.client() as client:
                    assert bool(await client.exists("/last")) == (saved is current)
                await trio.sleep(3)
                await ensemble.stop()
                disks = [files_of(peer) for peer in ensemble.peers.values()]

    run(0, main)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("side", SIDE_FILES)
@pytest.mark.parametrize("data", DATA)
def test_commands_never_purge_own_files_in_favor_of_foreign_ones(data, side):
    files = mixed("much later epoch", data, side, alone=True)
    with directory_with(files) as data_dir:
        code, _, err = run_command("log", "verify", data_dir)
        assert (code, "purge" in err, "another server" in err) == (10, False, True)
        assert run_command("purge", data_dir, "--keep", 1)[0]
        assert files_in(data_dir) == files


def test_recover_does_not_prefer_a_snapshot_of_unknown_source():
    doubtful = mixed("later epoch", "snapshots", "epochs")
    with directory_with(own_files()) as a, directory_with(doubtful) as b, pytest.raises(StorageError, match="omit it"):
        trio.run(restoring.plan_recovery, [a, b])


# Advice for a server without peers, and findings of `log verify`


@pytest.mark.parametrize(
    ("removed", "overwritten"), [((SNAPSHOT,), ()), ((), (SNAPSHOT,)), ((), (LOG,)), ((), ("currentEpoch",))], ids=str
)
def test_standalone_server_is_never_sent_to_a_leader(removed, overwritten):
    files = without(own_files(alone=True), *removed)
    files |= {name: b"x" * 40 + data[40:] for name, data in files.items() if name.startswith(overwritten)}
    messages = [refusal_of(serve_alone, files, False)[1]]
    with directory_with(files) as data_dir:
        messages.append("".join(run_command("log", "verify", data_dir)[1:]))
        messages.append(run_command("backup", data_dir.with_name("backup"), "--data-dir", data_dir)[2])
    assert all(messages)
    assert [each for each in messages if "resync" in each or "leader" in each] == []


@pytest.mark.sampled(3)
@pytest.mark.parametrize("alone", [False, True])
@pytest.mark.parametrize("index", range(3))
def test_verify_reports_a_missing_log_that_a_snapshot_covers(index, alone):
    files = history("other", OTHERS["much later epoch"], alone)[-1]
    with directory_with(files) as data_dir:
        assert run_command("log", "verify", data_dir)[0] == 0
        (data_dir / "version-2" / sorted_by_zxid(files, LOG)[index][1]).unlink()
        code, out, err = run_command("log", "verify", data_dir)
        assert (code, "is missing" in out, "does not need" in err) == (10, True, True)
        assert run_command("purge", data_dir, "--keep", 1)[0] == 0
        assert run_command("log", "verify", data_dir)[0] == 0


def test_verify_accepts_the_gap_before_a_snapshot_from_the_leader():
    behind, current = history("own", (6, 3))

    async def main():
        async with unchecked_ensemble() as ensemble:
            for sid, peer in ensemble.peers.items():
                peer.disk = own_disk(sid, behind if sid == 3 else without(current, LOG))
            for sids in ((1, 2), (3,)):
                await ensemble.start(*sids)
                await ensemble.wait_serving()
                async with ensemble.client(*sids) as client:
                    await client.create(f"/through{sids[0]}")
            return files_of(ensemble.peers[3])

    with directory_with(run(0, main)) as data_dir:
        code, out, _ = run_command("log", "verify", data_dir)
    assert (code, "only in a snapshot" in out) == (0, True)


@pytest.mark.parametrize("content", [b"", b"ZKLG", bytes(100)], ids=len)
def test_verify_accepts_an_empty_newest_log(content):
    with directory_with(own_files(alone=True) | {"log.9": content}) as data_dir:
        assert run_command("log", "verify", data_dir / "version-2/log.9")[0] == 0
        code, out, _ = run_command("log", "verify", data_dir)
        assert (code, "is empty" in out, "content was lost" in out) == (0, True, False)
        for name in ("origin", "complete"):
            (data_dir / "version-2" / name).unlink()
        code, out, _ = run_command("log", "verify", data_dir)
        assert (code, "is empty" in out, "content was lost" in out) == (0, True, True)


def test_verify_rejects_an_empty_log_that_is_not_the_newest():
    with directory_with(own_files(alone=True) | {"log.9": b"", "log.a": b""}) as data_dir:
        assert run_command("log", "verify", data_dir / "version-2/log.9")[0] == 10


def test_verify_rejects_an_empty_newest_log_if_side_files_show_a_loss():
    with directory_with(own_files(alone=True) | {"log.9": b"", "complete": b'{"zxid":"9"}'}) as data_dir:
        assert run_command("log", "verify", data_dir)[0] == 10


@pytest.mark.parametrize("count", [1, 2, 3])
def test_members_that_are_damaged_before_the_first_leader_found_the_ensemble(count):
    async def main():
        async with unchecked_ensemble() as ensemble:
            for sid in range(1, count + 1):
                await ensemble.start(sid)
                await ensemble.stop(sid)
                ensemble.peers[sid].disk.files["snapshot.0"][30] ^= 1
            content = files_of(ensemble.peers[1])["snapshot.0"]
            await ensemble.start()
            await ensemble.wait_until(lambda: ensemble._common_leader((1, 2, 3)), 10)
            assert content in ensemble.peers[1].disk.quarantine.files.values()

    run(0, main)
