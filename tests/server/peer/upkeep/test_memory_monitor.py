"""Near the memory limit the tree stops growing, everything else continues, and deleting data lifts the refusal."""

import subprocess
import sys
from types import SimpleNamespace

import pytest
import trio

from tests.kit.frame_client import session
from tests.kit.launcher import free_ports
from tests.kit.raw_clients import exists, set_data
from trioquorum.client import connect_tcp
from trioquorum.errors import Code, RequestFailed
from trioquorum.events import Events, MemoryAvailable, MemoryNearlyFull, MemoryUsedElsewhere, ReplicaMemoryLow
from trioquorum.limits import RESERVE_SHARES, Limits, memory_reserve
from trioquorum.server.peer.upkeep.memory_monitor import MemoryMonitor
from trioquorum.server.pipeline.stats import ServerStats
from trioquorum.server.process import memory
from trioquorum.server.process.memory import MemoryUsage, cgroup_limits, measure_memory
from trioquorum.testing import open_ensemble
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.growth import GrowthGuard
from trioquorum.wire.records import OPEN_ACL_LIST, Acl
from trioquorum_transports.memory import MemoryNetwork

MIB = 1 << 20
linux_only = pytest.mark.skipif(sys.platform != "linux", reason="not applicable: needs Linux's RLIMIT_DATA")


class Process:
    """A model of a process of ``base`` bytes plus its tree, whose allocator never returns memory to the system."""

    def __init__(self, limit, base=0):
        self.tree, self.guard, self.stats, self.seen = DataTree(), GrowthGuard(), ServerStats(), []
        self.limit, self.base, self.peak = limit, base, 0
        self.monitor = MemoryMonitor(self.usage, lambda: self.tree, self.guard, self.stats, Events(self.seen.append))
        self.monitor.check()

    def usage(self):
        self.peak = max(self.peak, self.tree.data_bytes)
        return MemoryUsage(self.base + self.peak, self.limit, "a test")

    def fill(self, size):
        """Write without any timer until a write is refused; return the bytes accepted."""
        before = self.tree.data_bytes
        with pytest.raises(RequestFailed):  # noqa: PT012
            while self.tree.data_bytes < 2 * self.limit:
                self.guard.admit(size)
                self.tree.data_bytes += size
        return self.tree.data_bytes - before


@pytest.mark.parametrize(
    ("limit", "reserve"), [(160 * MIB, 40 * MIB), (1536 * MIB, 256 * MIB), (8192 * MIB, 1024 * MIB)]
)
@pytest.mark.parametrize("size", [100_000, MIB])
def test_growth_stops_at_the_reserve_however_fast_clients_write(limit, reserve, size):
    process = Process(limit, base=50 * MIB)
    process.fill(size)
    assert limit - reserve <= process.usage().used_bytes <= limit - reserve + limit // 100 + 2 * size
    assert [type(event) for event in process.seen] == [MemoryNearlyFull]
    assert (process.stats.memory_nearly_full, process.stats.writes_refused) == (True, 1)


def test_freed_memory_is_reused_repeatedly_although_the_process_does_not_shrink():
    process = Process(1000 * MIB)
    process.fill(MIB)
    for _ in range(20):
        process.tree.data_bytes -= 50 * MIB
        process.monitor.check()
        assert process.guard.closed
        process.tree.data_bytes -= 100 * MIB
        process.monitor.check()
        assert isinstance(process.seen[-1], MemoryAvailable)
        assert process.fill(MIB) >= 100 * MIB
        assert process.usage().used_bytes <= 890 * MIB


def test_filling_again_and_again_does_not_eat_into_the_reserve():
    process = Process(1000 * MIB)
    capacity = process.fill(MIB)
    for left in range(50):
        process.tree.data_bytes = left * MIB
        process.monitor.check()
        process.fill(MIB)
        assert abs(process.tree.data_bytes - capacity) <= 12 * MIB


def test_freed_memory_is_released_before_a_refill_is_refused(monkeypatch):
    """Clients delete everything and write again before the periodic check has released the freed memory."""
    process = Process(160 * MIB, base=50 * MIB)
    monkeypatch.setattr(
        "trioquorum.server.peer.upkeep.memory_monitor.release_free_memory", lambda: setattr(process, "peak", 0)
    )
    process.fill(200_000)
    process.base += 25 * MIB  # Unread replies take the process beyond half of the reserve.
    process.monitor.check()
    process.tree.data_bytes = 0
    process.monitor.check()
    assert process.fill(200_000) >= 40 * MIB


async def test_memory_of_dropped_watches_is_released_only_while_writes_are_refused(monkeypatch, autojump_clock):
    process, releases = Process(256 * MIB, base=50 * MIB), []

    def release():
        releases.append(process.guard.closed)
        process.base = 50 * MIB if are_watches_dropped else process.base

    monkeypatch.setattr("trioquorum.server.peer.upkeep.memory_monitor.release_free_memory", release)
    process.tree.data_bytes, are_watches_dropped = 20 * MIB, False
    async with trio.open_nursery() as nursery:
        nursery.start_soon(process.monitor.watch, SimpleNamespace(service=None))
        await trio.sleep(20)
        process.base += 150 * MIB  # The allocator keeps the memory of these watches until it is released.
        await trio.sleep(20)
        assert process.guard.closed
        are_watches_dropped = True
        await trio.sleep(20)
        nursery.cancel_scope.cancel()
    assert [type(event) for event in process.seen] == [MemoryNearlyFull, MemoryAvailable]
    assert all(releases)
    assert len(releases) <= 6


@pytest.mark.parametrize("limit", [200 * MIB, 4000 * MIB])
@pytest.mark.parametrize("share", [0.5, 0.92, 0.96])
@pytest.mark.parametrize("was_full", [False, True])
@pytest.mark.parametrize("spike", [0.6, 2])
def test_writes_are_accepted_again_after_each_spike(limit, share, was_full, spike):
    """The tree has ``share`` of its capacity. If it ``was_full``, the process has not shrunk since then."""
    process = Process(limit, base=50 * MIB)
    capacity = limit - memory_reserve(limit) - process.base
    if was_full:
        process.fill(MIB)
        process.tree.data_bytes = 0
        process.monitor.check()
    process.tree.data_bytes = int(share * capacity)
    for _ in range(3):
        # Clients keep writing, and a spike leaves a little memory behind.
        for extra in (0, int(spike * limit), int(spike * limit), 100_000, 100_000):
            process.base = 50 * MIB + extra
            process.monitor.check()
            assert process.guard.closed == (extra > MIB)
        process.tree.data_bytes += 1000
    process.fill(MIB)
    assert abs(process.tree.data_bytes - capacity) <= limit // 100 + 2 * MIB


def test_growth_stops_again_if_freed_memory_cannot_be_reused():
    process = Process(1000 * MIB)
    process.fill(MIB)
    process.tree.data_bytes //= 2
    process.monitor.check()
    assert not process.guard.closed
    process.base += 20 * MIB
    process.monitor.check()
    assert process.guard.closed


@pytest.mark.parametrize("limit", [256 * MIB, 1000 * MIB])
@pytest.mark.parametrize("jump", [8 * MIB, 24 * MIB])
@pytest.mark.parametrize("refilled", [None, 0, 0.5])
def test_growth_of_the_process_does_not_lower_the_capacity_for_good(limit, jump, refilled):
    """The process grows for another reason, such as a thread's stack: before writes resume, or during the refill."""
    process = Process(limit, base=50 * MIB)
    capacity = process.fill(MIB)
    process.tree.data_bytes = 0
    if refilled is not None:
        process.monitor.check()
        process.tree.data_bytes = int(refilled * capacity)
    process.base += jump
    process.monitor.check()
    assert jump > 8 * MIB or not process.guard.closed
    process.monitor.check()
    process.fill(MIB)
    assert process.tree.data_bytes >= 0.9 * capacity


@pytest.mark.parametrize("limit", [160 * MIB, 1000 * MIB])
def test_a_process_that_reuses_no_memory_stops_growing_at_half_of_the_reserve(limit):
    process = Process(limit, base=50 * MIB)
    process.fill(MIB)
    process.tree.data_bytes = 0
    for _ in range(500):
        process.monitor.check()
        process.tree.data_bytes = limit // 20
        process.base += 0 if process.guard.closed else MIB
    assert process.guard.closed
    assert process.usage().used_bytes <= limit - limit // 8 + MIB


@pytest.mark.parametrize("limit", [100 * MIB, 512 * MIB, 8192 * MIB])
@pytest.mark.parametrize("share", [0.9, 0.99, 1.5])
def test_a_small_tree_is_admitted_whatever_else_uses_the_memory(limit, share):
    process = Process(limit, base=int(share * limit))
    for _ in range(3):
        assert limit // 100 <= process.fill(10_000) <= limit // 25
        process.tree.data_bytes = 0
        process.monitor.check()
    assert [type(it) for it in process.seen] == [MemoryUsedElsewhere, *[MemoryNearlyFull, MemoryAvailable] * 3]


@pytest.mark.parametrize("filled", [False, True])
def test_a_failed_measurement_keeps_the_limit_in_force(filled):
    process = Process(1000 * MIB, base=50 * MIB)
    if filled:
        process.fill(MIB)
    process.monitor._measure = lambda: None
    process.monitor.check()
    process.fill(MIB)
    assert process.tree.data_bytes <= 720 * MIB
    assert process.stats.memory_limit_bytes == 1000 * MIB
    assert process.monitor.has_capacity() is None


@linux_only
def test_a_measurement_without_file_descriptors_fails():
    import resource

    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
    try:
        found = measure_memory(None), measure_memory(MIB)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert found == (None, None)


@pytest.mark.parametrize("limit", [100 * MIB, 192 * MIB, 1024 * MIB, 4096 * MIB, 1 << 40])
def test_caches_and_queues_together_fit_the_reserve(limit):
    fitted = Limits().within_memory(limit)
    per_peer = [name for name in RESERVE_SHARES if not name.startswith("client_outbox")]
    assert sum(getattr(fitted, name) for name in per_peer) <= memory_reserve(limit) * 3 // 4
    assert all(getattr(fitted, name) <= getattr(Limits(), name) for name in RESERVE_SHARES)
    assert Limits().within_memory(0) == Limits()


def test_a_raised_or_removed_limit_lifts_the_refusal():
    for limit in (2000 * MIB, 0):
        process = Process(1000 * MIB)
        process.fill(MIB)
        process.limit = limit
        process.monitor.check()
        process.guard.admit(MIB)
        assert not process.stats.memory_nearly_full


@pytest.mark.parametrize(
    ("membership", "files", "limits"),
    [
        ("0::/a/b", {"a/b/memory.max": "max", "a/memory.max": "100"}, [100]),
        ("0::/", {"memory.max": "200"}, [200]),
        ("0::/a", {"a/memory.max": "200", "a/memory.high": "150", "memory.high": "max"}, [200, 150]),
        ("5:cpu:/x\n4:memory:/docker/1\n0::/", {"memory/memory.limit_in_bytes": "300"}, [300]),
        ("4:memory:/x", {"memory/x/memory.limit_in_bytes": "9223372036854771712"}, []),
        ("", {}, []),
    ],
)
def test_cgroup_limits_of_both_versions_and_of_ancestors(tmp_path, membership, files, limits):
    for name, text in {"cgroup": membership, **files}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n" if text else "")
    assert list(cgroup_limits(tmp_path / "cgroup", tmp_path)) == limits


def test_the_limit_with_the_least_headroom_applies_unless_one_is_configured(monkeypatch):
    monkeypatch.setattr(memory, "resident_bytes", lambda: 100)
    monkeypatch.setattr(memory, "cgroup_limits", lambda: [500])
    monkeypatch.setattr(memory, "memory_rlimits", lambda: [("RLIMIT_AS", 800, 900)])
    assert measure_memory(None) == MemoryUsage(800, 900, "RLIMIT_AS")
    assert measure_memory(0).limit_bytes == 0


async def refused(call):
    with pytest.raises(RequestFailed) as failure:
        await call
    return failure.value.code == Code.SYSTEMERROR


@pytest.mark.parametrize("peers", [1, 3])
async def test_only_writes_that_grow_the_tree_are_refused(autojump_clock, peers):
    def use(size):
        for peer in ensemble.peers.values():
            peer.other_memory_bytes = size

    async with open_ensemble(MemoryNetwork(), peers=peers, limits=Limits(memory_bytes_max=100 * MIB)) as ensemble:
        await ensemble.wait_serving()
        async with ensemble.client() as client:
            for path in ("/a", "/b"):
                await client.create(path, b"value")
            for number in range(3):
                await client.create(f"/large{number}", bytes(1_000_000))
            use(90 * MIB)
            await trio.sleep(2)
            assert await refused(client.create("/c"))
            assert await refused(client.set("/a", b"longer value"))
            assert await refused(client.set_acl("/a", [Acl(31, "ip", "10.0.0.1"), *OPEN_ACL_LIST]))
            await client.set_acl("/a", OPEN_ACL_LIST)
            assert await refused(client.transaction().delete("/b").create("/c").commit())
            await client.set("/a", b"other")
            await client.delete("/b")
            async with ensemble.client() as newcomer:
                assert (await newcomer.get("/a"))[0] == b"other"
            use(10 * MIB)
            await trio.sleep(2)
            await client.create("/c")


@pytest.mark.parametrize("led_before", [False, True])
async def test_a_follower_warns_near_its_limit_and_above_it(autojump_clock, led_before):
    async with open_ensemble(MemoryNetwork(), peers=3, limits=Limits(memory_bytes_max=8 * MIB)) as ensemble:
        await ensemble.wait_serving()
        seen = []
        ensemble.subscribe(lambda sid, it: seen.append((sid, it.reason)) if isinstance(it, ReplicaMemoryLow) else None)
        async with ensemble.client() as client:
            await client.create("/large", bytes(500_000))
        short = next(sid for sid in ensemble.peers if (sid == ensemble.leader()) == led_before)
        for count, (used, state) in enumerate([(6, "nearly reached"), (9, "exceeded")], 1):
            ensemble.peers[short].other_memory_bytes = used * MIB
            await trio.sleep(10)
            assert [sid for sid, _ in seen] == [short] * count
            assert state in seen[-1][1]


@pytest.fixture
async def small_server():
    """A server with a memory limit of 8 MiB, at which connections may always retain about 170 KiB."""
    async with open_ensemble(MemoryNetwork(), peers=1, limits=Limits(memory_bytes_max=8 * MIB)) as ensemble:
        await ensemble.wait_serving()
        yield ensemble


async def use_half_of_the_reserve(ensemble):
    ensemble.peers[1].other_memory_bytes = 7 * MIB
    await trio.sleep(2)


async def test_client_with_the_most_watches_is_disconnected_once_half_of_the_reserve_is_used(
    autojump_clock, small_server
):
    async with session(small_server, 1) as heavy, session(small_server, 1) as light:
        for client, count in ((heavy, 100), (light, 1)):
            for xid in range(1, count + 1):
                await client.send(exists(xid, f"/{xid:02000}", watch=True))
                await client.reply()
        await trio.sleep(2)
        await heavy.send(exists(101))
        assert (await heavy.reply()).err == 0
        await use_half_of_the_reserve(small_server)
        assert await heavy.receive() is None
        await light.send(exists(2))
        assert (await light.reply()).err == 0


async def test_partly_received_requests_are_shed_by_size_except_for_the_largest(autojump_clock, small_server):
    async with session(small_server, 1) as large, session(small_server, 1) as medium, session(small_server, 1) as small:
        sizes = {large: 150_000, medium: 120_000, small: 100_000}
        requests = {client: set_data(1, "/missing", bytes(size)) for client, size in sizes.items()}
        for client, request in requests.items():
            await client.send(request[:-1])
        await use_half_of_the_reserve(small_server)
        assert await medium.receive() is None
        for client in (large, small):
            await client.send(requests[client][-1:])
            assert (await client.reply()).xid == 1


CAPPED = """
import resource
from trioquorum.wire.quorum import QuorumPacket, encode_packets
from trioquorum.system.platforms.memory import memory_rlimits
packet = QuorumPacket(2, 1, bytes(64 << 20))
resource.setrlimit(resource.RLIMIT_DATA, (1 << 40, 1 << 40))
[used] = [used for name, used, _ in memory_rlimits() if name == "RLIMIT_DATA"]
resource.setrlimit(resource.RLIMIT_DATA, (used + (8 << 20),) * 2)
try:
    encode_packets([packet])
except MemoryError:
    raise SystemExit(42)
"""


@pytest.mark.slow
@linux_only
@pytest.mark.realtime
def test_encoding_a_proposal_without_memory_raises_instead_of_crashing():
    assert subprocess.run([sys.executable, "-c", CAPPED], check=False).returncode == 42


@pytest.mark.daily
@linux_only
@pytest.mark.realtime
async def test_a_real_server_under_an_rlimit_survives_being_filled_twice(tmp_path):
    [port] = free_ports(1)
    serve = [sys.executable, "-m", "trioquorum", "serve", "--data-dir", tmp_path, "--client", f"tcp://127.0.0.1:{port}"]
    limited = ["prlimit", f"--data={256 * MIB}", *serve]
    with subprocess.Popen(limited, stderr=subprocess.DEVNULL) as server:  # noqa: ASYNC220
        try:
            async with connect_tcp(f"127.0.0.1:{port}", connect_timeout_ms=60_000) as client:
                for _ in range(2):
                    created = []
                    with pytest.raises(RequestFailed) as failure:  # noqa: PT012
                        while len(created) < 600:
                            created.append(await client.create(f"/{len(created)}", bytes(500_000)))
                    assert failure.value.code == Code.SYSTEMERROR
                    assert len(created) > 20
                    for path in created:
                        await client.delete(path)
                    await trio.sleep(2)
        finally:
            server.kill()
