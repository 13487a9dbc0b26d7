"""An ensemble's network refuses a fault that names a server wrongly. Every other value can name a node."""

import inspect
from random import Random

import pytest
import trio

from trioquorum.errors import first_cause
from trioquorum.testing import open_ensemble
from trioquorum.transport import Address
from trioquorum_transports.memory import MemoryNetwork

NODE_PARAMETERS = {"a": "peer1", "b": "peer2", "node": "peer1"}
OTHER_ARGUMENTS = {
    "delay_s": 1.0,
    "bytes_per_s": 100.0,
    "rate": 0.5,
    "random": Random(0),
    "address": Address("memory", "peer2"),
    "frame_bytes_max": 100,
    "interceptor": None,
}
METHODS = {
    name: inspect.signature(method).parameters
    for name, method in inspect.getmembers(MemoryNetwork, inspect.isfunction)
    if not name.startswith("_")
}
POSITIONS = [(name, each.name) for name in METHODS for each in METHODS[name].values() if each.annotation == "str"]
FAULT_POSITIONS = [(name, parameter) for name, parameter in POSITIONS if name not in ("transport", "dial")]

NOT_STRINGS = [1, ["peer1"], ("peer1", "peer2"), {1}, Address("memory", "peer1")]
IDS_AND_ADDRESSES = ["1", "peer1:2181", "memory://peer1", "peer1,peer2"]
UNUSUAL_NAMES = [7, "7", "", "worker:1", "eu/app", "a,b", ("eu", 1)]


async def call(network, name, **nodes):
    known = NODE_PARAMETERS | OTHER_ARGUMENTS | nodes
    result = getattr(network, name)(**{each: known[each] for each in METHODS[name] if each in known})
    if inspect.isawaitable(result):
        await result


@pytest.mark.parametrize(("name", "parameter"), FAULT_POSITIONS)
async def test_id_or_address_of_a_server_is_refused_unless_a_node_has_that_name(name, parameter):
    async with open_ensemble(network := MemoryNetwork(), start=False):
        for value in NOT_STRINGS:
            with pytest.raises(TypeError, match="'peer1'"):
                await call(network, name, **{parameter: value})
        assert network.connected("peer1", "peer2")
        for value in IDS_AND_ADDRESSES:
            with pytest.raises(ValueError, match="'peer1'"):
                await call(network, name, **{parameter: value})
            network.transport(value)
            await call(network, name, **{parameter: value})


@pytest.mark.parametrize(("name", "parameter"), FAULT_POSITIONS)
async def test_unusual_name_is_accepted_in_an_ensemble(name, parameter):
    async with open_ensemble(network := MemoryNetwork(), start=False):
        for value in UNUSUAL_NAMES:
            await call(network, name, **{parameter: value})


@pytest.mark.parametrize(("name", "parameter"), FAULT_POSITIONS)
async def test_unknown_name_is_accepted(name, parameter):
    network = MemoryNetwork()
    for value in ("peer9", "client", "10.0.0.1", "::1", "zk-0.example.org"):
        await call(network, name, **{parameter: value})
        network.heal_all()
        assert network.connected(value, "peer1")


async def test_fault_applies_to_a_node_that_starts_later(autojump_clock):
    network = MemoryNetwork()
    network.cut("peer3", "peer1")
    network.cut("peer3", "peer2")
    async with open_ensemble(network, peers=3) as ensemble:
        assert await ensemble.wait_serving(1, 2) == 2
        assert ensemble.peers[3].established is None


@pytest.mark.parametrize("node", [*IDS_AND_ADDRESSES, "worker:1", "eu/app"])
async def test_fault_applies_to_any_name_without_an_ensemble(autojump_clock, node):
    network, address = MemoryNetwork(), Address("memory", "peer1")
    await network.transport(2).listen(address, frame_bytes_max=100)
    network.delay(node, "peer1", 1)
    await network.transport(node).connect(address, frame_bytes_max=100)
    assert trio.current_time() == 2


async def test_ensemble_refuses_an_earlier_fault_between_server_ids():
    network = MemoryNetwork()
    network.cut(1, 2)
    with pytest.raises((TypeError, ExceptionGroup)) as refused:
        async with open_ensemble(network, start=False):
            pass
    assert "'peer1'" in str(first_cause(refused.value))
