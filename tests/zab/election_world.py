"""Several election machines and the messages between them, without Trio."""

from collections.abc import Iterable

from trioquorum.wire.election import Notification, PeerState
from trioquorum.zab.election import Election
from trioquorum.zab.quorum import Member, QuorumConfig
from trioquorum.zab.votes import (
    ConnectAll,
    Done,
    Effect,
    FetchHistory,
    Send,
    SendAgain,
    SendAll,
    SendHistory,
    Settle,
    Wait,
)


def members(
    voters: Iterable[int],
    observers: Iterable[int] = (),
    groups: dict[int, int] | None = None,
    weights: dict[int, int] | None = None,
) -> list[Member]:
    voters = set(voters)
    return [
        Member(
            id=sid,
            quorum=f"memory://p{sid}:1",
            election=f"memory://p{sid}:2",
            role="participant" if sid in voters else "observer",
            weight=(weights or {}).get(sid, 1),
            group=(groups or {}).get(sid),
        )
        for sid in sorted(voters.union(observers))
    ]


class World:
    """Election machines by peer id; ``wire`` holds the messages in flight, oldest first."""

    def __init__(self, config: QuorumConfig, resend_ms_min: int = 200, resend_ms_max: int = 60_000) -> None:
        self.config = config
        self._resend_ms = {"resend_ms_min": resend_ms_min, "resend_ms_max": resend_ms_max}
        self.zxids = dict.fromkeys(config.members, 0)
        self.epochs = dict.fromkeys(config.members, 0)
        self.machines: dict[int, Election] = {}
        self.timers: dict[int, Wait | Settle] = {}
        self.done: dict[int, Done] = {}
        self.wire: list[tuple[int, int, Notification]] = []
        self.effects: list[tuple[int, Effect]] = []
        self.cut: set[tuple[int, int]] = set()  # sender and receiver whose messages are lost

    def look(self, sid: int, *, strict: bool = False, withdrawn: bool = False, extra_settle_ms: int = 0) -> None:
        """Start an election on peer ``sid``, starting the peer first if necessary."""
        if sid not in self.machines:
            self.machines[sid] = Election(sid, self.config, **self._resend_ms)
            # Links come up, and begin with the present votes.
            for other, machine in sorted(self.machines.items()):
                if other != sid:
                    self.wire += [(other, sid, each.note) for each in machine.link_up(sid) if isinstance(each, Send)]
        self.done.pop(sid, None)
        effects = self.machines[sid].start_round(
            self.zxids[sid], self.epochs[sid], strict=strict, withdrawn=withdrawn, extra_settle_ms=extra_settle_ms
        )
        self._perform(sid, effects)

    def crash(self, sid: int) -> None:
        self.machines.pop(sid)
        self.timers.pop(sid, None)
        self.done.pop(sid, None)
        self.wire = [(frm, to, note) for frm, to, note in self.wire if sid not in (frm, to)]

    def link_down(self, sid: int, other: int) -> None:
        """Notify peer ``sid`` that its link to ``other`` has closed."""
        self._perform(sid, self.machines[sid].link_down(other))

    def link_up(self, sid: int, other: int) -> None:
        self._perform(sid, self.machines[sid].link_up(other))

    def deliver(self, index: int = 0) -> None:
        frm, to, note = self.wire.pop(index)
        self.hear(to, frm, note)

    def hear(self, to: int, frm: int, note: Notification) -> None:
        if to in self.machines:
            self._perform(to, self.machines[to].on_notification(frm, note))

    def deliver_all(self) -> None:
        """Deliver messages until none is in flight; fail on an endless exchange of replies."""
        size = len(self.config.members)
        bound = 30 * size**2 + 3 * size * len(self.wire)
        for _ in range(bound):
            if not self.wire:
                return
            self.deliver()
        raise AssertionError(f"still talking after {bound} messages")

    def timer_ends(self, sid: int, *, queue_idle: bool = True) -> None:
        machine = self.machines[sid]
        if isinstance(self.timers.pop(sid), Settle):
            self._perform(sid, machine.on_settle_timeout())
        else:
            self._perform(sid, machine.on_timeout(queue_idle))

    def answer_oracle(self, sid: int, *, lead: bool) -> None:
        self._perform(sid, self.machines[sid].on_oracle_reply(lead=lead))

    def looking(self) -> list[int]:
        return [sid for sid, machine in sorted(self.machines.items()) if machine.state is PeerState.LOOKING]

    def _perform(self, sid: int, effects: Iterable[Effect]) -> None:
        for effect in effects:
            self.effects.append((sid, effect))
            match effect:
                case Send(to, note):
                    self._send(sid, to, note)
                case SendAll(sids, note) | SendAgain(sids, note):
                    for to in sids:
                        self._send(sid, to, note)
                case Wait() | Settle():
                    self.timers[sid] = effect
                case Done():
                    self.timers.pop(sid, None)
                    self.done[sid] = effect
                case FetchHistory(lender, epoch, zxid):
                    assert (epoch, zxid) == (self.epochs[lender], self.zxids[lender])
                    assert (epoch, zxid) > (self.epochs[sid], self.zxids[sid])
                    self.epochs[sid], self.zxids[sid] = epoch, zxid
                    self.look(sid)
                case SendHistory():
                    self.look(sid, strict=True)
                case ConnectAll():
                    pass

    def _send(self, frm: int, to: int, note: Notification) -> None:
        assert frm != to
        if to in self.machines and (frm, to) not in self.cut:
            self.wire.append((frm, to, note))
