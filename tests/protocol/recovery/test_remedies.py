"""Following our own advice works: every alternative of every remedy leads to a serving, writable ensemble.

A case breaks the data and checks which remedy is printed. Each alternative is then applied to the files as the refusing
servers have left them. Unless it gives data up, every znode of the intact data must be served afterwards.
"""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from typing import NamedTuple

import pytest
import trio
from msgspec.structs import fields

from tests.protocol.reconfig.kit import SETTINGS, operator
from tests.protocol.recovery.damage import standalone_files
from tests.protocol.recovery.disks import (
    directory_with,
    disk_states,
    files_of,
    on_directory,
    recovered,
    restored,
    resynced,
    unchecked_ensemble,
    without,
    without_newest,
)
from tests.protocol.recovery.kit import damaged, origin
from tests.server.storage.kit import E1, E2, directory, load, tree_of
from tests.simulator.kit import events_of
from trioquorum import events
from trioquorum.config import Settings
from trioquorum.errors import StorageError, first_cause
from trioquorum.server.storage.advice import Remedy, diagnose
from trioquorum.server.storage.completeness import encode_complete
from trioquorum.server.storage.layout import find_layout
from trioquorum.server.storage.log_format import HEADER, encode_records, parse_records
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.offline.logs import truncate, verify
from trioquorum.server.storage.snapshot_files import LOG, SNAPSHOT, sorted_by_zxid
from trioquorum.testing import server_line
from trioquorum.testing.seeded import run
from trioquorum.tools.backup.directory import find_last_good_zxid, load_directory
from trioquorum.zab import restores

pytestmark = pytest.mark.slow


def znodes(files):
    return set(trio.run(load, MemoryDisk(files)).tree.nodes)


async def serve(ensemble):
    """Wait until all servers serve one writable tree, and return that tree."""
    await ensemble.wait_serving(*ensemble.peers)
    async with ensemble.client() as client:
        await client.create("/afterwards", sequence=True)
    await trio.sleep(0.5)
    trees = [peer.database.tree for peer in ensemble.peers.values()]
    assert all(set(tree.nodes) == set(trees[0].nodes) for tree in trees)
    return trees[0]


async def start_and_serve(disks, settings):
    async with unchecked_ensemble(len(disks), alone=len(disks) == 1, settings=Settings(**settings)) as ensemble:
        for peer, files in zip(ensemble.peers.values(), disks, strict=True):
            peer.disk = MemoryDisk(files)
        await ensemble.start()
        return set((await serve(ensemble)).nodes)


# The steps of a remedy. Each takes the present and the intact files of one server, and returns its new files.


def keep(files, intact):
    return files


def put_back(files, intact):
    """Replace the snapshots, the logs and the epoch files, and leave the other side files as they are."""
    return without(files, LOG, SNAPSHOT) | without(intact, "origin", "complete")


def put_directory_back(files, intact):
    return intact


def remove(*prefixes):
    return lambda files, intact: without(files, *prefixes)


def empty(files, intact):
    return {}


def resync(files, intact):
    return trio.run(resynced, files)


def recover(files, intact):
    return trio.run(recovered, files)


def restore_backup(files, intact):
    return restore_cached(tuple(intact.items()))


@cache
def restore_cached(files):
    """All servers get the same backup."""
    return trio.run(restored, dict(files))


def truncate_as_advised(files, intact):
    async def command(data_dir):
        layout = find_layout(data_dir)
        logs = [layout.logs / name for _, name in sorted_by_zxid(files, LOG)]
        await truncate(data_dir, await find_last_good_zxid(layout, await verify(logs, snapshot_dir=layout.snapshots)))

    return on_directory(files, command)


class Step(NamedTuple):
    """One alternative of a remedy: the change for a standalone server and for a member, and the new settings."""

    alone: Callable | None
    member: Callable | None
    keeps_data: bool = True
    settings: dict = {}  # noqa: RUF012


def anywhere(change, **options):
    return Step(change, change, **options)


PUT_BACK = anywhere(put_back)
REPLACE_DATA = Step(restore_backup, resync)
REPLACE_EPOCHS = Step(remove("acceptedEpoch", "currentEpoch"), empty)
TRUST_LOG = anywhere(keep, settings={"trust_missing_snapshot": True})


# Files from which a server does not start


def plain(*logs):
    return directory({0: tree_of()}, *logs or ([E1 + 1, E1 + 2], [E1 + 3], [E1 + 4])) | {
        "acceptedEpoch": b"2",
        "currentEpoch": b"2",
    }


def tracked():
    return plain() | origin(epoch=2, committed=f"{E1 + 4:x}", tracked=True) | {"complete": encode_complete(E1 + 4)}


def standalone():
    return standalone_files("trioquorum")


def with_one_snapshot():
    files = without(standalone(), "origin", "complete")
    return without(files, *(name for _, name in sorted_by_zxid(files, SNAPSHOT)[1:]))


def with_other_value(files):
    payloads = [payload for _, payload in parse_records(files["log.1"], len(HEADER), whole=True).records]
    return files | {"log.1": HEADER + encode_records([each.replace(b"v" * 40, b"w" * 40) for each in payloads])}


class Refused(NamedTuple):
    """``fault`` turns the ``intact`` files into files that are refused with a remedy, which has these ``steps``."""

    intact: Callable
    fault: Callable
    steps: dict


REFUSED = {
    Remedy.RESTORE_FILES: Refused(
        plain, lambda files: without(files, "log.100000003"), {"put back": PUT_BACK, "replace": REPLACE_DATA}
    ),
    Remedy.RENAME_FILE: Refused(
        plain,
        lambda files: files | {"log.20261227093000": files["log.100000004"]},
        {"move out": anywhere(remove("log.2026"))},
    ),
    Remedy.REMOVE_RETURNED_FILES: Refused(
        lambda: plain([E1 + 1, E1 + 2], [E2 + 1]) | origin(gaps=[[E1 + 2, E2, False]]),
        lambda files: files | directory({}, [E1 + 3]),
        {"remove": anywhere(remove("log.100000003")), "put back": PUT_BACK, "replace": REPLACE_DATA},
    ),
    Remedy.ACCEPT_COPIED_LOGS: Refused(
        plain,
        lambda files: files | origin(witness=[E1 + 2, 0]),
        {"accept": anywhere(remove("origin")), "put back": anywhere(put_directory_back), "replace": REPLACE_DATA},
    ),
    Remedy.DISABLE_DIGESTS: Refused(
        with_one_snapshot,
        with_other_value,
        {"put back": PUT_BACK, "replace": REPLACE_DATA, "accept": anywhere(keep, settings={"tree_digests": False})},
    ),
    Remedy.REMOVE_FOREIGN_FILES: Refused(
        tracked,
        lambda files: files | directory({E1 + 9: tree_of(E1 + 9)}),
        {"move out": anywhere(remove("snapshot.100000009")), "accept": anywhere(remove("origin"), keeps_data=False)},
    ),
    Remedy.TRUST_COMPLETE_LOG: Refused(
        lambda: plain([1, 2, 3]), lambda files: without(files, SNAPSHOT), {"trust": TRUST_LOG}
    ),
    Remedy.RESTORE_SNAPSHOTS_OR_TRUST_LOG: Refused(
        plain,
        lambda files: without(files, SNAPSHOT),
        {"put back": PUT_BACK, "replace": REPLACE_DATA, "trust": TRUST_LOG},
    ),
    Remedy.MOVE_OLD_LOGS: Refused(
        lambda: restore_backup(None, plain([E1 + 1])),
        lambda files: files | without(tracked(), SNAPSHOT, "origin", "acceptedEpoch", "currentEpoch"),
        {"move away": anywhere(remove(LOG, "complete"))},
    ),
    Remedy.REMOVE_ORIGIN: Refused(
        tracked, lambda files: files | {"origin": b"{"}, {"remove": anywhere(remove("origin"))}
    ),
    Remedy.RESTORE_EPOCH_FILE: Refused(
        tracked, lambda files: files | {"currentEpoch": b"?"}, {"put back": PUT_BACK, "replace": REPLACE_EPOCHS}
    ),
    Remedy.REPLACE_EPOCHS: Refused(tracked, lambda files: files | {"acceptedEpoch": b"1"}, {"replace": REPLACE_EPOCHS}),
    Remedy.ADD_LOG_OR_RECOVER: Refused(
        lambda: disk_states()["current"].files,
        lambda _: disk_states()["torn snapshot"].files,
        {"put back": Step(None, put_directory_back), "recover": Step(None, recover)},
    ),
    Remedy.LEAVE_ENSEMBLE: Refused(lambda: disk_states()["current"].files, dict, {"recover": Step(recover, None)}),
    Remedy.RECOVER_ALONE: Refused(
        standalone,
        lambda files: without_newest(files, LOG),
        {"put back": Step(put_back, None), "recover": Step(recover, None, keeps_data=False)},
    ),
    Remedy.RESTORE_OR_START_EMPTY_ALONE: Refused(
        standalone,
        lambda files: without(files, LOG, SNAPSHOT),
        {
            "put back": Step(put_back, None),
            "restore": Step(restore_backup, None),
            "empty": Step(empty, None, keeps_data=False),
            "recover": Step(recover, None, keeps_data=False),
        },
    ),
}


def refuse_alone(files):
    """Return the error with which a standalone server refuses ``files``, and the files that it leaves."""
    disk = MemoryDisk(files)

    async def start():
        async with unchecked_ensemble(1, alone=True) as ensemble:
            ensemble.peers[1].disk = disk
            await ensemble.start()
            await ensemble.wait_serving()

    with pytest.raises(ExceptionGroup) as raised:
        run(0, start)
    return first_cause(raised.value), {name: bytes(data) for name, data in disk.files.items()}


def refuse_in_a_command(files):
    """A member repairs most damage itself, so it is the offline commands that print these remedies."""
    with directory_with(files) as data_dir, pytest.raises(StorageError) as raised:
        trio.run(load_directory, data_dir, data_dir)
    return raised.value, files


@pytest.mark.sampled(24)
@pytest.mark.parametrize(
    ("remedy", "step", "role"),
    [
        pytest.param(remedy, step, role, id=f"{remedy.name}-{name}-{role}")
        for remedy, case in REFUSED.items()
        for name, step in case.steps.items()
        for role in ("alone", "member")
        if getattr(step, role)
    ],
)
def test_remedy_for_refused_files(remedy, step, role):
    intact = REFUSED[remedy].intact()
    error, files = (refuse_alone if role == "alone" else refuse_in_a_command)(REFUSED[remedy].fault(intact))
    assert diagnose(error).remedy is remedy, error
    assert role == "member" or "from the leader" not in str(error)
    disks = [getattr(step, role)(files, intact), *[intact] * (2 if role == "member" else 0)]
    served = run(0, start_and_serve, disks, step.settings)
    assert served >= znodes(intact) or not step.keeps_data


def test_remedy_for_swapped_directories():
    data, logs = MemoryDisk(without(plain(), LOG)), MemoryDisk(without(plain(), SNAPSHOT))
    with pytest.raises(StorageError) as raised:
        trio.run(load, logs, data)
    assert diagnose(raised.value).remedy is Remedy.CORRECT_DIRECTORIES
    assert set(trio.run(load, data, logs).tree.nodes) == znodes(plain())


@pytest.mark.parametrize("remedy", [Remedy.MOVE_LOGS, Remedy.SEPARATE_LOGS], ids=lambda remedy: remedy.name)
def test_remedy_for_logs_in_the_data_directory(remedy):
    snapshots = without(plain(), LOG)
    logs = {name: data for name, data in plain().items() if name not in snapshots}
    # A server that ran without its log directory wrote a log with the same name as the first real one.
    data, log_dir = (plain(), {}) if remedy is Remedy.MOVE_LOGS else (plain([E1 + 1]), logs)
    with pytest.raises(StorageError) as raised:
        trio.run(load, MemoryDisk(data), MemoryDisk(log_dir))
    assert diagnose(raised.value).remedy is remedy
    assert set(trio.run(load, MemoryDisk(without(data, LOG)), MemoryDisk(logs)).tree.nodes) == znodes(plain())


def test_remedy_for_a_directory_without_data():
    assert diagnose(refuse_in_a_command({})[0]).remedy is Remedy.SPECIFY_DATA_DIR
    with directory_with(plain()) as data_dir:
        assert set(trio.run(load_directory, data_dir).tree.nodes) == znodes(plain())


def test_remedy_for_a_damaged_membership_file():
    settings = {"reconfig_enabled": True}

    async def found():
        async with unchecked_ensemble(settings=SETTINGS) as ensemble:
            await ensemble.start()
            await serve(ensemble)
            async with operator(ensemble) as client:
                await client.reconfig([server_line(3)])
            return [files_of(peer) for peer in ensemble.peers.values()]

    first, *others = run(0, found)
    with pytest.raises(ExceptionGroup) as raised:
        run(0, start_and_serve, [first | {"membership": b"server"}, *others], settings)
    assert diagnose(first_cause(raised.value)).remedy is Remedy.COPY_MEMBERSHIP
    run(0, start_and_serve, [first | {"membership": others[0]["membership"]}, *others], settings)


# Running members that refuse to vote, lead or follow


def state(name):
    return lambda: disk_states()[name].files


def purged_by_zookeeper():
    """ZooKeeper has run on the directory without updating the side files, and has purged the old logs."""
    files = disk_states()["current"].files
    side_files = {name: disk_states()["behind"].files[name] for name in ("origin", "complete")}
    old = [name for prefix in (LOG, SNAPSHOT) for _, name in sorted_by_zxid(files, prefix)[:-1]]
    return without(files, *old) | side_files


@cache
def served_empty():
    async def scenario():
        async with unchecked_ensemble() as ensemble:
            await trio.sleep(100)  # The cluster id is a timestamp.
            await ensemble.start()
            await ensemble.wait_serving()
            await trio.sleep(1)
            return files_of(ensemble.peers[1])

    return run(0, scenario)


def copied_while_running():
    """The files were copied in name order, so ``origin`` is newer than the log."""
    return disk_states()["behind"].files | {"origin": disk_states()["current"].files["origin"]}


def damaged_log():
    return damaged()[0]


CURRENT, REMOVED, EMPTY = state("current"), state("logs and snapshots removed"), state("empty")
ALL = (1, 2, 3)


class Waiting(NamedTuple):
    """With these ``disks``, of which those in ``down`` are not started, a member prints ``remedy``.

    Each step maps the servers that are restarted to their change. Then the servers that are down are started.
    ``losing`` names the steps that give data up.
    """

    remedy: object
    disks: tuple
    steps: dict
    losing: tuple = ()
    down: tuple = ()
    settings: dict = {}  # noqa: RUF012


def on(peers, change):
    return dict.fromkeys(peers, change)


def initialize(files, intact):
    return files | {"initialize": b""}


WAITING = {
    "incomplete": Waiting(
        Remedy.START_OTHERS,
        (state("newest log lost"), CURRENT, CURRENT),
        {"start the others": {}, "put back": {1: put_back}},
        down=(2, 3),
    ),
    "one emptied": Waiting(
        Remedy.START_OTHERS_OR_START_EMPTY,
        (REMOVED, CURRENT, CURRENT),
        {"start the others": {}, "put back": {1: put_back}},
        down=(2, 3),
    ),
    "all emptied": Waiting(
        Remedy.START_OTHERS_OR_START_EMPTY,
        3 * (REMOVED,),
        {"put back": on(ALL, put_back), "put back on one": {1: put_back}, "remove origin": on(ALL, remove("origin"))},
        losing=("remove origin",),
    ),
    "no data anywhere": Waiting(
        Remedy.RESTORE_OR_START_EMPTY,
        3 * (REMOVED,),
        {"put back": {3: put_back}, "restore": on(ALL, restore_backup), "empty": on(ALL, empty)},
        losing=("empty",),
    ),
    "all set aside": Waiting(
        Remedy.RESTORE_OR_START_EMPTY, 3 * (lambda: resync(CURRENT(), None),), {"put back": {3: put_directory_back}}
    ),
    "unknown source": Waiting(
        Remedy.START_OTHERS_OR_REMOVE_FOREIGN_FILES,
        (purged_by_zookeeper, CURRENT, CURRENT),
        {"start the others": {}, "remove origin": {1: remove("origin")}},
        down=(2, 3),
    ),
    "served an empty tree": Waiting(Remedy.KEEP_OTHERS_RUNNING, (served_empty, CURRENT, CURRENT), {"wait": {}}),
    "newest logs lost": Waiting(
        Remedy.RECOVER_BEST_REPLICA,
        3 * (state("newest log lost"),),
        {"put back": {3: put_back}, "recover": {3: recover}},
        losing=("recover",),
    ),
    "copied while running": Waiting(
        Remedy.RECOVER_BEST_REPLICA, 3 * (copied_while_running,), {"recover": {3: recover}}, losing=("recover",)
    ),
    "untrusted": Waiting(
        events.DataUntrusted,
        3 * (EMPTY,),
        {"initialize": on(ALL, initialize)},
        losing=("initialize",),
        settings={"trust_empty_data": False},
    ),
    "another ensemble": Waiting(
        events.HistoryKept,
        (CURRENT, state("another ensemble"), state("another ensemble")),
        {"resync this server": {1: resync}, "resync the others": on((2, 3), resync)},
        losing=("resync this server",),
    ),
    "voter missing": Waiting(
        events.VotersWithoutData, (CURRENT, state("newest log lost"), CURRENT), {"start it": {}}, down=(3,)
    ),
    "all damaged": Waiting(
        events.RepairBlocked,
        3 * (damaged_log,),
        {"put back": {3: put_back}, "restore": on(ALL, restore_backup), "truncate": on(ALL, truncate_as_advised)},
        losing=("truncate",),
    ),
    "damaged and lagging": Waiting(
        events.RepairBlocked,
        (damaged_log, state("behind"), state("newest log lost")),
        {"put back": {1: put_back}, "resync": {1: resync, 3: recover}},
        losing=("resync",),
    ),
}


def prints(event, remedy):
    if not isinstance(remedy, Remedy):
        [default] = [field.default for field in fields(remedy) if field.name == "remedy"]
        return getattr(event, "remedy", "") == default
    return getattr(event, "remedy", "") in [remedy.text(peer=peer, leader=peer) for peer in ALL]


def in_a_thread(function, *arguments):
    """Run a command, which has its own event loop, without letting virtual time pass."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments).result()


@pytest.mark.sampled(9)
@pytest.mark.parametrize(("name", "step"), [(name, step) for name, case in WAITING.items() for step in case.steps])
def test_remedy_of_a_waiting_member(name, step):
    case, intact = WAITING[name], CURRENT()
    disks, changes, printed = [files() for files in case.disks], case.steps[step], []

    async def scenario():
        async with unchecked_ensemble(settings=Settings(**case.settings)) as ensemble:
            for peer, files in zip(ensemble.peers.values(), disks, strict=True):
                peer.disk = MemoryDisk(files)
            ensemble.subscribe(lambda _, event: printed.append(event) if prints(event, case.remedy) else None)
            await ensemble.start(*(peer for peer in ALL if peer not in case.down))
            await ensemble.wait_until(lambda: printed, 120)
            if changes:
                await ensemble.stop(*changes)
            for peer, change in changes.items():
                ensemble.peers[peer].disk = MemoryDisk(in_a_thread(change, files_of(ensemble.peers[peer]), intact))
            if restarted := (*changes, *case.down):
                await ensemble.start(*restarted)
            return set((await serve(ensemble)).nodes)

    assert run(0, scenario) >= znodes(intact) or step in case.losing


@pytest.mark.completeness
def test_every_remedy_has_a_case():
    covered = {*REFUSED, *(case.remedy for case in WAITING.values())}
    with_own_test = {Remedy.CORRECT_DIRECTORIES, Remedy.SPECIFY_DATA_DIR, Remedy.COPY_MEMBERSHIP}
    with_own_test |= {Remedy.MOVE_LOGS, Remedy.SEPARATE_LOGS}
    with_own_test |= {Remedy.TRUNCATE_TORN_FLUSH}  # tests/server/storage/test_torn_flush.py follows it.
    assert covered | with_own_test >= set(Remedy)


def test_backup_of_an_observer_recovers_the_data_of_a_sole_voter():
    async def scenario():
        async with unchecked_ensemble(1, observers=1) as ensemble:
            voter, observer = ensemble.peers.values()
            await ensemble.start()
            written = set((await serve(ensemble)).nodes)
            await ensemble.crash(voter.id)
            voter.disk = MemoryDisk()
            await ensemble.start(voter.id)
            await ensemble.wait_until(lambda: events_of(ensemble, events.HistoryKept))
            assert "observer is right, restore a backup" in events_of(ensemble, events.HistoryKept)[0].event.remedy
            await ensemble.stop()
            backup = await restored(files_of(observer))
            voter.disk, observer.disk = MemoryDisk(backup), MemoryDisk(backup)
            await ensemble.start()
            assert set((await serve(ensemble)).nodes) > written

    run(0, scenario)


def test_recover_after_a_volume_rollback_issues_no_zxid_again():
    """The procedure in ops/docs/backup.md, which keeps fencing tokens increasing."""
    old = disk_states()["behind"].files
    disks = [recover(old, None), resync(old, None), resync(old, None)]

    async def scenario():
        async with unchecked_ensemble() as ensemble:
            for peer, files in zip(ensemble.peers.values(), disks, strict=True):
                peer.disk = MemoryDisk(files)
            await ensemble.start()
            return (await serve(ensemble)).last_zxid

    assert run(0, scenario) > restores.EPOCHS_AHEAD << 32
