"""Generated deploys of ``trioquorum.cluster`` in virtual time, checked by an outside witness.

The dimensions: the old and the new list × the restart order × whether removed instances get the new list or are only
stopped × emptied directories × a crash, partition or rollback × the step at which it happens. CI runs a seeded sample.
"""

import random
from dataclasses import dataclass
from itertools import product

import pytest
import trio

from tests.embedding.deployment import deploy
from tests.kit.samples import sample

OLD_HOSTS, NEW_HOSTS = "bdfhj", "acegi"
"""Interleaved, so that a new host changes the sort order."""

ORDERS = ("newcomers-first", "newcomers-last", "shuffled", "at-once")
EMPTIED = ("none", "one", "all")
FAULTS = ("none", "crash", "partition", "rollback")
PAIRS = [
    (old, kept, added) for old in range(1, 6) for kept in range(old + 1) for added in range(6 - kept) if kept + added
]


@dataclass(frozen=True)
class Case:
    """A deploy from ``old`` hosts to ``kept`` of them and ``added`` new ones. The new list is shuffled."""

    old: int
    kept: int
    added: int
    order: str
    emptied: str
    fault: str
    step: int
    retires: bool

    def __str__(self):
        leaving = "stopped" if self.retires else "restarted"
        lists = f"{self.old}-keep{self.kept}-add{self.added}"
        return f"{lists}-{self.order}-empty_{self.emptied}-{self.fault}{self.step}-{leaving}"

    @property
    def is_anchored(self):
        """Whether a member of the new list keeps its data. Otherwise only old members reveal the cluster."""
        return self.kept > {"none": 0, "one": 1, "all": self.kept}[self.emptied]


def all_cases():
    for (old, kept, added), order, emptied, fault in product(PAIRS, ORDERS, EMPTIED, FAULTS):
        steps = 1 if fault == "none" or order == "at-once" else old + added
        for step, retires in product(range(steps), (False, True) if kept < old else (False,)):
            case = Case(old, kept, added, order, emptied, fault, step, retires)
            # The manual's stated risk: no listed member has data, and no old member can announce the cluster in time.
            announced = fault == "none" and not retires and (kept or order in ("newcomers-last", "at-once"))
            if case.is_anchored or announced:
                yield case


def draw(count, seed):
    """Draw cases evenly over the faults and the emptied directories."""
    rng, groups = random.Random(seed), {}
    for case in all_cases():
        groups.setdefault((case.fault, case.emptied), []).append(case)
    return [rng.choice(group) for _ in range(count) for group in groups.values()][:count]


class Rollout:
    """Performs one case."""

    def __init__(self, case):
        self.case, self.rng = case, random.Random(str(case))
        self.old = OLD_HOSTS[: case.old]
        kept, added = self.rng.sample(self.old, case.kept), self.rng.sample(NEW_HOSTS, case.added)
        self.new = "".join(self.rng.sample(kept + added, case.kept + case.added))
        self.emptied = {"none": [], "one": (kept or self.old)[:1], "all": self.old}[case.emptied]
        hosts = [*added, *self.old] if case.order == "newcomers-first" else [*self.old, *added]
        if case.order == "shuffled":
            self.rng.shuffle(hosts)
        self.steps = [hosts] if case.order == "at-once" else [[host] for host in hosts]
        # A crash or partition may hide the members that have data, which only this option survives.
        empty = case.added + len(set(kept) & set(self.emptied))
        self.found_with_all = 2 * empty > len(self.new) and (case.fault in ("crash", "partition") or case.retires)

    async def run(self, service):
        case, done = self.case, []
        for step, hosts in enumerate(self.steps):
            await self.replace(service, hosts)
            done += hosts
            await trio.sleep(self.rng.choice((0, 0.01, 0.06, 0.1, 0.3, 1, 3)))
            if step == case.step and case.fault == "rollback":
                await self.roll_back(service, done)
                return self.old
            if step == case.step and case.fault != "none" and service.running:
                await self.inject(service, self.rng.choice(sorted(service.running)))
        return self.new

    async def replace(self, service, hosts):
        voters = {voter for host in service.running for voter in service.voters(host)} or set(self.old)
        with_data = {host for host, each in service.running.items() if each.instance.report().has_data}
        await service.stop(hosts)
        if lost := set(hosts) & set(self.emptied):
            for host in lost:
                service.empty(host)
            if 2 * len(voters - (with_data - lost)) > len(voters):
                service.witness.written.clear()  # A write is guaranteed only while one voter of its quorum keeps it.
        await service.start([host for host in hosts if host in self.new or not self.case.retires], self.new)

    async def roll_back(self, service, hosts):
        for host in reversed(hosts):
            if host in self.old:
                await service.stop(host)
                await service.start(host, self.old)
                await trio.sleep(self.rng.choice((0, 0.1, 1)))
        # Newcomers may have become voters, so they too get the old list before they go.
        newcomers = [host for host in hosts if host not in self.old]
        await service.stop(newcomers)
        await service.start(newcomers, self.old)

    async def inject(self, service, host):
        members, duration_s = service.running[host].members, self.rng.choice((0.1, 1.5, 7))
        if self.case.fault == "crash":
            await service.crash(host)
            await trio.sleep(duration_s)
            await service.start(host, members)
        else:
            service.isolate(host)
            await trio.sleep(duration_s)
            service.network.heal_all()


QUICK = draw(2, seed=1)
REGRESSIONS = (
    "3-keep2-add1-newcomers-first-empty_one-rollback2-stopped",  # Two elected voters wait for each other.
    "2-keep0-add1-at-once-empty_one-none0-restarted",  # An emptied, unlisted voter is needed for the quorum.
)
DRAWN = draw(1500, seed=2)
LONG = [*DRAWN[:5], *(each for each in all_cases() if str(each) in REGRESSIONS)]


@pytest.mark.sampled(3)
@pytest.mark.slow
@pytest.mark.parametrize("case", sample(dict.fromkeys([*QUICK, *LONG, *DRAWN]), quick=QUICK, long=LONG), ids=str)
async def test_deploy_keeps_one_leader_rising_tokens_and_all_writes(case, autojump_clock):
    rollout = Rollout(case)
    async with deploy(rollout.old, str(case), found_with_all=rollout.found_with_all) as service:
        members = await rollout.run(service)
        if await service.wait_converged(members, 20):
            await service.assert_no_write_lost()
            return
        reports = [process.instance.report() for process in service.running.values()]
        voters = {voter[0] for each in reports for it in (each.roster, each.pending) if it for voter in it.voters}
        newest = max((each.roster for each in reports if each.roster), key=lambda it: it.version, default=None)
        has_data = newest is not None and any(each.has_data for each in reports if each.address in newest.voters)
        assert not (voters <= service.running.keys() and has_data), f"no reason to wait:\n{service.describe()}"
        stuck = [
            host for host in service.running if not service.status(host).quorum or service.status(host).changing_to
        ]
        assert stuck, service.describe()
        for host in stuck:
            assert service.status(host).waiting_for, service.describe()
            assert service.running[host].warnings, service.describe()
