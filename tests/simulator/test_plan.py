"""The plan that a seed generates, and the shrinking of a failing plan."""

import re
from collections import Counter
from random import Random

import msgspec
import pytest
from trio.testing import MockClock

from trioquorum.config import Settings
from trioquorum.errors import ConfigError
from trioquorum.limits import Limits, Throttles
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.server.storage.provenance import INITIALIZE_MARKER
from trioquorum.server.storage.snapshot_files import LOG
from trioquorum.simulator import plan as options
from trioquorum.simulator.campaign import Choice, shrink
from trioquorum.simulator.plan import DISK, KINDS, Plan, draw, parse_fault_kinds
from trioquorum.testing.sim_disk import DiskFaults, SimDisk, folders

WORKLOADS = ("a", "b", "c")


def test_plan_is_determined_by_seed() -> None:
    assert draw(7, WORKLOADS) == draw(7, WORKLOADS)
    assert draw(7, WORKLOADS) != draw(8, WORKLOADS)


def test_overrides_leave_rest_of_plan_unchanged() -> None:
    drawn, fixed = draw(7, WORKLOADS), draw(7, WORKLOADS, peers=5)
    assert fixed.peers == 5
    assert fixed.faults == drawn.faults
    assert fixed.settings == drawn.settings
    only_disks = draw(7, WORKLOADS, kinds=DISK)
    assert only_disks.faults == tuple(fault for fault in drawn.faults if fault.kind in DISK)


def test_seeds_cover_all_plan_options() -> None:
    plans = [draw(seed, WORKLOADS) for seed in range(300)]
    assert {fault.kind for plan in plans for fault in plan.faults} == set(KINDS)
    assert {plan.peers for plan in plans} == {1, 2, 3, 4, 5, 7, 9}
    assert {plan.observers for plan in plans} == {0, 1, 2}
    assert any(plan.groups for plan in plans)
    assert {len(plan.masters) for plan in plans} >= {0, 1, 3}
    assert all(plan.observers for plan in plans if plan.masters)
    assert {plan.peers for plan in plans if "oracle_path" in plan.settings} == {2}
    for plan in plans:
        assert not plan.settings.get("read_only_enabled") or "partition" in {fault.kind for fault in plan.faults}
    assert {plan.settings.get("read_only_enabled", False) for plan in plans} == {False, True}
    drawn = {name for plan in plans for name in (*plan.settings, *plan.limits)}
    assert drawn >= {"leader_serves", "force_snapshot_sync", "snapshot_syncs_max", "epoch_txns_max"}
    assert sum("epoch_txns_max" in plan.limits for plan in plans) < len(plans) / 5
    assert any(not plan.faults for plan in plans)
    assert {plan.workloads for plan in plans} >= {("a",), ("a", "b", "c")}
    assert 0 < sum(plan.reconfigures for plan in plans) < len(plans) / 8


def test_operators_faults_run_with_reconfiguration_disabled_and_with_it_unused() -> None:
    plans = [plan for seed in range(300) if (plan := draw(seed, WORKLOADS)).edits_server_lists]
    assert {plan.settings.get("reconfig_enabled", False) for plan in plans} == {False, True}


def test_plans_keep_connections_on_all_peers_on_some_or_on_none():
    plans = [draw(seed, WORKLOADS, peers=3) for seed in range(300)]
    assert all("keep_connections" in plan.settings for plan in plans)
    keeping_peers = Counter(sum(map(plan.keeps_connections, (1, 2, 3))) for plan in plans)
    assert keeping_peers.keys() == {0, 1, 2, 3}
    assert keeping_peers[3] > 200


def test_one_plan_in_ten_is_standalone_and_loses_connections():
    for first in range(0, 300, 10):
        plans = [plan for seed in range(first, first + 10) if (plan := draw(seed, WORKLOADS)).alone]
        assert plans
        for plan in plans:
            assert (plan.peers, plan.observers, plan.java, plan.reconfigures) == (1, 0, (), False)
            assert {fault.kind for fault in plan.faults} >= {"abandon", "interrupt", "break_links", "torn_link"}


def is_ordinary(plan):
    """Return whether a plan has three equal voters and no other member, kept connections, and the default timeouts."""
    if plan.peers != 3 or plan.observers or plan.groups or plan.java or plan.reconfigures:
        return False
    settings, defaults = msgspec.convert(plan.settings, Settings), Settings()
    # The mixed workload shortens the interval between sweeps of containers, which is not a timeout.
    timeouts = [name for name in plan.settings if re.search("_ms|_ticks", name) and "container" not in name]
    has_defaults = all(getattr(settings, name) == getattr(defaults, name) for name in timeouts)
    return has_defaults and all(map(plan.keeps_connections, (1, 2, 3)))


@pytest.mark.slow
def test_two_plans_in_ten_run_an_ordinary_ensemble():
    plans = [draw(seed, WORKLOADS) for seed in range(600)]
    assert all(sum(map(is_ordinary, plans[first : first + 10])) >= 2 for first in range(590))
    ordinary = list(filter(is_ordinary, plans))
    assert {plan.takes_backups for plan in ordinary} == {False, True}
    assert {fault.kind for plan in ordinary for fault in plan.faults} == set(KINDS)


def test_plan_saved_by_an_earlier_version_takes_no_backups():
    saved = msgspec.to_builtins(next(plan for seed in range(100) if (plan := draw(seed, WORKLOADS)).takes_backups))
    del saved["takes_backups"]
    assert not msgspec.convert(saved, Plan).takes_backups


def test_some_plans_recover_lost_data_from_a_distant_voter_but_no_earlier_saved_plan():
    plans = [plan for seed in range(100) if (plan := draw(seed, WORKLOADS)).far_delays_s]
    assert {plan.peers for plan in plans} >= {3, 5}
    assert min(plan.peers for plan in plans) == 3
    assert not any(draw(plan.seed, WORKLOADS, kinds=DISK).far_delays_s for plan in plans)
    saved = msgspec.to_builtins(plans[0])
    del saved["far_delays_s"]
    assert not msgspec.convert(saved, Plan).far_delays_s


def test_plan_json_round_trip() -> None:
    plan = draw(7, WORKLOADS)
    assert msgspec.json.decode(msgspec.json.encode(plan), type=Plan) == plan


@pytest.mark.parametrize(
    ("text", "kinds"),
    [("all", KINDS), ("none", ()), ("disk", ("void_promise", *DISK, "hung_disk")), ("crash, cut", ("cut", "crash"))],
)
def test_parse_fault_kinds(text: str, kinds: tuple[str, ...]) -> None:
    assert parse_fault_kinds(text) == kinds


def test_unknown_fault_error_lists_choices() -> None:
    with pytest.raises(ConfigError, match="'meteor'; choose from all, none, network"):
        parse_fault_kinds("disk,meteor")


def busy(faults: int) -> Plan:
    return next(plan for seed in range(1000) if len((plan := draw(seed, WORKLOADS)).faults) >= faults)


def test_shrink_finds_minimal_faults_and_workloads() -> None:
    plan = msgspec.structs.replace(busy(12), workloads=WORKLOADS)
    needed = {plan.faults[2], plan.faults[9]}

    def fails(part: Plan) -> bool:
        return needed <= set(part.faults) and "b" in part.workloads

    found = shrink(plan, fails)
    assert found.faults == (2, 9)
    assert found.workloads == ("b",)
    assert fails(plan.restricted_to(found.faults, found.workloads))


def test_shrink_respects_run_limit() -> None:
    runs = 0

    def fails(part: Plan) -> bool:
        nonlocal runs
        runs += 1
        return False

    assert shrink(busy(12), fails, runs_max=5).runs == runs == 5


def test_unconditional_failure_shrinks_to_empty_plan() -> None:
    found = shrink(busy(5), lambda part: True)
    assert found.faults == ()
    assert found.workloads == ()


# What seeds configure, and the folders and files that simulated servers have by it.


@pytest.mark.completeness
def test_every_option_exists_and_is_sampled() -> None:
    drawn = [options.draw_options(seed) for seed in range(200)]
    assert {name for each in drawn for name in each.limits} == set(options.LIMITS) <= set(Limits.__struct_fields__)
    assert {name for each in drawn for name in each.throttles} == set(options.THROTTLES)
    assert set(options.THROTTLES) <= set(Throttles.__struct_fields__)
    names = {name for each in drawn for name in each.settings}
    assert set(options.SETTINGS) < names <= set(Settings.__struct_fields__)
    assert {each.log_apart for each in drawn} == {False, True}


def test_plain_plan_has_no_random_options() -> None:
    plans = [Choice(plain=True).plan(seed) for seed in range(50)]
    assert all(not (plan.throttles or plan.log_apart or plan.settings.keys() & options.SETTINGS) for plan in plans)


async def test_log_and_data_directories_are_separate() -> None:
    disk = MemoryDisk({"log.1": b"1", "snapshot.0": b"", "acceptedEpoch": b"1", INITIALIZE_MARKER: b""})
    rest, log = folders(disk)
    assert await log.list() == [INITIALIZE_MARKER, "log.1"]
    assert await rest.list() == ["acceptedEpoch", "snapshot.0"]
    await log.remove("log.1")
    assert "log.1" not in disk.files


async def test_unflushed_write_is_lost_in_crash(autojump_clock: MockClock) -> None:
    disk = SimDisk(Random(1), DiskFaults(), Counter())
    await disk.create(f"{LOG}.1")
    disk.write(f"{LOG}.1", b"one", 0)
    disk.flush_written(f"{LOG}.1")
    disk.write(f"{LOG}.1", b"two", 3)
    assert disk.files[f"{LOG}.1"] == b"onetwo"
    assert disk.crash().files[f"{LOG}.1"] == b"one"


@pytest.mark.parametrize("step", [1 << 12, 1 << 15])
async def test_log_is_preallocated_in_steps(step: int, autojump_clock: MockClock) -> None:
    disk = SimDisk(Random(1), DiskFaults(), Counter())
    disk.preallocate_bytes = step
    file = await disk.create(f"{LOG}.1")
    await file.append(b"x" * 100)
    assert len(disk.files[f"{LOG}.1"]) == max(step, 2 * step if step < 100 + 4096 else step)
    await file.aclose()
    assert disk.files[f"{LOG}.1"] == b"x" * 100


def test_plans_of_many_seeds_round_trip_as_json() -> None:
    for seed in range(300):
        plan = Choice().plan(seed)
        assert msgspec.json.decode(msgspec.json.encode(plan), type=Plan) == plan
