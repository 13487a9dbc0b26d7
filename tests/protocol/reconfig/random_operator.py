"""An operator who carries out the manual's procedures in a random order, while former servers come and go.

``python -m tests.protocol.reconfig.random_operator FIRST COUNT`` runs that range of seeds, and prints the failures.
"""

import random
import sys
from collections import Counter
from unittest.mock import patch

import trio
from msgspec import structs

from tests.protocol.reconfig.fleet import WALL_OFFSET_MS, open_fleet
from tests.protocol.recovery.disks import files_of, recovered, restored, resynced
from trioquorum.config import quorum_config
from trioquorum.errors import Code, RequestFailed, first_cause
from trioquorum.server.storage.epochs import MEMBERSHIP_FILE, NEXT_MEMBERSHIP_FILE
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.testing.peer import WALL_CLOCK_START_MS
from trioquorum.testing.seeded import run
from trioquorum.tools.backup import restoring

MEMBERS_MAX = 5
RESTORE_S = 60.0
"""A restore takes time. Otherwise the epochs of two restores in a row would be ahead of the clock."""
VISIT_S = 15.0
"""The time after which the operator notices and stops a former server that has a member's id."""


class RandomOperator:
    """Each procedure returns False, before it changes anything, if it does not apply. ``steps`` names what was done."""

    def __init__(self, fleet, rng, steps):
        self.fleet = fleet
        self.rng = rng
        self.steps = steps
        self._earlier_files = []  # the entries and the version of the membership before each procedure

    async def run(self):
        fleet, rng = self.fleet, self.rng
        fleet.reconfig_enabled = rng.random() < 0.85
        fleet.members = {sid: fleet.add_machine(sid) for sid in range(1, rng.choice((1, 3, 3, 3, 5)) + 1)}
        fleet.distribute()
        await fleet.start()
        await fleet.check()
        for _ in range(rng.randint(3, 6)):
            self._earlier_files.append((list(fleet.members.values()), fleet.reconfigured_at))
            await self._carry_out_one()
            await fleet.check()
            for event in rng.sample(EVENTS, rng.randint(1, 2)):
                self.steps.append(event.__name__)
                await event(self)
                await fleet.check()
        await fleet.check_minorities()
        await fleet.check()

    async def _carry_out_one(self):
        while True:
            (procedure,) = self.rng.choices(list(PROCEDURES), list(PROCEDURES.values()))
            self.steps.append(procedure.__name__)
            if await procedure(self) is not False:
                return
            self.steps.pop()

    def _note(self, detail):
        self.steps[-1] += f" [{detail}]"

    def _add_servers(self, count, role="participant"):
        """Return new servers. A stopped former server may have one of their ids."""
        taken = {*self.fleet.members, *(it.config.my_id for it in self.fleet.former if it.running)}
        unused = [sid for sid in range(1, 20) if sid not in taken][:4]
        return {sid: self.fleet.add_machine(sid, role) for sid in self.rng.sample(unused, count)}

    async def _lose(self, *ids):
        await self.fleet.stop(*ids, crash=True)
        self.fleet.retire(*ids)

    async def _start_in_any_order(self, *ids):
        ids = ids or list(self.fleet.members)
        for sid in self.rng.sample(ids, len(ids)):
            await self.fleet.start(sid)
            await trio.sleep(self.rng.choice((0, 0, 1, 5)))

    # resize.md, by the file

    async def grow(self):
        fleet, old = self.fleet, list(self.fleet.members)
        if fleet.reconfigured_at or len(old) + 2 > MEMBERS_MAX:
            return False
        is_alone = len(fleet.voters) == 1
        new = self._add_servers(2, "participant" if is_alone else self.rng.choice(("participant", "observer")))
        if is_alone:
            await fleet.stop()
        fleet.members |= new
        fleet.distribute()
        if is_alone:
            await fleet.start(*old)
        await fleet.start(*new)
        await fleet.wait_serving()
        return None if is_alone else await fleet.restart(*old)

    async def shrink(self):
        fleet = self.fleet
        if fleet.reconfigured_at or len(fleet.voters) < 5:
            return False
        removed = fleet.retire(*self.rng.sample(fleet.voters, 2))
        fleet.distribute()
        await fleet.restart()
        return await fleet.switch_off(removed)

    # resize.md, by `trioquorum members`

    async def _enable_reconfiguration(self):
        if not self.fleet.reconfig_enabled:
            self.fleet.reconfig_enabled = True
            self.fleet.distribute()
            await self.fleet.restart()

    async def add_members(self):
        """Start the joiners with one of the files that the manual or ZooKeeper's guide suggests, and add them."""
        fleet, rng = self.fleet, self.rng
        if len(fleet.members) >= MEMBERS_MAX:
            return False
        await self._enable_reconfiguration()
        old, leader = list(fleet.members.values()), fleet.members[fleet.find_leader()]
        count = rng.randint(1, min(2, MEMBERS_MAX - len(old)))
        new = self._add_servers(count, rng.choice(("participant", "participant", "participant", "observer")))
        observers = {sid: structs.replace(spec, role="observer") for sid, spec in new.items()}
        files = {
            "members and itself": lambda sid: [*old, new[sid]],
            "members and itself as an observer": lambda sid: [*old, observers[sid]],
            "members and all joiners as observers": lambda _: [*old, *observers.values()],
            "leader and itself": lambda sid: [leader, new[sid]],
            "leader and itself as an observer": lambda sid: [leader, observers[sid]],
        }
        listing = rng.choice(list(files))
        self._note(listing)
        fleet.members |= new
        for sid in new:
            fleet.distribute(sid, listed=files[listing](sid))
        await fleet.start(*new)
        await fleet.reconfigure(server_lines(new.values()))
        return fleet.distribute()

    async def remove_member(self):
        fleet, sid = self.fleet, self.rng.choice(list(self.fleet.members))
        if set(fleet.voters) <= {sid}:
            return False
        await self._enable_reconfiguration()
        await fleet.reconfigure(leaving=[sid])
        removed = fleet.retire(sid)
        fleet.distribute()
        return await fleet.switch_off(removed) if self.rng.random() < 0.7 else None

    async def swap_dead_member(self):
        fleet, sid = self.fleet, self.rng.choice(self.fleet.voters)
        if len(fleet.voters) < 3:
            return False
        await self._enable_reconfiguration()
        new, old = self._add_servers(1), list(fleet.members.values())
        await self._lose(sid)
        fleet.members |= new
        role = self.rng.choice(("participant", "observer"))
        self._note(role)
        fleet.distribute(*new, listed=[*old, *(structs.replace(spec, role=role) for spec in new.values())])
        await fleet.start(*new)
        await fleet.reconfigure(server_lines(new.values()), [sid])
        return fleet.distribute()

    async def change_role(self):
        fleet, spec = self.fleet, self.rng.choice(list(self.fleet.members.values()))
        if fleet.voters == [spec.id]:
            return False
        await self._enable_reconfiguration()
        fleet.members[spec.id] = fleet.with_role(spec.id, "participant" if spec.role == "observer" else "observer")
        try:
            await fleet.reconfigure(server_lines([fleet.members[spec.id]]))
        except RequestFailed as failure:
            # The new list needs the observer's acknowledgement. As in ZooKeeper, it gives one once it is removed.
            if failure.code is not Code.NEWCONFIGNOQUORUM or spec.role != "observer":
                raise
            self._note("refused, so removed first")
            await fleet.reconfigure(leaving=[spec.id])
            await fleet.reconfigure(server_lines([fleet.members[spec.id]]))
        return fleet.distribute()

    async def delete_membership(self):
        """Make the file apply again, possibly with other addresses for all servers."""
        fleet = self.fleet
        if not fleet.reconfigured_at:
            return False
        await fleet.switch_off(fleet.former)
        await fleet.stop()
        fleet.give_up_reconfigurations()
        moves = self.rng.random() < 0.5
        self._note("new addresses" if moves else "same addresses")
        for sid, spec in fleet.members.items():
            disk = fleet.machine(sid).disk
            for name in (MEMBERSHIP_FILE, NEXT_MEMBERSHIP_FILE):
                disk.files.pop(name, None)
            if moves:
                fleet.members[sid] = fleet.add_machine(sid, spec.role)
                fleet.machine(sid).disk = disk
        fleet.distribute()
        return await self._start_in_any_order()

    # resize.md, Replace a dead server

    async def replace_dead_servers(self):
        fleet = self.fleet
        if len(fleet.voters) < 3:
            return False
        dead = self.rng.sample(fleet.voters, self.rng.choice((1, 1, 2)))
        await fleet.switch_off(fleet.former)
        await fleet.stop(*dead, crash=True)
        for sid in dead:
            fleet.machine(sid).disk = MemoryDisk()
        return await fleet.start(*dead)

    async def change_address(self):
        fleet, sid = self.fleet, self.rng.choice(self.fleet.voters)
        if fleet.reconfigured_at or len(fleet.voters) < 3:
            return False
        await self._lose(sid)
        others = list(fleet.members)
        fleet.members[sid] = fleet.add_machine(sid)
        fleet.distribute()
        await fleet.start(sid)
        await fleet.wait_serving()
        return await fleet.restart(*others)

    # backup.md and the runbook

    async def _fill_disks(self, files):
        """Restore a backup of ``files`` on all members, and give them identical configuration files."""
        fleet = self.fleet
        await trio.sleep(RESTORE_S)
        files = await restored(files)
        for sid in fleet.members:
            fleet.machine(sid).disk = MemoryDisk(files)
        fleet.distribute()

    async def _restore_on_members(self, files):
        self.fleet.give_up_reconfigurations()
        await self._fill_disks(files)
        if self.rng.random() < 0.5:
            self._note("a former server is up first")
            await self._switch_on_former_server()
        await self._start_in_any_order()
        await trio.sleep(VISIT_S)
        await self._stop_id_thieves()

    async def restore(self):
        """Restore a backup on the same machines, or on some of them and new ones."""
        fleet = self.fleet
        await fleet.stop()
        files = files_of(fleet.machine(fleet.voters[0]))
        if self.rng.random() < 0.5:
            self._note("other machines")
            fleet.retire(*self.rng.sample(list(fleet.members), self.rng.randint(1, len(fleet.members))))
            fleet.members |= self._add_servers(max(min(3 - len(fleet.voters), MEMBERS_MAX - len(fleet.members)), 0))
            fleet.members |= {} if fleet.voters else self._add_servers(1)
        await self._restore_on_members(files)

    def _respell_file(self, sid):
        """Give ``sid`` a file with the members, in which one client address lacks its host, like ``;2181``."""
        entries = dict(self.fleet.members)
        other = entries[self.rng.choice(sorted(entries.keys() - {sid}))]
        entries[other.id] = structs.replace(other, client=structs.replace(other.client, host="0.0.0.0"))
        self._note(f"{sid} has another spelling")
        self.fleet.distribute(sid, listed=entries.values())

    def _find_outdated_files(self):
        """Return the entries and the version of each earlier membership that differs from the current one."""
        members = set(self.fleet.members.values())
        return [(entries, version) for entries, version in self._earlier_files if set(entries) != members]

    def _outdate_files(self):
        """Give an earlier file to some of its servers, but at most to a minority of the voters. Return their ids."""
        fleet, rng = self.fleet, self.rng
        if not (files := self._find_outdated_files()):
            return []
        entries, version = rng.choice(files)
        version = rng.choice((0, version))
        remaining = [spec.id for spec in entries if spec in fleet.members.values()]
        ids = rng.sample(remaining, min(len(remaining), (len(fleet.voters) - 1) // 2))
        # A quorum of the outdated list serves until it sees the current one. Only a voter of both shows it in time.
        listed = quorum_config(entries)
        is_shown_in_time = len(remaining) == len(entries) and listed.voters - set(ids)
        while listed.contains_quorum(set(ids)) and not is_shown_in_time:
            ids.pop()
        for sid in ids:
            self._note(f"{sid} lists {[spec.id for spec in entries]} with version {version:#x}")
            fleet.distribute(sid, listed=entries, version=version)
        return ids

    async def restore_with_differing_files(self):
        """Restore a backup on the same machines. Some keep their dynamic file, so the reconfiguration stays in force.

        Servers with an outdated file start last, because they could otherwise serve before they see another list.
        """
        fleet, rng = self.fleet, self.rng
        if not fleet.reconfigured_at or len(fleet.voters) < 2:
            return False
        await fleet.stop()
        await self._fill_disks(files_of(fleet.machine(fleet.voters[0])))
        outdated = self._outdate_files()
        current = [sid for sid in fleet.members if sid not in outdated]
        voters = [sid for sid in fleet.voters if sid in current]
        dynamic = rng.sample(voters, rng.randint(1, len(voters)))
        self._note(f"{dynamic} of {list(fleet.members)} have a dynamic file")
        fleet.distribute(*dynamic, version=fleet.reconfigured_at)
        for sid in current:
            if sid not in dynamic and rng.random() < 0.3:
                self._respell_file(sid)
        await self._start_in_any_order(*current)
        await fleet.wait_serving()
        if outdated:
            await self._start_in_any_order(*outdated)
        await trio.sleep(VISIT_S)
        await fleet.check()
        for sid in fleet.members.keys() - dynamic:
            fleet.distribute(sid)
        return None

    async def recover_lost_majority(self):
        fleet, survivor = self.fleet, self.rng.choice(self.fleet.voters)
        if len(fleet.voters) < 2:
            return False
        await self._lose(*(fleet.members.keys() - {survivor}))
        await fleet.stop()
        files = await recovered(files_of(fleet.machine(survivor)))
        fleet.members |= self._add_servers(self.rng.choice((0, 2, 2, 2)))
        return await self._restore_on_members(files)

    async def recover_one_and_resync(self):
        """Restore a volume snapshot. The resynced servers keep their membership, so the recovered one adopts it."""
        fleet, chosen = self.fleet, self.rng.choice(self.fleet.voters)
        if len(fleet.voters) < 2:
            return False
        await fleet.switch_off(fleet.former)
        await fleet.stop()
        for sid in fleet.members:
            machine = fleet.machine(sid)
            machine.disk = MemoryDisk(await (recovered if sid == chosen else resynced)(files_of(machine)))
        if fleet.reconfigured_at and self.rng.random() < 0.5:
            self._respell_file(chosen)
        await fleet.start(chosen)
        return await self._start_in_any_order(*(fleet.members.keys() - {chosen}))

    # Between two procedures

    async def restart_all(self):
        await self.fleet.stop(crash=self.rng.random() < 0.5)
        await self._start_in_any_order()

    async def former_server_returns(self):
        if await self._switch_on_former_server():
            await trio.sleep(VISIT_S)
            await self._stop_id_thieves()

    async def _switch_on_former_server(self):
        if stopped := [
            machine for machine in self.fleet.former if not (machine.running or self._poses_as_member(machine))
        ]:
            machine = self.rng.choice(stopped)
            self._note(f"machine {machine.id}, server {machine.config.my_id}")
            await self.fleet.ensemble.start(machine.id)
        return bool(stopped)

    def _poses_as_member(self, machine):
        """A server with a member's id and the members' list cannot be told from that member. resize.md forbids it.

        It may have that list on its disk, or learn it from another former server.
        """
        sources = [machine, *(it for it in self.fleet.former if it.running)]
        has_list = any(it.configs[0].members == self.fleet.listed.members for it in sources)
        return machine.config.my_id in self.fleet.members and has_list

    async def _stop_id_thieves(self):
        """Follow the runbook's advice for ``id_claimed_twice``. Other former servers stay up."""
        thieves = [it for it in self.fleet.former if it.running and it.config.my_id in self.fleet.members]
        self.fleet.former = [it for it in self.fleet.former if it not in thieves]
        await self.fleet.switch_off(thieves)
        await trio.sleep(VISIT_S if thieves else 0)


PROCEDURES = {
    RandomOperator.grow: 3,
    RandomOperator.shrink: 3,
    RandomOperator.add_members: 3,
    RandomOperator.remove_member: 2,
    RandomOperator.swap_dead_member: 1,
    RandomOperator.change_role: 1,
    RandomOperator.delete_membership: 5,
    RandomOperator.replace_dead_servers: 1,
    RandomOperator.change_address: 1,
    RandomOperator.restore: 1,
    RandomOperator.restore_with_differing_files: 4,
    RandomOperator.recover_lost_majority: 2,
    RandomOperator.recover_one_and_resync: 1,
}
"""The weight of each procedure. Those that rarely apply weigh more."""
EVENTS = (RandomOperator.restart_all, RandomOperator.former_server_returns)


def server_lines(specs):
    return [f"server.{spec.id}={spec.quorum}|{spec.election}:{spec.role};{spec.client}" for spec in specs]


def run_seed(seed, steps):
    """Run the operator of ``seed``, who appends to ``steps``. The commands read a virtual clock, like the servers."""

    async def main():
        async with open_fleet() as fleet:
            await RandomOperator(fleet, random.Random(seed), steps).run()

    def read_clock_ms():
        return WALL_CLOCK_START_MS + WALL_OFFSET_MS + int(trio.current_time() * 1000)

    with patch.object(restoring, "wall_clock_ms", read_clock_ms):
        try:
            run(seed, main)
        except Exception as error:
            error.add_note(f"seed {seed}: {', '.join(steps)}")
            raise


def run_seeds(first, count):
    """Print each failing seed and how often each step ran, and return the number of failures."""
    failures, counts = 0, Counter()
    for seed in range(first, first + count):
        steps = []
        try:
            run_seed(seed, steps)
        except Exception as error:  # noqa: BLE001  (reported below; the other seeds still run)
            failures += 1
            print(f"seed {seed}: {', '.join(steps)}\n    {first_cause(error)!r:.400}", flush=True)
        counts.update(step.partition(" ")[0] for step in steps)
    print(f"{failures} of {count} seeds failed; {dict(counts)}")
    return failures


if __name__ == "__main__":
    sys.exit(bool(run_seeds(*map(int, sys.argv[1:]))))
