"""Operator actions without dynamic reconfiguration: editing the server lists in the files, and replacing disks.

No acknowledged write may be lost, and no two leaders may accept writes, in any order of restarts. Only one such change
runs at a time, as resize.md requires; other faults may overlap with it.
"""

import random
from collections.abc import Iterable
from typing import Final

import msgspec
import trio

from trioquorum.invariants import InvariantViolation
from trioquorum.server.storage.epochs import CURRENT
from trioquorum.server.storage.provenance import INITIALIZE_MARKER
from trioquorum.simulator.faults.disks import is_replicated
from trioquorum.simulator.nemesis import Nemesis
from trioquorum.simulator.plan import Fault

RESTART_WAIT_S: Final = 5.0
"""Maximum time that the operator waits for a restarted server before moving on to the next."""

CRASH_SHARE: Final = 0.3
"""Probability that a server is killed instead of stopped before it gets the new list."""

REPLACED_SHARE: Final = 0.2
"""Fraction of runs in which a machine of the idle ensemble is replaced."""


async def new_list(nemesis: Nemesis, fault: Fault) -> None:
    """Roll out a new server list: start the new servers first, then restart the others one by one.

    Servers that the new list omits keep running with their old list.
    """
    ensemble, rng = nemesis.ensemble, random.Random(f"{fault.a}/{fault.b}/{fault.at_s}")
    all_peers = _voters(nemesis)
    if nemesis.changing or not nemesis.plan.edits_server_lists or len(all_peers) < 3:
        return
    chosen = sorted(rng.sample(all_peers, rng.randint(2, len(all_peers))))
    if nemesis.plan.weights and not any(nemesis.plan.weights[peer - 1] for peer in chosen):
        return  # A list without any votes is invalid.
    nemesis.changing = True
    fresh = [peer for peer in chosen if not ensemble.peers[peer].begun]
    if 2 * sum((nemesis.disk(peer).epoch(CURRENT) or 0) == 0 for peer in chosen) >= len(chosen):
        nemesis.changing = False  # Empty servers could found another ensemble (guarantees.md, Lost disks).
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


async def restore_server_lists(nemesis: Nemesis) -> None:
    """After the faults, restart every peer that was ever started with the full server list, one by one."""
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
    """Return the ids of all current and potential voters."""
    peers = nemesis.ensemble.peers.values()
    return [peer.id for peer in peers if peer.config.me is not None and peer.config.me.role == "participant"]


async def empty_disk(nemesis: Nemesis, fault: Fault) -> None:
    """Restart a peer with an empty disk (a replaced machine, a missing volume), even while other peers are down.

    Skipped if another peer has no data, because a whole quorum could then have lost the same transactions
    (guarantees.md, Lost disks).
    """
    ensemble, peer = nemesis.ensemble, nemesis.peer(fault.a)
    others = [it for it in _voters(nemesis) if it != peer and ensemble.peers[it].begun]
    if nemesis.changing or nemesis.damaged or not others:
        return
    if "oracle_path" in nemesis.plan.settings and not is_replicated(nemesis, peer):
        return  # The tie-breaker has let it commit writes that no other server has.
    if any((nemesis.disk(it).epoch(CURRENT) or 0) == 0 for it in others):
        return
    known = [config for it in nemesis.begun() for config in ensemble.peers[it].configs]
    needed = not all(config.contains_quorum(config.voters - {peer}) for config in known)
    if (needed and nemesis.plan.reconfigures) or any(config.contains_quorum({peer}) for config in known):
        return  # The guarantee excludes changes of the members, and a voter that is a quorum by itself.
    nemesis.damaged.add(peer)
    await replace_disk(nemesis, peer)
    if needed and not nemesis.plan.settings.get("trust_empty_data", True):
        nemesis.disk(peer).files[INITIALIZE_MARKER] = (
            bytearray()
        )  # Every quorum needs it, so the operator must let it vote.
    nemesis.begin(fault, f"peer {peer}")
    await nemesis.revive(peer, fault.lasts_s)
    while ensemble.peers[peer].established is None:
        await trio.sleep(1)
    nemesis.damaged.discard(peer)


async def check_replaced_machine_votes(nemesis: Nemesis) -> None:
    """Restart a follower of the idle ensemble with an empty disk, then crash the leader; the rest must elect one.

    Most runs end before a replaced machine's vote is needed. Where empty disks may not vote, this check always runs.

    Raises:
        InvariantViolation: the follower does not rejoin, or no leader is elected afterwards.
    """
    ensemble, plan = nemesis.ensemble, nemesis.plan
    rng = random.Random(f"replaced/{plan.seed}")
    leader = await ensemble.wait_serving()
    members = ensemble.peers[leader].configs[0]
    wanted = rng.random() < REPLACED_SHARE or not plan.settings.get("trust_empty_data", True)
    spare = members.voters and all(members.contains_quorum(members.voters - {peer}) for peer in members.voters)
    if not (wanted and spare and members.voters.issubset(ensemble.running())):
        return  # Without a spare voter, no leader can be elected after the crash.
    peer = rng.choice(sorted(members.voters - {leader}))
    nemesis.tell("empty_disk", f"peer {peer}, and then leader {leader} dies")
    try:
        await replace_disk(nemesis, peer)
        await ensemble.start(peer)
        leader = await ensemble.wait_serving()
        await ensemble.crash(leader)
        await ensemble.wait_serving()
        await ensemble.start(leader)
        await ensemble.wait_serving()
    except trio.TooSlowError as error:
        raise InvariantViolation(f"a replaced machine rejoins and votes: peer={peer} {error}") from None


async def replace_disk(nemesis: Nemesis, peer: int) -> None:
    """Cut a peer's power, and give it an empty disk."""
    nemesis.power_off(peer)
    await nemesis.ensemble.wait_down(peer)
    while nemesis.ensemble.peers[peer].running:  # Another fault was waiting to restart it.
        nemesis.power_off(peer)
        await nemesis.ensemble.wait_down(peer)
    nemesis.ever_damaged.add(peer)
    nemesis.ensemble.peers[peer].disk = nemesis.new_disk(peer)
    nemesis.update_addresses(peer)
    nemesis.ensemble.safety.wiped(peer)
