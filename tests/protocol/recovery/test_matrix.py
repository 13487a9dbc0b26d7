"""Every combination of disk states, in every start order: the ensemble serves the right data, or suggests a command.

The test plays the operator. It reads the refusals that the servers expose, and runs the command that they suggest.
CI runs a seeded sample of the combinations, and the nightly run all of them.
"""

import random
from itertools import combinations_with_replacement, product

import pytest
import trio

from tests.kit.samples import sample
from tests.protocol.recovery.disks import WRITES, disk_states, files_of, resynced, unchecked_ensemble
from tests.protocol.recovery.simulated_operator import Operator
from trioquorum.server.peer.election import mesh
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.testing.seeded import run
from trioquorum.wire.election import encode_notification

STATES = (
    *("current", "behind", "empty", "log directory lost", "logs and snapshots removed", "newest log lost"),
    *("newest snapshot lost", "restored", "imported", "truncated", "standalone", "another ensemble"),
)
WITHOUT_ORIGIN = "ZooKeeper's directory"
MORE_STATES = ("torn snapshot", "older files copied in", WITHOUT_ORIGIN)

UNRECORDED_COMMITS = (WITHOUT_ORIGIN, "restored", "restored")
"""ZooKeeper's directory does not record what is committed, so it may follow a restored majority (guarantees.md)."""


async def _scenario(states, order, which):
    async with unchecked_ensemble(len(states)) as ensemble:
        await trio.sleep(1000)  # A new ensemble is younger than the old data.
        operator = Operator(ensemble, states)
        if order == "late":
            await operator.start_without(which)
            await operator.start_the_rest(which)
        elif order == "loading":
            await operator.start_while_loading(*which)
        else:
            await ensemble.start()
        await operator.resolve()
        await operator.check()
        return operator.commands


def play(states, order="together", which=(), seed=0):
    """Run one case, and return the commands that the operator had to run."""
    disk_states(len(states))
    try:
        return run(seed, _scenario, states, order, which)
    except BaseException as error:
        error.add_note(f"reproduce with: play({states!r}, {order!r}, {which!r}, {seed})")
        raise


def cases_of(combination, thorough=False):
    """Yield the start orders that differ for three disks. Ids only break ties, so they are shuffled.

    A server that is loading differs from one that is down only if the others could found a new ensemble.
    """
    states = list(combination)
    random.Random(str(combination)).shuffle(states)
    yield tuple(states), "together", ()
    for late in sorted({states.index(state) + 1 for state in states}):
        yield tuple(states), "late", (late,)
        if thorough or set(states[: late - 1] + states[late:]) <= {"empty", "logs and snapshots removed"}:
            yield tuple(states), "loading", (late,)


def describe(value):
    return "+".join(value) if isinstance(value, tuple) else None


THREE_DISKS = list(combinations_with_replacement(STATES, 3))


@pytest.mark.long
@pytest.mark.parametrize(
    ("combination", "thorough"),
    [*sample(product(THREE_DISKS[::7], [False]), long=26), *sample(product(THREE_DISKS, [True]), long=0)],
    ids=describe,
)
def test_every_combination_of_three_disks(combination, thorough, impatient):
    for case in cases_of(combination, thorough):
        play(*case)


def further_combinations(others):
    """Yield each of ``MORE_STATES`` beside any two of itself and ``others``."""
    covered_elsewhere = (
        (
            WITHOUT_ORIGIN,
            "behind",
            "behind",
        ),  # It records no commits, so it follows and quarantines: test_rollbacks.py.
        UNRECORDED_COMMITS,  # It has its own test below.
    )
    for first in MORE_STATES:
        for rest in combinations_with_replacement((first, *others), 2):
            if (first, *rest) not in covered_elsewhere:
                yield first, *rest


@pytest.mark.sampled(5)
@pytest.mark.long
@pytest.mark.parametrize(
    ("combination", "thorough"),
    [
        *product(further_combinations(("current", "behind", "empty")), [False]),
        *sample(product(further_combinations(STATES), [True]), long=0),
    ],
    ids=describe,
)
def test_further_states_with_the_others(combination, thorough, impatient):
    for case in cases_of(combination, thorough):
        play(*case)


@pytest.mark.sampled(2)
@pytest.mark.long
@pytest.mark.parametrize("state", [WITHOUT_ORIGIN, "current", "behind", "restored", "imported"])
def test_data_without_a_cluster_id_is_kept_apart_from_other_data(state):
    for case in cases_of((WITHOUT_ORIGIN, state, "another ensemble")):
        play(*case)


@pytest.mark.parametrize("late", [1, 2, 3])
def test_zookeeper_directory_beside_a_restored_majority_keeps_its_writes(late):
    """They stay in its tree, or in its quarantine if the majority is established first."""

    async def scenario():
        async with unchecked_ensemble() as ensemble:
            await trio.sleep(1000)
            operator = Operator(ensemble, UNRECORDED_COMMITS)
            await operator.start_without((late,))
            await operator.start_the_rest((late,))
            await operator.resolve()
            if late == 1:
                assert len({peer.database.tree.digest for peer in ensemble.peers.values()}) == 1
                saved = b"".join(ensemble.peers[1].disk.quarantine.files.values())
                assert all(path.encode() in saved for path in WRITES[1:])
            else:
                await operator.check()

    disk_states(3)
    run(0, scenario)


@pytest.mark.slow
def test_resync_repairs_a_member_that_joined_with_foreign_data():
    async def scenario():
        async with unchecked_ensemble() as ensemble:
            operator = Operator(ensemble, ("another ensemble", WITHOUT_ORIGIN, WITHOUT_ORIGIN))
            await ensemble.start()
            await operator.resolve()
            await ensemble.stop(1)
            ensemble.peers[1].disk = MemoryDisk(await resynced(files_of(ensemble.peers[1])))
            await ensemble.start(1)
            await operator.resolve()
            await operator.check()

    disk_states(3)
    run(0, scenario)


def draw_five_disks(count):
    """Yield the states of five disks, and the servers that start late."""
    rng = random.Random(5)
    for _ in range(count):
        yield tuple(rng.choices(rng.sample(STATES, 3), k=5)), tuple(rng.sample(range(1, 6), rng.randrange(3)))


FIVE_DISKS = list(draw_five_disks(400))


@pytest.mark.sampled(5)
@pytest.mark.long
@pytest.mark.parametrize(
    ("seed", "thorough"), [*product(range(15), [False]), *sample(product(range(len(FIVE_DISKS)), [True]), long=0)]
)
def test_sample_of_five_disks(seed, impatient):
    states, late = FIVE_DISKS[seed]
    play(states, "late" if late else "together", late, seed)


REGRESSIONS = {
    "second refusal": (("log directory lost", "another ensemble", "empty"), "late", (2,)),
    "snapshot ahead of origin": (("behind", "log directory lost", "behind"), "late", (1,)),
    "torn follower": (("another ensemble", "newest snapshot lost", "torn snapshot"), "late", (2,)),
    "quorum without the refuser": (
        ("imported", "newest log lost", "newest log lost", "another ensemble", "newest log lost"),
        "late",
        (1,),
    ),
}
"""Cases that once failed, with the servers' real timers. Most depend on one safeguard (``tests/bugs``)."""


@pytest.mark.long
@pytest.mark.parametrize("name", REGRESSIONS)
def test_regression(name):
    for seed in range(4):
        play(*REGRESSIONS[name], seed)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("states", "order", "commands"),
    [
        (("behind", "log directory lost", "current"), "late", []),
        (("behind", "logs and snapshots removed", "current"), "late", []),
        (("behind", "newest log lost", "current"), "late", []),
        (("behind", "only epoch files", "current"), "late", []),
        (("behind", "torn snapshot", "current"), "late", []),
        (("empty", "logs and snapshots removed", "current"), "late", []),
        (("empty", "empty", "standalone"), "loading", []),
        (("empty", "empty", "imported"), "late", ["trioquorum serve --resync"]),
        (("empty", "empty", "ZooKeeper's directory"), "late", ["trioquorum serve --resync"]),
        (3 * ("restored",), "together", []),
        (3 * ("truncated",), "together", []),
        (3 * ("older files copied in",), "together", []),
        (3 * ("logs and snapshots removed",), "together", 3 * ["remove its version-2 directories"]),
        (3 * ("newest log lost",), "together", ["trioquorum recover DATA_DIR"]),
        (3 * ("log directory lost",), "together", ["trioquorum recover DATA_DIR"]),
        (3 * ("torn snapshot",), "together", ["trioquorum recover DATA_DIR"]),
    ],
    ids=str,
)
def test_commands_are_needed_only_where_the_runbook_says(states, order, commands):
    assert [command for command, _ in play(states, order, (3,))] == commands


@pytest.mark.slow
def test_no_notification_has_an_empty_configuration_for_zookeeper_to_parse(monkeypatch):
    """With ``standaloneEnabled=false``, such a notification ends the thread in which ZooKeeper receives all votes."""
    sent = []
    monkeypatch.setattr(mesh, "encode_notification", lambda note: sent.append(note) or encode_notification(note))
    play(("empty", "empty", "standalone"), "loading", (3,))
    assert {note.version for note in sent if not note.config} == {1}


@pytest.mark.slow
def test_resynced_member_with_a_much_higher_accepted_epoch_joins():
    """A restore leaves the clock epoch in acceptedEpoch. Handovers that add one epoch each would never reach it."""
    assert play(("current", "restored", "current"), "late", (2,)) == [("trioquorum serve --resync", [2])]
