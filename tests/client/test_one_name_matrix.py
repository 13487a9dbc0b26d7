"""A client with one host name for all servers reaches slow servers, leaves faulty ones, and adds no load."""

import random
from contextlib import suppress
from pathlib import Path

import pytest
import trio

from tests.client.one_name_model import NAME, ROWS, Network, Row, open_network, run_case
from tests.kit.samples import sample
from trioquorum.client import State, connect_tcp
from trioquorum.client.recipes import Lock
from trioquorum.config.settings import Settings
from trioquorum.errors import TrioquorumError

FAST_S = 0.1
CLIENTS = 100


def read_outcomes():
    """Return the longest successful durations of each row: on 0.7.0, on 0.8.0, and its known limit if it has one."""
    lines = Path(__file__).with_name("one_name_outcomes.txt").read_text().splitlines()
    fields = [line.split() for line in lines if not line.startswith("#")]
    return {Row(*each[:3]): [-1 if it == "-" else float(it) for it in each[3:]] for each in fields}


OUTCOMES = read_outcomes()
PROMISES = {row: found[2] if found[2:] else max(found) for row, found in OUTCOMES.items()}
IN_CI = [
    Row(*each.split())
    for each in (
        "command hhh disk",
        "client hhhhhh link",
        "holder hhh server",
        "command cfhhh election",
        "command cchhh server",
        "holder cchhh election",
    )
]


@pytest.mark.completeness
def test_every_row_has_outcomes_and_only_slow_handshakes_beside_faults_have_limits():
    assert list(OUTCOMES) == ROWS
    for row in (row for row, found in OUTCOMES.items() if found[2:]):
        assert (set(row.addresses) != {"h"}, row.delay != "election", PROMISES[row] >= FAST_S) == (True,) * 3, row


@pytest.mark.parametrize("row", sample([row for row in PROMISES if PROMISES[row] >= 0], long=IN_CI), ids="-".join)
async def test_case_that_worked_on_an_earlier_release_still_works(row, autojump_clock):
    async with open_network(len(row.addresses)) as network:
        durations_s = [each for each in row.durations_s if each <= PROMISES[row]]
        assert [each for each in durations_s if not await run_case(network, row, each)] == []


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("addresses", ["fhh", "fhhhh"])
async def test_long_outage_gets_about_one_probe_a_second(addresses, autojump_clock):
    """The servers that must elect a leader pay for each probe with a TLS handshake."""
    async with open_network(len(addresses)) as network, connect_tcp(NAME):
        network.degrade(Row("client", addresses, "election"), 60)
        await trio.sleep(20)  # The client needs seven seconds to notice that its server is frozen.
        network.probes = 0
        await trio.sleep(40)
        network.degrade(Row("client", "h" * len(addresses), None), 0)
    assert 0 < network.probes <= 40


@pytest.mark.parametrize("connect_timeout_ms", [5_000, 10_000])
async def test_read_only_client_leaves_frozen_servers_for_one_without_a_quorum(connect_timeout_ms, autojump_clock):
    async with open_network(3, peers=3, settings=Settings(read_only_enabled=True)) as network:
        network.degrade(Row("client", "ffh", None), 0)
        await network.servers.stop(2, 3)
        await trio.sleep(30)
        async with connect_tcp(NAME, read_only=True, connect_timeout_ms=connect_timeout_ms) as client:
            assert client.state is State.CONNECTED_READ_ONLY


async def test_client_continues_at_the_server_that_has_reached_a_leader(autojump_clock):
    async with open_network(3) as network:
        network.degrade(Row("client", "cch", None), 0)
        async with connect_tcp(NAME):
            requested = [stream.address for stream in network.streams if stream._kind == "new"]
        assert requested == [network.addresses[0], network.addresses[2]]


class BalancedNetwork(Network):
    """Each address is a load balancer. It passes a connection to the next of ``chosen``, or to a random server."""

    chosen, choices = (), None

    async def connect(self, _, port):
        return await super().connect(self.chosen.pop() if self.chosen else self.choices.choice(self.addresses), port)


async def survives_a_frozen_server(network, user, seed):
    """Return whether a client connects, or keeps its lock, after the balancer has passed it to a frozen server."""
    frozen = network.addresses[0]
    network.faults, network.chosen, network.choices = {}, [frozen, frozen], random.Random(seed)
    with suppress(TrioquorumError):
        if user == "command":
            network.faults, network.chosen = {frozen: "f"}, [frozen]
            async with connect_tcp(NAME, connect_timeout_ms=5_000):
                return True
        async with connect_tcp(NAME) as client, Lock(client, f"/{seed}") as handle:
            network.faults = {frozen: "f"}
            await trio.sleep(10)
            return not handle.lost
    return False


@pytest.mark.daily
@pytest.mark.parametrize("user", sample(["command", "holder"]))
async def test_client_leaves_a_frozen_server_behind_a_load_balancer(user, autojump_clock):
    """Every attempt can reach the frozen server again. With single probes, only half of the runs would succeed."""
    async with open_network(5, BalancedNetwork) as network:
        assert sum([await survives_a_frozen_server(network, user, seed) for seed in range(40)]) >= 32


async def test_frozen_server_behind_a_load_balancer_ends_no_attempt_within_its_share(autojump_clock):
    async with open_network(3, BalancedNetwork) as network:
        network.degrade(Row("command", "fhh", "disk"), 1.5)
        for seed in range(10):
            network.chosen = 3 * [network.addresses[1]]  # for the attempt, and the two probes that every client sends
            network.choices = random.Random(seed)
            async with connect_tcp(NAME, connect_timeout_ms=5_000):
                assert network.requests == seed + 1


class OverloadedNetwork(Network):
    """Handshakes of the ``queued`` kinds wait in one queue, in which an abandoned one keeps its place."""

    queued, rate, free_at = (), 1, 0

    def find_delay_s(self, kind):
        if kind not in self.queued:
            return 0
        self.free_at = max(self.free_at, trio.current_time()) + 1 / self.rate
        return self.free_at - trio.current_time()


@pytest.mark.daily
@pytest.mark.parametrize(
    ("count", "bottleneck", "sessions"),
    sample(
        [(count, each, kind) for count in (2, 3, 5) for each in ("disk", "tls") for kind in ("new", "resumed")],
        long=[(3, "tls", "new"), (3, "tls", "resumed")],
    ),
)
async def test_overloaded_ensemble_gets_one_session_for_each_client(count, bottleneck, sessions, autojump_clock):
    """With ``tls``, a probe costs as much as a session's handshake. No handshake would take over 8 s without probes."""
    waiting = set(range(CLIENTS))

    def overload():
        network.queued = ("new", "resumed", "probe") if bottleneck == "tls" else ("new", "resumed")
        network.rate = 6.5 if sessions == "new" else 15

    async def run_client(index):
        await trio.sleep(8 * index / CLIENTS)
        async with connect_tcp(NAME, connect_timeout_ms=60_000) as client:
            await client.exists("/")  # The server in memory has counted the time in the queue against the session.
            if sessions == "resumed":
                await trio.sleep_until(began + 10)
                await client.retry(client.exists, "/")
            waiting.remove(index)
            await trio.sleep_until(began + 30)

    async with open_network(count, OverloadedNetwork) as network:
        began = trio.current_time()
        with trio.move_on_after(31):
            async with trio.open_nursery() as nursery:
                for index in range(CLIENTS):
                    nursery.start_soon(run_client, index)
                await trio.sleep(0 if sessions == "new" else 9)
                overload()
                for stream in list(network.streams) if sessions == "resumed" else ():
                    await stream.aclose()
    assert (len(waiting), network.requests) == (0, CLIENTS), f"{network.probes} probes"
