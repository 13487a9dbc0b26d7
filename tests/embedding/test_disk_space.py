"""The status of ``trioquorum.cluster`` while disk space or memory is short, in virtual time."""

import pytest
import trio

from tests.embedding.deployment import deploy
from trioquorum.errors import DiskFull
from trioquorum.server.metrics.refusals import ActiveRefusals
from trioquorum.server.process.memory import MemoryUsage

pytestmark = pytest.mark.long


def set_free_space(service, hosts, size):
    async def free_bytes():
        await trio.lowlevel.checkpoint()
        return size

    for host in hosts:
        service.disks[host].free_bytes = free_bytes


async def test_a_peer_stopped_by_a_full_disk_reports_no_quorum(autojump_clock):
    async def flush(name, size):
        set_free_space(service, "a", 0)
        raise DiskFull(f"{name}: no space left on device")

    async with deploy("a") as service:
        service.disks["a"].flush = flush
        await trio.sleep(3)
        assert not service.status("a").quorum
        assert "is full" in service.status("a").waiting_for
        del service.disks["a"].flush, service.disks["a"].free_bytes
        await service.assert_converges("a")
        await service.assert_no_write_lost()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("first", ["leader", "follower"])
async def test_low_disk_space_is_reported_exactly_while_it_lasts(first, autojump_clock):
    async with deploy("ab") as service:
        await service.start("r", "ab")
        order = sorted("ab", key=lambda host: service.running[host].instance.report().role != first)
        low = set()
        for host in order * 2:
            low ^= {host}
            set_free_space(service, host, 1 << (20 if host in low else 40))
            await trio.sleep(6 if host in low else 2)
            for status in map(service.status, "abr"):
                assert status.quorum
                assert {each.address[0] for each in status.members if each.problem} == low
                assert ("low on disk space" in (status.waiting_for or "")) == bool(low)
        for process in service.running.values():
            refusals = ActiveRefusals(trio.current_time)
            for event in process.events:
                refusals.read(event)
            assert not refusals.current()


async def test_writes_that_are_refused_for_lack_of_memory_are_reported(autojump_clock):
    async with deploy("ab") as service:
        await service.start("r", "ab")
        for _ in range(3):
            await service.running["a"].client.create("/large-", bytes(900_000), sequence=True)
        for used in (64 << 20, 0):
            service.memory = dict.fromkeys("ab", MemoryUsage(used, 64 << 20, "cgroup"))
            await trio.sleep(4)
            for status in map(service.status, "abr"):
                assert status.quorum
                assert ("memory is nearly exhausted" in (status.waiting_for or "")) == bool(used)
