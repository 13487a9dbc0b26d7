"""Damaged, stray, renamed and returning files: a server has all acknowledged data, or refuses with usable advice.

The cases are generated from the structure of each file. CI runs a seeded sample, and the nightly run all of them.
"""

import pytest
import trio

from tests.kit.samples import sample
from tests.protocol.recovery.damage import record_offsets, refusal_of, serve_alone, standalone_files, zeroed
from tests.protocol.recovery.disks import WRITES, Disk, disk_states, recovered, unchecked_ensemble, without
from tests.protocol.recovery.simulated_operator import Operator
from trioquorum.server.storage.snapshot_files import LOG, SNAPSHOT, sorted_by_zxid
from trioquorum.testing.seeded import run


def positions(name, data):
    """Return an offset in each field of the file."""
    size = len(data)
    if name.startswith(LOG):
        ends = record_offsets(data)
        found = {0, 7, 15}  # magic, version, preceding zxid
        for number in {0, (len(ends) - 1) // 2, len(ends) - 2} if len(ends) > 1 else ():
            at, end = ends[number : number + 2]
            found |= {at, at + 7, at + 11, at + 31, (at + end) // 2, end - 1}  # checksum, length, zxid, body, end
        return sorted(found)
    if name.startswith(SNAPSHOT):
        return sorted({0, 7, 15, 19, 24, size // 2, *(size - back for back in (72, 60, 50, 38, 25, 14, 6, 1))})
    return range(0, size, 1 + size // 24)


DAMAGE = {
    "flipped bit": lambda data, at: data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :],
    "zeroed sector": lambda data, at: zeroed(data, at // 512 * 512, 512),
    "zeroed extent": lambda data, at: zeroed(data, at, 150),
    "zeroed to the end": lambda data, at: zeroed(data, at, len(data)),
    "truncated": lambda data, at: data[:at],
}


def variants(files):
    """Return every case by its description, as the files to replace; None removes a file."""
    found = {}
    for name, data in without(files, "tmp.").items():
        found[f"{name} removed"] = {name: None}
        for at in positions(name, data):
            found |= {f"{name} {kind} at {at}": {name: damage(data, at)} for kind, damage in DAMAGE.items()}
        prefix = name.partition(".")[0]
        if prefix in (LOG, SNAPSHOT):
            for other in (f"{name}.part", f"{name}.bak", f"{prefix}.20261227", f"{prefix}.20261227093000"):
                found[f"{name} copied to {other}"] = {other: data}
                found[f"{name} partly copied to {other}"] = {other: data[: len(data) // 2]}
                found[f"{name} renamed to {other}"] = {name: None, other: data}
    return {case: changes for case, changes in found.items() if changed(files, changes) != files}


def changed(files, changes):
    return {name: data for name, data in (files | changes).items() if data is not None}


PARTS = 42
"""The variants are known only at run time, so a test case runs every ``PARTS``-th of them."""


def follow_advice(message, files, changes):
    """Return the files after the first remedy in ``message``, none of which may cost data."""
    now = changed(files, changes)
    if message.startswith("origin cannot be read") and "remove it" in message:
        return without(now, "origin")
    if "remove both epoch files" in message:
        return without(without(now, "acceptedEpoch"), "currentEpoch")
    if "move it out of the directory" in message and None not in changes.values():
        return without(now, message.partition(" ")[0])
    assert any(advice in message for advice in ("restore", "files back", "rename it", "move this peer's data")), message
    return files


# A standalone server


def is_lost_tail(files, changes):
    """Return True if the last record of the newest log is hit, which without side files looks like a crash."""
    _, name = sorted_by_zxid(files, LOG)[-1]
    start, end = record_offsets(files[name])[-2:]
    return (changed(files, changes).get(name) or b"")[start:end] != files[name][start:end]


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("log_apart", [False, True], ids=["one directory", "two directories"])
@pytest.mark.parametrize("source", ["trioquorum", "ZooKeeper"])
@pytest.mark.parametrize("part", sample(range(PARTS), quick=1, long=0))
@pytest.mark.timeout(600)
def test_standalone_server_has_all_data_or_refuses(source, log_apart, part):
    files = standalone_files(source)
    expected, cases = run(0, serve_alone, files, log_apart), variants(files)
    wrong = []
    for case in sorted(cases)[(part + log_apart) % PARTS :: PARTS]:
        served, message = refusal_of(serve_alone, changed(files, cases[case]), log_apart)
        if message:
            served = run(0, serve_alone, follow_advice(message, files, cases[case]), log_apart)
        if served != expected and (message or source != "ZooKeeper" or not is_lost_tail(files, cases[case])):
            wrong.append(case)
    assert not wrong


def test_standalone_server_continues_without_a_lost_log_only_after_recover():
    files = standalone_files("trioquorum")
    files = without(files, sorted_by_zxid(files, LOG)[-1][1])
    assert "`trioquorum recover " in refusal_of(serve_alone, files, False)[1]
    assert "/n15" in run(0, serve_alone, trio.run(recovered, files), False)


@pytest.mark.slow
def test_data_of_a_member_is_served_standalone_only_after_recover():
    files = disk_states()["current"].files
    assert "belongs to an ensemble of the servers [1, 2, 3]" in refusal_of(serve_alone, files, False)[1]
    assert set(WRITES) <= run(0, serve_alone, trio.run(recovered, files), False).keys()


# A member, which starts together with an outdated server; the intact one comes last


async def _join(files, log_apart):
    async with unchecked_ensemble() as ensemble:
        await trio.sleep(1000)
        operator = Operator(ensemble, ("behind", "current", "current"), {2: Disk(files, len(WRITES))})
        ensemble.peers[2].log_apart = log_apart
        await operator.start_without((3,))
        await operator.start_the_rest((3,))
        await operator.resolve()
        await operator.check()
        return operator.commands


@pytest.mark.sampled(1)
@pytest.mark.long
@pytest.mark.parametrize("log_apart", [False, True], ids=["one directory", "two directories"])
@pytest.mark.parametrize(("part", "thorough"), [(0, False), *sample([(part, True) for part in range(PARTS)], long=0)])
def test_member_heals_without_an_operator(log_apart, part, impatient):
    files = disk_states(3)["current"].files
    cases = variants(files)
    for case in sorted(cases)[(part + log_apart) % PARTS :: PARTS]:
        try:
            commands, message = refusal_of(_join, changed(files, cases[case]), log_apart)
            assert not (case.startswith((LOG, SNAPSHOT)) and (commands or message))
            if message:
                run(0, _join, follow_advice(message, files, cases[case]), log_apart)
        except BaseException as error:
            error.add_note(f"reproduce with: {case}")
            raise
