"""The interpreter of the scripts that test the election machine."""

import msgspec

from tests.protocol.scripts.runner import Command
from tests.zab.election_world import World, members
from trioquorum.events import CandidacyWithdrawn, RoundStarted, VoteChanged, VoteHeard
from trioquorum.wire.election import Connectivity, Notification, PeerState
from trioquorum.zab.election import Election
from trioquorum.zab.quorum import QuorumConfig
from trioquorum.zab.votes import (
    NO_VOTE,
    AskOracle,
    ConnectAll,
    Done,
    Effect,
    FetchHistory,
    NewerConfigSeen,
    Observe,
    ReportLooking,
    Send,
    SendAgain,
    SendAll,
    SendHistory,
    Settle,
    Vote,
    Wait,
)


class ElectionStage:
    """The commands of the election scripts. By default, every effect is shown, without connectivity reports."""

    def __init__(self) -> None:
        self.world = World(QuorumConfig(members([1])))
        self.brief = self.verbose = False
        self.shown = 0

    def __call__(self, command: Command) -> str:
        extra = getattr(self, f"do_{command.name.replace('-', '_')}")(command)
        new, self.shown = self.world.effects[self.shown :], len(self.world.effects)
        lines = [f"{sid}: {line}" for sid, effect in new if (line := self.line(effect))]
        return "\n".join([*lines, *([extra] if extra else [])])

    def do_brief(self, _: Command) -> None:
        """From now on, show only changed votes and results."""
        self.brief = True

    def do_verbose(self, _: Command) -> None:
        """From now on, show every effect, and the connectivity report of each notification."""
        self.brief, self.verbose = False, True

    def do_peers(self, command: Command) -> None:
        """Create the ensemble: ``peers 1,2,3 observers=4 zxid=1:0x5,2:0x7 epoch=1:2 group=1:1,2:1 weight=1:0``."""
        voters, options = numbers(command.words[0]), command.options
        observers = numbers(options.get("observers", ""))
        config = QuorumConfig(
            members(voters, observers, mapping(options.get("group")), mapping(options.get("weight"))),
            int(options.get("version", "0"), 16),
        )
        self.world = World(config)
        self.world.zxids |= mapping(options.get("zxid"))
        self.world.epochs |= mapping(options.get("epoch"))
        self.shown = 0

    def do_data(self, command: Command) -> None:
        """Set the peers' last zxids and epochs: ``data zxid=3:0x9 epoch=3:1``."""
        self.world.zxids |= mapping(command.options.get("zxid"))
        self.world.epochs |= mapping(command.options.get("epoch"))

    def do_reconfig(self, command: Command) -> None:
        """Give a peer a newer, uncommitted configuration: ``reconfig 1 last_seen=1,2,4 version=100``."""
        (sid,) = numbers(command.words[0])
        newer = QuorumConfig(members(numbers(command.options["last_seen"])), int(command.options["version"], 16))
        self.world.machines.setdefault(sid, Election(sid, self.world.config)).set_configs(self.world.config, newer)

    def do_oracle(self, command: Command) -> None:
        """Give a peer an oracle (``oracle 1``), or answer whether it may lead alone (``oracle 1 yes``, ``oracle 1
        no``).
        """
        (sid,) = numbers(command.words[0])
        if len(command.words) == 1:
            self.world.machines[sid] = Election(sid, self.world.config, oracle=True)
        else:
            self.world.answer_oracle(sid, lead=command.words[1] == "yes")

    def do_look(self, command: Command) -> None:
        """Start an election: ``look 1,2``, or after a failed term ``look 3 withdrawn``."""
        for sid in numbers(command.words[0]):
            self.world.look(sid, withdrawn="withdrawn" in command.words)

    def do_look_deaf(self, command: Command) -> None:
        """Start an election in strict mode, as a leader does after receiving nothing for too long: ``look-deaf 3``."""
        for sid in numbers(command.words[0]):
            self.world.look(sid, strict=True)

    def do_crash(self, command: Command) -> None:
        for sid in numbers(command.words[0]):
            self.world.crash(sid)

    def do_down(self, command: Command) -> None:
        """Notify peer 1 that its link to peer 3 has closed: ``down 1-3``. ``up 1-3`` restores the link."""
        for pair in command.words:
            self.world.link_down(*map(int, pair.split("-")))

    def do_up(self, command: Command) -> None:
        for pair in command.words:
            self.world.link_up(*map(int, pair.split("-")))

    def do_abandon(self, command: Command) -> None:
        for sid in numbers(command.words[0]):
            self.world.machines[sid].abandon()
            self.world.timers.pop(sid, None)

    def do_end_role(self, command: Command) -> None:
        """End a peer's role without starting the next round: ``end-role 1``."""
        self.world.machines[int(command.words[0])].end_role()

    def do_followers(self, command: Command) -> None:
        """Record the followers of a leader, including itself: ``followers 3 1,3``."""
        self.world.machines[int(command.words[0])].set_followers(numbers(command.words[1]))

    def do_epoch(self, command: Command) -> None:
        """Record that peers have established an epoch: ``epoch 1,2 7``."""
        for sid in numbers(command.words[0]):
            self.world.machines[sid].set_peer_epoch(int(command.words[1], 0))

    def do_take(self, command: Command) -> None:
        """Give a peer a role without an election: ``take 1 leading leader=1 round=1``."""
        (sid,) = numbers(command.words[0])
        leader, zxid, round_, epoch = (
            int(command.options.get(key, "0"), 0) for key in ("leader", "zxid", "round", "epoch")
        )
        self.world.machines.setdefault(sid, Election(sid, self.world.config)).settled(
            PeerState[command.words[1].upper()], Vote(leader, zxid, round_, epoch)
        )

    def do_deliver(self, command: Command) -> None:
        """Deliver all messages until none is left, or the oldest one of each given pair: ``deliver [1>2 ...]``."""
        if not command.words:
            self.world.deliver_all()
        for pair in command.words:
            self.world.deliver(self.index(pair))

    def do_lose(self, command: Command) -> None:
        """Drop all messages in flight, or those of the given pairs: ``lose [1>2 ...]``."""
        pairs = [tuple(map(int, word.split(">"))) for word in command.words]
        self.world.wire = [entry for entry in self.world.wire if pairs and entry[:2] not in pairs]

    def do_cut(self, command: Command) -> None:
        """Replace the set of cut links, one-way or two-way: ``cut [1>2 3-4 ...]``."""
        ways = [tuple(map(int, word.replace("-", ">").split(">"))) for word in command.words]
        self.world.cut = {(a, b) for a, b in ways} | {
            (b, a) for word, (a, b) in zip(command.words, ways, strict=True) if "-" in word
        }

    def do_note(self, command: Command) -> None:
        """Inject a notification: ``note 2>1 looking leader=2 zxid=0x0 round=1 epoch=0 version=2 config=...``.

        Like a ZooKeeper server's, it has no connectivity report. ``receives=1,3`` adds one, and the sender's server
        list. The report's other fields are ``quorum strict elected=1,2 partner=1``; its history is that of the vote.
        """
        frm, to = map(int, command.words[0].split(">"))
        options = command.options
        note = self.note(command.words[1], options)
        if "receives" in options:
            report = Connectivity(
                receives=tuple(numbers(options["receives"])),
                zxid=note.zxid,
                peer_epoch=note.peer_epoch,
                has_quorum="quorum" in command.words,
                strict="strict" in command.words,
                elected=tuple(numbers(options.get("elected", ""))),
                partner=int(options.get("partner", "-1")),
            )
            note = msgspec.structs.replace(note, connectivity=report, config=note.config or self.world.config.text())
        self.world.hear(to, frm, note)

    def do_late(self, command: Command) -> None:
        """Fire both timers of a peer although it has cancelled them: ``late 1``."""
        for sid in numbers(command.words[0]):
            assert sid not in self.world.timers
            machine = self.world.machines[sid]
            assert machine.on_timeout(queue_idle=True) == machine.on_settle_timeout() == []

    def do_replaced(self, command: Command) -> None:
        """Fire the kind of timer that the peer's pending timer has replaced, which must do nothing: ``replaced 1``."""
        for sid in numbers(command.words[0]):
            machine, is_settling = self.world.machines[sid], isinstance(self.world.timers[sid], Settle)
            assert (machine.on_timeout(queue_idle=True) if is_settling else machine.on_settle_timeout()) == []

    def do_silence(self, command: Command) -> None:
        for sid in numbers(command.words[0]):
            assert isinstance(self.world.timers[sid], Wait)
            self.world.timer_ends(sid, queue_idle="busy" not in command.words)

    def do_settle(self, command: Command) -> None:
        for sid in numbers(command.words[0]):
            assert isinstance(self.world.timers[sid], Settle)
            self.world.timer_ends(sid)

    def do_later(self, command: Command) -> None:
        """Fire the peers' pending timers, of either kind: ``later 1,2``."""
        for sid in numbers(command.words[0]):
            self.world.timer_ends(sid)

    def do_states(self, _: Command) -> str:
        return "\n".join(
            f"{sid} {machine.state.name.lower()}"
            + ("" if machine.state is PeerState.LOOKING else f" {machine.current_vote.leader}")
            + f" round {machine.round}"
            for sid, machine in sorted(self.world.machines.items())
        )

    def index(self, pair: str) -> int:
        frm, to = map(int, pair.split(">"))
        return next(i for i, entry in enumerate(self.world.wire) if entry[:2] == (frm, to))

    @staticmethod
    def note(state: str, options: dict[str, str]) -> Notification:
        return Notification(
            state=PeerState[state.upper()],
            leader=NO_VOTE if options["leader"] == "none" else int(options["leader"]),
            zxid=int(options.get("zxid", "0"), 0),
            round=int(options.get("round", "1"), 0),
            peer_epoch=int(options.get("epoch", "0"), 0),
            version=int(options.get("version", "2")),
            config=options.get("config"),
        )

    def line(self, effect: Effect) -> str:
        match effect:
            case Done(vote, state, voters):
                by = ",".join(map(str, sorted(voters)))
                return f"done: {state.name.lower()} {show(vote.leader)} round {vote.round}, agreed: {by}"
            case FetchHistory(sid):
                return f"takes the history of {sid}"
            case SendHistory(sid):
                return f"lends its history to {sid}"
            case Observe(VoteChanged() as event):
                return f"votes {show(event.leader)} in round {event.round}: {event.because}"
            case Send(_, note) | SendAll(_, note) | SendAgain(_, note) if self.verbose and not self.brief:
                return f"{self.detail(effect)} ({describe_connectivity(note.connectivity)})"
        return "" if self.brief else self.detail(effect)

    @staticmethod
    def detail(effect: Effect) -> str:
        match effect:
            case Send(sid, note):
                return f"send {sid}: {text(note)}"
            case SendAll(sids, note):
                return f"send {','.join(map(str, sids))}: {text(note)}"
            case SendAgain(sids, note):
                return f"send {','.join(map(str, sids))} again: {text(note)}"
            case Wait(ms):
                return f"wait {ms} ms"
            case Settle(ms):
                return f"settle {ms} ms"
            case ConnectAll():
                return "connect all"
            case AskOracle():
                return "ask the oracle"
            case ReportLooking(sid):
                return f"report that {sid} looks"
            case NewerConfigSeen(sid, version, _):
                return f"{sid} knows configuration {version:x}"
            case Observe(RoundStarted() as event):
                return f"round {event.round}"
            case Observe(CandidacyWithdrawn()):
                return "withdraws"
            case Observe(VoteHeard() as event):
                return f"heard {event.sender} {event.state} {show(event.leader)}: {event.outcome}"
        raise AssertionError(effect)


def numbers(text: str) -> list[int]:
    return [int(word) for word in text.split(",") if word]


def mapping(text: str | None) -> dict[int, int]:
    pairs = (word.split(":") for word in (text or "").split(",") if word)
    return {int(sid): int(value, 0) for sid, value in pairs}


def show(number: int) -> str:
    return "none" if number == NO_VOTE else str(number)


def text(note: Notification) -> str:
    zxid = "none" if note.zxid == NO_VOTE else f"{note.zxid:#x}"
    return f"{note.state.name.lower()} {show(note.leader)} zxid {zxid} epoch {show(note.peer_epoch)} round {note.round}"


def describe_connectivity(report: Connectivity | None) -> str:
    """Return a connectivity report in the syntax of the ``note`` command."""
    if report is None:
        return "no report"
    fields = {
        f"receives={','.join(map(str, report.receives))}": True,
        "quorum": report.has_quorum,
        "strict": report.strict,
        f"elected={','.join(map(str, report.elected))}": report.elected,
        f"partner={report.partner}": report.partner != -1,
    }
    return " ".join(field for field, is_set in fields.items() if is_set)
