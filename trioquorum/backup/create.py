"""Where a backup comes from: the leader of an ensemble that runs, or the data directory of one server.

A directory is for standalone servers, which cannot be joined, and for what is left of a peer. Its newest snapshot and
the log after it are loaded as a server would load them; a server may run there. Of a peer of an ensemble the log may
end in transactions that are not committed yet and perhaps never will be, so ensembles are asked instead.
"""

import random
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import trio

from trioquorum.backup import archive
from trioquorum.backup.archive import Manifest
from trioquorum.backup.directory import load_directory
from trioquorum.config import ServerConfig
from trioquorum.errors import ConfigError, ConnectFailed, CorruptSnapshot, LinkClosed, PeerProtocolError
from trioquorum.events import Events
from trioquorum.monitor.status import Target, ensemble_status, membership_of, targets_of
from trioquorum.offline.folders import files_in
from trioquorum.peer.sasl import Proofs
from trioquorum.peer.tls import PeerTls, secured
from trioquorum.process.clocks import fresh_nonce, fresh_random, wall_clock_ms
from trioquorum.storage.snapshot_format import SnapshotParser
from trioquorum.transport import Address, ByteLink, Link, Transports
from trioquorum.tree.apply import apply_txn
from trioquorum.tree.data_tree import DataTree, NewTree
from trioquorum.wire.quorum import decode_packets, encode_packets
from trioquorum.wire.txn import decode_txn
from trioquorum.zab import learner_effects as effects
from trioquorum.zab.learner import Learner
from trioquorum.zab.quorum import QuorumConfig

# A guest of an ensemble: joins its leader as an observer that is not counted, takes the whole tree, leaves.
#
# The leader sends its tree while it goes on changing, and every transaction that it commits meanwhile after it; once
# it has said NEWLEADER, all of those have arrived whose changes the tree may hold in part. Applied in order they make
# it exactly the tree after the last of them. A guest waits for UPTODATE too: only a leader that a quorum follows
# sends that, so nothing of what was taken can be undone later. It writes nothing into the ensemble and keeps nothing.
#
# A peer that was the leader a moment ago and does not know yet that it is not any more may still be asked; the copy is
# then one of that moment, as exact as any.

GUEST_IDS: Final = range(1 << 32, (1 << 32) + (1 << 16))
"""Above every id that a member may have. Two guests of the same id would turn each other out, so it is drawn."""

CONNECT_LIMIT_S: Final = 5.0
RETRY_S: Final = 0.25
PARSE_BYTES: Final = 32 << 10
TXNS_PER_CHECKPOINT: Final = 128


class Copy(msgspec.Struct, kw_only=True):
    """The tree of an ensemble as it was after ``tree.last_zxid``, committed by the leader of ``epoch`` at ``source``.

    ``txns`` were committed while it was sent.
    """

    tree: DataTree
    epoch: int
    source: str
    txns: int


async def copy_tree(
    addresses: Sequence[Address],
    transports: Transports,
    rng: random.Random,
    *,
    frame_bytes_max: int,
    patience_s: float,
    silence_s: float,
    received: Callable[[int], object] = lambda _: None,
    new_tree: NewTree = DataTree,
    proofs: Proofs | None = None,
) -> Copy:
    """Copy the tree from the peer at the quorum ``addresses`` that leads; only leaders listen there.

    Goes round until ``patience_s`` are over: there may be an election, or no room for one more learner. A leader that
    says nothing for ``silence_s`` is left. ``received`` is called with the number of bytes done. ``proofs`` are what
    peers want.

    Raises:
        ConnectFailed: no peer led, or none could be copied from; says why.
    """
    give_up_at = trio.current_time() + patience_s
    reasons: dict[Address, str] = {}
    while True:
        for address in addresses:
            try:
                return await _visit(address, transports, rng, frame_bytes_max, silence_s, received, new_tree, proofs)
            except (LinkClosed, PeerProtocolError) as error:
                reasons[address] = str(error)
        if trio.current_time() >= give_up_at:
            failures = "; ".join(f"{address}: {reason}" for address, reason in reasons.items())
            raise ConnectFailed(f"no leader gave its tree ({failures or 'nobody to ask'})")
        await trio.sleep(RETRY_S)


async def _visit(
    address: Address,
    transports: Transports,
    rng: random.Random,
    frame_bytes_max: int,
    silence_s: float,
    received: Callable[[int], object],
    new_tree: NewTree,
    proofs: Proofs | None,
) -> Copy:
    with trio.move_on_after(CONNECT_LIMIT_S) as limit:
        link = await transports[address.scheme].connect(address, frame_bytes_max=frame_bytes_max)
    if limit.cancelled_caught:
        raise ConnectFailed("does not answer")
    try:
        if proofs is not None and isinstance(link, ByteLink):
            await proofs.prove(link)
        return await Guest(link, rng.choice(GUEST_IDS), silence_s, received, new_tree).copy(str(address))
    finally:
        await link.aclose()


class Guest:
    """One visit over one ``link``; the caller closes it."""

    def __init__(
        self,
        link: Link,
        guest_id: int,
        silence_s: float,
        received: Callable[[int], object] = lambda _: None,
        new_tree: NewTree = DataTree,
    ) -> None:
        # −1 as the current epoch says "do not count me", −1 as the last zxid that only a snapshot helps.
        self._machine = Learner(
            guest_id, observer=True, accepted_epoch=0, current_epoch=-1, last_zxid=-1, config_version=0
        )
        self._link = link
        self._silence_s = silence_s
        self._received = received
        self._tree = new_tree()
        self._txns = 0

    async def copy(self, source: str) -> Copy:
        """Stay until the tree is exact and known to be committed.

        Raises:
            LinkClosed: the leader is gone, silent, or has no room.
            PeerProtocolError: what it sent makes no sense.
        """
        machine = self._machine
        await self._link.send(encode_packets([machine.first_packet()]))
        while not machine.serving:
            frame = await self._receive()
            self._received(len(frame))
            for effect in machine.receive_batch(decode_packets(frame)):
                await self._carry_out(effect)
        return Copy(tree=self._tree, epoch=machine.epoch, source=source, txns=self._txns)

    async def _receive(self) -> bytes:
        with trio.move_on_after(self._silence_s):
            return await self._link.receive()
        raise LinkClosed(f"said nothing for {self._silence_s:.0f} s")

    async def _carry_out(self, effect: effects.Effect) -> None:
        """Of what a learner does for its disk, its membership and its clients, a guest does nothing."""
        match effect:
            case effects.SendPacket(packet):
                await self._link.send(encode_packets([packet]))
            case effects.LoadSnapshot(zxid):
                await self._load(zxid)
                self._machine.snapshot_loaded()
            case effects.Commit(records):
                await self._apply([payload for _, payload in records])
            case effects.Activate(_, _, payload) if payload is not None:
                await self._apply([payload])
            case effects.Truncate():
                raise PeerProtocolError("a learner without any history was asked to truncate it")
            case _:
                await trio.lowlevel.checkpoint()

    async def _load(self, zxid: int) -> None:
        """The snapshot that is announced as of ``zxid``."""
        parser = SnapshotParser(self._tree, body=True)
        try:
            while chunk := await self._receive():
                self._received(len(chunk))
                for at in range(0, len(chunk), PARSE_BYTES):
                    parser.feed(chunk[at : at + PARSE_BYTES])
                    await trio.lowlevel.checkpoint()
            parser.finish()
        except CorruptSnapshot as error:
            raise PeerProtocolError(f"the leader's snapshot is damaged: {error}") from None
        self._tree.last_zxid = zxid

    async def _apply(self, payloads: Sequence[bytes]) -> None:
        for payload in payloads:
            apply_txn(self._tree, decode_txn(payload))
            self._txns += 1
            if self._txns % TXNS_PER_CHECKPOINT == 0:
                await trio.lowlevel.checkpoint()
        await trio.lowlevel.checkpoint()


FRAME_BYTES_MAX: Final = 1 << 30
"""The ensemble has decided how large its values are."""

SILENT_ROLES: Final = ("unreachable", "unknown", "standalone")
"""As ``status`` says: a server in this state never reports an ensemble's configuration, however often it is asked."""


async def back_up_ensemble(
    folder: Path,
    server: ServerConfig | None,
    targets: Sequence[Target],
    transports: Transports | None = None,
    *,
    patience_s: float,
    received: Callable[[int], object] = lambda _: None,
) -> Manifest:
    """Make ``folder`` a backup of the ensemble that ``server`` belongs to, or that ``targets`` serve.

    ``transports`` know what its peers ask of each other at ``ws`` and ``wss`` addresses, and ``server`` at ``tcp``.

    Raises:
        ConfigError: no peer reports where a leader could be, or a file for TLS cannot be used.
        ConnectFailed: there is no leader, or it gave nothing.
        StorageError: ``folder`` is not empty.
        OSError: it cannot be written.
    """
    archive.require_empty(folder)
    addresses = await _addresses(server, targets, patience_s)
    transports = transports or Transports()
    if server is not None and server.peer_tls is not None:
        transports = secured(transports, PeerTls(server.peer_tls, Events()))
    copy = await copy_tree(
        addresses,
        transports,
        fresh_random(),
        frame_bytes_max=FRAME_BYTES_MAX,
        patience_s=patience_s,
        silence_s=patience_s,
        received=received,
        new_tree=partial(DataTree, emulates_353=server is not None and server.emulate_353_ttl_nodes),
        proofs=None if server is None else Proofs(server.peer_sasl, fresh_nonce, votes=False),
    )
    return archive.write(folder, copy.tree, source=copy.source, epoch=copy.epoch, now_ms=wall_clock_ms())


async def _addresses(server: ServerConfig | None, targets: Sequence[Target], patience_s: float) -> list[Address]:
    """Where leaders listen, by the configuration that is in force if a peer reports it, then by the file.

    Without a file, peers that look for a leader are asked again until one reports it, or ``patience_s`` are over.
    """
    configs: list[QuorumConfig] = []
    asked = targets or targets_of(server.peers if server is not None else ())
    live = await membership_of(asked)
    give_up_at = trio.current_time() + patience_s
    while live is None and server is None and trio.current_time() < give_up_at and await _some_peer(asked):
        await trio.sleep(RETRY_S)
        live = await membership_of(asked)
    if live is not None:
        configs.append(live)
    if server is not None and server.peers:
        configs.append(server.quorum_config())
    if not configs:
        raise ConfigError(
            "nobody answers `conf` as a peer of an ensemble; name the ensemble with --peers, or a standalone server's "
            "directory with --data-dir"
        )
    found = [Address.parse(config.members[sid].quorum) for config in configs for sid in sorted(config.voters)]
    return list(dict.fromkeys(found))


async def _some_peer(targets: Sequence[Target]) -> bool:
    """Whether a peer answers that may report the configuration once there is a leader."""
    return any(peer.role not in SILENT_ROLES for peer in (await ensemble_status(targets)).peers)


async def back_up_directory(folder: Path, data_dir: Path, log_dir: Path | None = None) -> Manifest:
    """Make ``folder`` a backup of what a server would load from a data directory.

    Raises:
        StorageError: a server would not start there, or ``folder`` is not empty.
        OSError: it cannot be written.
    """
    archive.require_empty(folder)
    loaded = await load_directory(data_dir, log_dir)
    await trio.lowlevel.checkpoint()
    return archive.write(
        folder, loaded.tree, source=str(files_in(data_dir)), epoch=loaded.current, now_ms=wall_clock_ms()
    )
