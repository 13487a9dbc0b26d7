"""The choice of DIFF, TRUNC or SNAP, as scripts and as a property; the size limit for a DIFF from disk."""

from pathlib import Path

import pytest
from hypothesis import given, strategies as st

from tests.protocol.scripts.runner import run_script, scripts
from tests.zab.kit import payload
from tests.zab.sync_stage import sync_stage
from trioquorum.zab.sync_plan import (
    DiskRecords,
    SnapshotReason,
    SyncThrottle,
    SyncView,
    log_size_usable,
    plan_sync,
    should_read_log,
)


@pytest.mark.parametrize("path", scripts("sync"), ids=lambda path: path.stem)
def test_script(path: Path, request: pytest.FixtureRequest) -> None:
    run_script(path, sync_stage(), rewrite=request.config.getoption("--rewrite", default=False))


@pytest.mark.parametrize(
    ("log", "snapshot", "factor", "usable"),
    [(33, 100, 0.33, True), (34, 100, 0.33, False), (10**9, 0, 0.33, True), (10**9, 100, 0.0, True), (0, 9, -1, False)],
)
def test_log_is_used_when_small_relative_to_snapshot(log: int, snapshot: int, factor: float, usable: bool) -> None:
    assert log_size_usable(log, snapshot, factor) is usable


@pytest.mark.parametrize("snapshot", [0, 100])
def test_negative_size_factor_disables_the_log_even_without_a_snapshot(snapshot):
    assert not log_size_usable(1, snapshot, -1)


@pytest.mark.parametrize(("force_snapshot", "expected"), [(False, [1, 2]), (True, [])])
def test_log_is_read_only_if_it_may_avoid_a_snapshot(force_snapshot, expected):
    view = SyncView(last_processed=4, committed=[(3, payload(3)), (4, payload(4))], force_snapshot=force_snapshot)
    assert [peer for peer in range(-1, 6) if should_read_log(peer, view)] == expected


@pytest.mark.parametrize(
    ("disk", "reason"),
    [
        (None, SnapshotReason.GAP),
        (DiskRecords([]), SnapshotReason.LOG_UNAVAILABLE),
        (SnapshotReason.LOG_TOO_LARGE, SnapshotReason.LOG_TOO_LARGE),
    ],
)
def test_unusable_log_matters_only_if_memory_does_not_suffice(disk, reason):
    view = SyncView(last_processed=4, committed=[(3, payload(3)), (4, payload(4))])
    assert [plan_sync(peer, view, disk).reason for peer in (2, 3, 4, 5)] == [reason, None, None, None]


@pytest.mark.slow
@given(st.data())
def test_sync_plan_reproduces_leader_history(data: st.DataObject) -> None:
    """For any shared prefix and divergent tail of a learner, the plan results in exactly the leader's transactions."""
    sizes = data.draw(st.lists(st.integers(0, 5), min_size=1, max_size=5))
    history = [(epoch << 32) + counter for epoch, size in enumerate(sizes, 1) for counter in range(1, size + 1)]
    kept = data.draw(st.integers(0, len(history)))  # in the committed log
    on_disk = data.draw(st.integers(0, len(history)))
    committed = [(zxid, payload(zxid)) for zxid in history[len(history) - kept :]]
    disk = DiskRecords([(zxid, payload(zxid)) for zxid in history[len(history) - on_disk :]])
    epoch = len(sizes) + 1
    last_processed = data.draw(st.sampled_from([epoch << 32, history[-1] if history else 0]))

    mine = history[: data.draw(st.integers(0, len(history)))]
    peer = mine[-1] if mine else 0
    if data.draw(st.booleans()):
        # It saw an epoch begin, so it holds all that came before; nothing of its own can be in its log.
        begun = data.draw(st.integers(1, epoch))
        mine, peer = [zxid for zxid in history if zxid >> 32 < begun], begun << 32
    elif peer and peer + 1 not in history:
        # A tail that was never committed: it goes on in an epoch that the learner's log had reached.
        mine = mine + [peer + step for step in range(1, data.draw(st.integers(0, 3)) + 1)]
        peer = mine[-1]

    view = SyncView(last_processed=last_processed, committed=committed)
    plan = plan_sync(peer, view, disk if should_read_log(peer, view) else None)
    assert (plan.mode == "SNAP") == (plan.reason is not None)
    if plan.mode == "SNAP":
        assert plan.zxid == plan.current == last_processed
        assert not plan.proposals
        return
    result = [zxid for zxid in mine if plan.mode == "DIFF" or zxid <= plan.zxid]
    result += [zxid for zxid, _ in plan.proposals]
    assert result == history
    assert plan.current >= (history[-1] if history else 0)


# How many learners are brought up to date together.


def test_sync_throttle_limits_only_non_essential_syncs() -> None:
    throttle = SyncThrottle(2)
    assert [throttle.begin(essential=False) for _ in range(3)] == [True, True, False]
    assert throttle.begin(essential=True)
    throttle.end()
    assert not throttle.begin(essential=False)
    throttle.end()
    assert throttle.begin(essential=False)
