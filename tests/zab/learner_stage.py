"""The interpreter of the scripts that test the learner's state machine, and their notation for packets and effects."""

from tests.protocol.scripts.runner import Command
from tests.zab.kit import config, payload, reconfig_payload, show, show_all, zx
from trioquorum.errors import PeerProtocolError
from trioquorum.invariants import InvariantViolation
from trioquorum.wire.moves import encode_moves
from trioquorum.wire.quorum import (
    PacketType,
    QuorumPacket,
    decode_ack_epoch,
    decode_learner_info,
    encode_revalidate_reply,
)
from trioquorum.wire.txn import payload_zxid
from trioquorum.zab import learner_effects as effects
from trioquorum.zab.learner import Learner
from trioquorum.zab.learner_effects import Effect

CARRIERS = (PacketType.PROPOSAL, PacketType.INFORM)

ACTIVATES = (PacketType.COMMITANDACTIVATE, PacketType.INFORMANDACTIVATE)


def packet(text: str) -> QuorumPacket:
    """Parse a packet such as ``PROPOSAL:1.5``; ``/1.6`` gives it another transaction, and ``/none`` no payload.

    ``PROPOSAL:1.5/members+1+2`` proposes a configuration, ``COMMITANDACTIVATE:1.5/2`` commits it with leader 2, and
    ``INFORMANDACTIVATE:1.5/2/members+1+2`` does both. ``NEWLEADER:2.0/1.5/members+1+2`` carries configuration 1.5,
    ``UPTODATE:0/1.5`` marks it as committed, and ``UPTODATE:0/cut`` has a truncated payload.
    ``PROPOSAL:1.5/1.6/members+1+2`` has a version that differs from its zxid. ``REVALIDATE:session/yes`` is a
    revalidation reply. A number instead of a name gives any other packet type.
    """
    name, _, rest = text.partition(":")
    number, _, extra = rest.partition("/")
    kind = int(name) if name.isdigit() else PacketType[name]
    if kind == PacketType.REVALIDATE:
        return QuorumPacket(kind, -1, encode_revalidate_reply(int(number), valid=extra == "yes"))
    zxid = zx(number or "0")
    if "members" in extra or kind in ACTIVATES or (extra and kind == PacketType.UPTODATE):
        return QuorumPacket(kind, zxid, config_data(kind, zxid, extra))
    if kind == PacketType.MOVED:
        return QuorumPacket(kind, zxid, encode_moves(None, ()))
    if kind in CARRIERS:
        return QuorumPacket(kind, zxid, None if extra == "none" else payload(zx(extra or number)))
    return QuorumPacket(kind, zxid)


def config_data(kind: int, zxid: int, extra: str) -> bytes | None:
    """Return the payload of a packet that carries a configuration."""
    first, _, rest = extra.partition("/")
    listed = rest or first
    version = zx(first) if rest and kind not in ACTIVATES else zxid
    proposed = config(*map(int, listed.split("+")[1:]), version=version) if "members" in listed else None
    if kind == PacketType.UPTODATE:
        return b"\0" * 4 if first == "cut" else zx(first).to_bytes(8)
    if kind == PacketType.NEWLEADER:
        return proposed.text().encode() if proposed else None
    designated = int(first).to_bytes(8) if kind in ACTIVATES and first else b""
    return (designated + (reconfig_payload(zxid, proposed) if proposed else b"")) or None


def show_effect(effect: Effect) -> str:
    match effect:
        case effects.Log(records) | effects.Commit(records):
            assert [payload_zxid(payload) for _, payload in records] == [zxid for zxid, _ in records]
            return f"{type(effect).__name__} {show_all(zxid for zxid, _ in records)}"
        case effects.SendPacket(sent):
            return f"Send {show_packet(sent)}"
        case effects.Truncate(zxid) | effects.LoadSnapshot(zxid) | effects.AnswerPing(zxid):
            return f"{type(effect).__name__} {show(zxid)}"
        case effects.SetAcceptedEpoch(epoch) | effects.SetCurrentEpoch(epoch) | effects.Established(epoch):
            return f"{type(effect).__name__} {epoch}"
        case effects.SetLastSeen(proposed) | effects.TakeConfig(proposed):
            return f"{type(effect).__name__} {sorted(proposed.voters)} of {show(proposed.version)}"
        case effects.Activate(active, designated, applied):
            leader = "" if designated is None else f", led by {designated}"
            applies = "" if applied is None else f", apply {show(payload_zxid(applied))}"
            return f"Activate {sorted(active.voters)} of {show(active.version)}{leader}{applies}"
        case effects.Revalidated(session, valid):
            return f"Revalidated {session} {'yes' if valid else 'no'}"
        case _:
            return type(effect).__name__


def show_packet(sent: QuorumPacket) -> str:
    text = f"{PacketType(sent.type).name} {show(sent.zxid)}"
    if sent.type == PacketType.ACKEPOCH:
        text += f" currentEpoch={decode_ack_epoch(sent.data or b'')}"
    elif sent.type in (PacketType.FOLLOWERINFO, PacketType.OBSERVERINFO):
        info = decode_learner_info(sent.data or b"")
        text += f" peer={info.server_id} protocol={info.protocol_version:#x} config={info.config_version:#x}"
    return text


def make_learner(
    *, observer: bool = False, accepted: int = 1, current: int = 1, last: str = "1.5", version: int = 0
) -> Learner:
    return Learner(
        2,
        observer=observer,
        accepted_epoch=accepted,
        current_epoch=current,
        last_zxid=zx(last),
        config_version=version,
    )


class LearnerStage:
    """Commands of the learner's scripts."""

    def __init__(self) -> None:
        self.machine = make_learner()

    def run(self, command: Command) -> str:
        try:
            answer: str = getattr(self, command.name)(*command.words, **command.options)
        except (PeerProtocolError, InvariantViolation) as error:
            return f"{type(error).__name__}: {error}"
        return answer

    def learner(
        self, role: str = "", *, accepted: str = "1", current: str = "1", last: str = "1.5", config: str = "0"
    ) -> str:
        """Create a new learner and show its first packet."""
        self.machine = make_learner(
            observer=role == "observer", accepted=int(accepted), current=int(current), last=last, version=int(config, 0)
        )
        return show_packet(self.machine.first_packet())

    def receive(self, *packets: str) -> str:
        """Pass one batch of packets to the learner and show its effects."""
        return "\n".join(map(show_effect, self.machine.receive_batch([packet(text) for text in packets])))

    def join(self, role: str = "", *, last: str = "1.5") -> str:
        """Start over as a learner that already serves under the leader of epoch 2, in sync with it."""
        self.machine = make_learner(observer=role == "observer", last=last)
        batch = ["LEADERINFO:2.0", f"DIFF:{last}", "NEWLEADER:2.0", "UPTODATE"]
        self.machine.receive_batch([packet(text) for text in batch])
        return self.phase()

    def loaded(self) -> str:
        self.machine.snapshot_loaded()
        return self.phase()

    def flushed(self, zxid: str) -> str:
        ack = self.machine.acknowledge(zx(zxid))
        return f"flushed {zxid}: {show_packet(ack) if ack else 'no ACK'}"

    def counts(self) -> str:
        """Show the zxids that the learner commits early, because it and the leader have logged them."""
        return f"counts {show_all(zxid for zxid, _ in self.machine.commit_early())}"

    def phase(self) -> str:
        return self.machine.phase.value

    def synced(self) -> str:
        machine = self.machine
        return f"by {machine.sync_mode} to {show(machine.sync_zxid)} with {machine.synced_proposals} transactions"
