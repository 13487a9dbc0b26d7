"""Embedded peers behave like ``trioquorum serve``: they hand over when they stop, and update the dynamic file."""

from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

import trioquorum
from tests.kit.launcher import free_ports
from trioquorum.client import connect_tcp
from trioquorum.config.zookeeper.zoo_cfg import load_zoo_cfg
from trioquorum.events import DynamicFileNotWritten, Elected, Established, Events, MembershipChanged
from trioquorum.tree.acl import digest_id

pytestmark = pytest.mark.realtime


class Embedded:
    def __init__(self, directory):
        self.directory = directory
        self.events = []
        self.scope = trio.CancelScope()
        self.stopped = trio.Event()
        self.hosts = ""

    def of(self, kind):
        return [event for event in self.events if isinstance(event, kind)]

    async def run(self, *, task_status):  # noqa: ASYNC128
        superuser = f"DigestAuthenticationProvider.superDigest={digest_id(b'super:x')}"
        config, _ = load_zoo_cfg(self.directory / "zoo.cfg", [superuser])
        with self.scope:
            await trioquorum.serve(config, events=Events(self.events.append), task_status=task_status)
        self.stopped.set()


async def until(condition):
    with trio.fail_after(30):
        while not condition():
            await trio.sleep(0.01)


@asynccontextmanager
async def embedded_ensemble(root):
    ports = iter(free_ports(9))
    lines = "".join(f"server.{i}=127.0.0.1:{next(ports)}:{next(ports)};127.0.0.1:{next(ports)}\n" for i in (1, 2, 3))
    peers = {i: Embedded(root / str(i)) for i in (1, 2, 3)}
    async with trio.open_nursery() as nursery:
        for i, peer in peers.items():
            (peer.directory / "dynamic").mkdir(parents=True)
            (peer.directory / "myid").write_text(str(i))
            (peer.directory / "dynamic/members").write_text(lines)
            (peer.directory / "zoo.cfg").write_text(
                f"tickTime=2000\ninitLimit=10\nsyncLimit=5\nreconfigEnabled=true\ndataDir={peer.directory}\n"
                f"dynamicConfigFile={peer.directory}/dynamic/members\n"
            )
            peer.hosts = await nursery.start(peer.run)
        await until(lambda: all(peer.of(Established) for peer in peers.values()))
        yield peers, peers[1].of(Established)[-1].leader
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_cancelled_leader_hands_over_without_an_election(tmp_path):
    async with embedded_ensemble(tmp_path) as (peers, leader):
        stopping = peers.pop(leader)
        for peer in peers.values():
            peer.events.clear()
        stopping.scope.cancel()
        await stopping.stopped.wait()
        await until(lambda: all(peer.of(Established) for peer in peers.values()))
        assert [peer.of(Elected) for peer in peers.values()] == [[], []]


@pytest.mark.slow
async def test_reconfiguration_rewrites_the_dynamic_file_or_warns(tmp_path):
    async with embedded_ensemble(tmp_path) as (peers, leader):
        broken, leaving = (peers[i] for i in peers if i != leader)
        (broken.directory / "zoo.cfg").rename(broken.directory / "moved")
        async with connect_tcp(peers[leader].hosts) as client:
            await client.add_auth("digest", b"super:x")
            await client.reconfig(leaving=[leaving.directory.name])
        await until(partial(all_have_two_voters, peers[leader], broken))
        config, _ = load_zoo_cfg(peers[leader].directory / "zoo.cfg")
        assert {spec.id for spec in config.peers} == {leader, int(broken.directory.name)}
        assert "zoo.cfg" in broken.of(DynamicFileNotWritten)[-1].file


@pytest.mark.slow
async def test_clients_stay_connected_when_the_client_port_moves(tmp_path):
    async with embedded_ensemble(tmp_path) as (peers, leader), connect_tcp(peers[leader].hosts) as client:
        await client.add_auth("digest", b"super:x")
        text, _ = await client.get_config()
        line = next(line for line in text.splitlines() if line.startswith(f"server.{leader}="))
        for port in free_ports(2):
            await client.reconfig([f"{line.partition(';')[0]};127.0.0.1:{port}"])
            async with connect_tcp(f"127.0.0.1:{port}") as other:
                await other.create(f"/{port}")
            assert await client.exists(f"/{port}")
        with pytest.raises(OSError, match="connect"):
            await trio.open_tcp_stream("127.0.0.1", int(line.rpartition(":")[2]))


def all_have_two_voters(*peers):
    return all(any(len(event.voters) == 2 for event in peer.of(MembershipChanged)) for peer in peers)
