"""What operators do to an ensemble without reconfiguration: other lists of servers in the files, and empty disks.

Nothing that was acknowledged may be lost, and no two leaders may take writes, whatever the order of restarts is. There
is one such change at a time, as operators have been told; other faults meet it.
"""

import random
from collections.abc import Iterable
from typing import Final

import msgspec
import trio

from trioquorum.invariants import InvariantViolation
from trioquorum.simulator.nemesis import Nemesis
from trioquorum.simulator.plan import Fault
from trioquorum.storage.epochs import CURRENT
from trioquorum.storage.provenance import MARKER

RESTART_WAIT_S: Final = 5.0
"""So long, at most, an operator waits for a server before the next one gets its new file."""

CRASH_SHARE: Final = 0.3
"""How often a server is killed instead of stopped before it gets it."""

REPLACED_SHARE: Final = 0.2
"""In how many runs a machine is replaced at rest."""


async def new_list(nemesis: Nemesis, fault: Fault) -> None:
    """The files get another list: servers that are new start first, then the others with it, one after the other.

    Servers that it leaves out go on with the list that they have.
    """
    ensemble, rng = nemesis.ensemble, random.Random(f"{fault.a}/{fault.b}/{fault.at_s}")
    all_peers = _voters(nemesis)
    if nemesis.changing or not nemesis.plan.relists or len(all_peers) < 3:
        return
    nemesis.changing = True
    chosen = sorted(rng.sample(all_peers, rng.randint(2, len(all_peers))))

    fresh = [peer for peer in chosen if not ensemble.peers[peer].begun]
    if 2 * sum((nemesis.disk(peer).epoch(CURRENT) or 0) == 0 for peer in chosen) >= len(chosen):
        nemesis.changing = False  # Servers that have nothing could begin an ensemble of their own.
        return
    nemesis.begin(fault, f"the servers are to be {chosen}")
    known = [peer for peer in chosen if peer not in fresh]
    rng.shuffle(known)
    for peer in (*fresh, *known):
        await _restart(nemesis, peer, chosen, crashes=rng.random() < CRASH_SHARE)
        with trio.move_on_after(RESTART_WAIT_S * rng.choice((0.0, 0.2, 1.0))):
            await trio.lowlevel.checkpoint()
            while ensemble.peers[peer].established is None:
                await trio.sleep(0.1)
    nemesis.changing = False


async def list_all(nemesis: Nemesis) -> None:
    """All is well again, and so are the files: one after the other every server that was ever started gets them."""
    for peer in nemesis.begun():
        await _restart(nemesis, peer, [it for it in _voters(nemesis) if nemesis.ensemble.peers[it].begun])


async def _restart(nemesis: Nemesis, peer: int, voters: Iterable[int], *, crashes: bool = False) -> None:
    ensemble = nemesis.ensemble
    if ensemble.peers[peer].running:
        if crashes:
            nemesis.power_off(peer)
        elif peer not in nemesis.frozen:
            await ensemble.stop(peer)
    listed = {*voters, *(it.id for it in ensemble.peers.values() if it.config.me and it.config.me.role == "observer")}
    specs = tuple(me for it in ensemble.peers.values() if (me := it.config.me) is not None and it.id in listed)
    ensemble.peers[peer].config = msgspec.structs.replace(ensemble.peers[peer].config, peers=specs)
    if not ensemble.peers[peer].running:
        if ensemble.peers[peer].begun:
            await ensemble.wait_down(peer)
        if not ensemble.peers[peer].running:
            await ensemble.start(peer)


def _voters(nemesis: Nemesis) -> list[int]:
    """All that vote, or may come to vote."""
    peers = nemesis.ensemble.peers.values()
    return [peer.id for peer in peers if peer.config.me is not None and peer.config.me.role == "participant"]


async def empty_disk(nemesis: Nemesis, fault: Fault) -> None:
    """A machine is replaced, or its volume is missing: the peer comes back with nothing, whoever is away meanwhile.

    No other is without data, or as many as are a quorum might have forgotten the same.
    """
    ensemble, peer = nemesis.ensemble, nemesis.peer(fault.a)
    others = [it for it in _voters(nemesis) if it != peer and ensemble.peers[it].begun]
    if nemesis.changing or nemesis.damaged or len(others) < 2 or "oracle_path" in nemesis.plan.settings:
        return
    if any((nemesis.disk(it).epoch(CURRENT) or 0) == 0 for it in others):
        return
    known = [config for it in nemesis.begun() for config in ensemble.peers[it].configs]
    needed = not all(config.contains_quorum(config.voters - {peer}) for config in known)
    if needed and (nemesis.plan.reconfigures or nemesis.plan.groups):
        return  # Every quorum has it: the members have become few, or its group is small.
    nemesis.damaged.add(peer)
    await _empty(nemesis, peer)
    if needed and not nemesis.plan.settings.get("trust_empty_data", True):
        nemesis.disk(peer).files[MARKER] = bytearray()  # No quorum lacks it: its operator has to let it vote.
    nemesis.begin(fault, f"peer {peer}")
    await nemesis.revive(peer, fault.lasts_s)
    while ensemble.peers[peer].established is None:
        await trio.sleep(1)
    nemesis.damaged.discard(peer)


async def check_replaced_machine_votes(nemesis: Nemesis) -> None:
    """At rest: a follower comes back with an empty disk, and then the leader dies. The others must elect one.

    Most runs end before a replaced machine is needed. Where empty disks may not vote, this is always asked.

    Raises:
        InvariantViolation: it does not come back, or nobody leads afterwards.
    """
    ensemble, plan = nemesis.ensemble, nemesis.plan
    rng = random.Random(f"replaced/{plan.seed}")
    leader = await ensemble.wait_serving()
    members = ensemble.peers[leader].configs[0]
    wanted = rng.random() < REPLACED_SHARE or not plan.settings.get("trust_empty_data", True)
    spare = all(members.contains_quorum(members.voters - {peer}) for peer in members.voters)
    if not (wanted and spare and members.voters.issubset(ensemble.running())) or plan.reconfigures:
        return
    peer = rng.choice(sorted(members.voters - {leader}))
    nemesis.tell("empty_disk", f"peer {peer}, and then leader {leader} dies")
    try:
        await _empty(nemesis, peer)
        await ensemble.start(peer)
        leader = await ensemble.wait_serving()
        await ensemble.crash(leader)
        await ensemble.wait_serving()
        await ensemble.start(leader)
        await ensemble.wait_serving()
    except trio.TooSlowError as error:
        raise InvariantViolation(f"a replaced machine counts like any other: peer={peer} {error}") from None


async def _empty(nemesis: Nemesis, peer: int) -> None:
    """Cut a peer's power, and give it an empty disk."""
    nemesis.power_off(peer)
    await nemesis.ensemble.wait_down(peer)
    nemesis.ever_damaged.add(peer)
    nemesis.ensemble.peers[peer].disk = nemesis.new_disk(peer)
    nemesis.ensemble.safety.wiped(peer)
