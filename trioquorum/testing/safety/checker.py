"""All rules together, fed by an ensemble."""

from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from struct import Struct
from typing import Final

import trio

from trioquorum import events
from trioquorum.errors import PeerProtocolError
from trioquorum.invariants import InvariantViolation, invariant
from trioquorum.storage.database import Database
from trioquorum.testing.network import CLIENT_PORT, ELECTION_PORT, OBSERVER_MASTER_PORT, QUORUM_PORT
from trioquorum.testing.safety.history import History
from trioquorum.testing.safety.links import Links
from trioquorum.testing.safety.order import Order
from trioquorum.testing.safety.terms import LEADS, EpochsOnDisk, Memberships, Roles, SafetyView, Terms, Watched
from trioquorum.tree.data_tree import DataTree
from trioquorum.wire.records import Op
from trioquorum.wire.zxid import counter_of, epoch_of

# What clients were told: the replies that leave a client port, but for those of peers without a leader.

_REPLY: Final = Struct(">iiq")  # length, xid, zxid
_READ_ONLY_BYTES: Final = 37
"""Of a ``ConnectResponse`` with its trailing byte, for clients that asked with one."""

_WORD: Final = 0x20202020
"""No frame is so long: these four bytes are letters, a four-letter word."""


class Replies:
    """The server's bytes on one client link, of which only the headers are looked at."""

    def __init__(self) -> None:
        self._rest = b""
        self._skip = 0
        self._greeted = False
        self._read_only = False
        self._text: bool | None = None

    def asked(self, frame: bytes) -> None:
        """The client sent something: its first bytes say whether it speaks the protocol at all."""
        if self._text is None:
            self._text = len(frame) < 4 or int.from_bytes(frame[:4]) >= _WORD

    def highest_zxid(self, frame: bytes) -> int:
        """The highest zxid that a reply in ``frame`` carries, 0 if there is none."""
        if self._text is not False:
            return 0
        data = self._rest + frame if self._rest else frame
        at, size, highest = self._skip, len(data), 0
        while at + _REPLY.size <= size:
            length, _, zxid = _REPLY.unpack_from(data, at)
            if not self._greeted:
                # The answer to the connect request carries no zxid; its last byte says whether there is a leader.
                if at + 4 + length > size:
                    break
                self._greeted = True
                self._read_only = length == _READ_ONLY_BYTES and data[at + 3 + length] == 1
            elif zxid > highest and counter_of(zxid) and not self._read_only:
                highest = zxid
            at += 4 + length
        self._rest, self._skip = (data[at:], 0) if at < size else (b"", at - size)
        return highest


# Sessions end once, and their ephemerals with them.

COMMITS_PER_CHECK: Final = 64
_HEADER: Final = Struct(">qiqqi")  # TxnHeader, of which session and type are wanted


class Sessions:
    """What is known of the sessions of an ensemble."""

    def __init__(self) -> None:
        self._closed: dict[int, int] = {}
        self._at: dict[int, dict[int, int]] = {}
        self._commits: dict[int, int] = {}

    def committed(self, zxid: int, payload: bytes) -> None:
        """A transaction was committed that no peer had applied before."""
        session, cxid, _, _, kind = _HEADER.unpack_from(payload)
        # A goodbye that crosses the expiry is a transaction too, and changes nothing; the leader's own have no cxid.
        if kind == Op.CREATE_SESSION or (kind == Op.CLOSE_SESSION and not (cxid and session in self._closed)):
            before = self._closed.get(session)
            # A peer that applied more at once than the committed log holds does not tell the first of it: another peer
            # does, later.
            late = before is not None and zxid < before
            invariant(before is None or late, "a session ends once", session=session, closed=before, again=zxid)
            if kind == Op.CLOSE_SESSION:
                self._closed[session] = zxid

    def expired(self, peer: int, event: events.Event, roles: Roles) -> None:
        """A leader let a session expire."""
        if isinstance(event, events.SessionExpired):
            state = roles.of(peer).state
            leads = state in LEADS or state == "standalone"
            invariant(leads, "only a leader lets sessions expire", peer=peer, state=state, session=event.session)

    def check(self, peer: int, tree: DataTree, event: events.Event, zxid: int) -> None:
        """What ``peer`` has after ``event``, which told of commits up to ``zxid``; looks closely only now and then."""
        if isinstance(event, events.Established):
            self._compare(peer, tree, zxid)
        else:
            self._commits[peer] = count = self._commits.get(peer, 0) + 1
            if count % COMMITS_PER_CHECK:
                return
        for session in tree.ephemerals:
            invariant(
                session in tree.sessions,
                "ephemerals have a live session",
                peer=peer,
                session=session,
                zxid=zxid,
            )

    def _compare(self, peer: int, tree: DataTree, zxid: int) -> None:
        if not zxid and tree.last_zxid:
            return  # It begins with a snapshot of an unknown time, after its disk was damaged.
        known = self._at.setdefault(zxid, dict(tree.sessions))
        invariant(
            known == tree.sessions,
            "equal histories make equal sessions",
            peer=peer,
            zxid=zxid,
            differ=known.items() ^ tree.sessions.items(),
        )
        for session, paths in tree.ephemerals.items():
            gone = [path for path in sorted(paths) if path not in tree.nodes or tree.nodes[path].owner != session]
            invariant(not gone, "ephemerals have a live session", peer=peer, session=session, gone=gone)


# How peers deal with each other: they understand what the other says, and keep the one link that they need.
#
# Bugs hide well here, as the next attempt mostly goes another way.

_GIVEN_UP: Final = (events.FrameDropped, events.LearnerLeft, events.LinkDown, events.StateChanged)
"""Events whose reason tells what went wrong between two peers."""


class ProtocolRules:
    """Those of all peers. ``listening`` notes what anybody was accused of: clients are, too, and rightly so."""

    def __init__(self) -> None:
        self._accusations: set[str] = set()
        self._misunderstood: list[tuple[int, str]] = []
        self._links: Counter[tuple[int, int, str]] = Counter()
        self._lost: list[tuple[float, int, events.LinkDown]] = []
        self._sent_for_nothing: list[tuple[int, int]] = []

    @contextmanager
    def listening(self) -> Iterator[None]:
        """In this block every ``PeerProtocolError`` is noted: events tell its text, but not what it was."""

        def on_error(error: PeerProtocolError, *words: object) -> None:
            super(PeerProtocolError, error).__init__(*words)
            self._accusations.add(str(error))

        PeerProtocolError.__init__ = on_error  # type: ignore[assignment, method-assign]
        try:
            yield
        finally:
            del PeerProtocolError.__init__

    def event(self, peer: int, event: events.Event) -> None:
        """Look at what ``peer`` says."""
        if isinstance(event, _GIVEN_UP) and event.reason in self._accusations:
            self._misunderstood.append((peer, event.reason))
        if isinstance(event, events.PeerStarted):
            for link in [it for it in self._links if it[0] == peer]:
                del self._links[link]
        elif isinstance(event, events.LearnerSyncing):
            if event.mode == "SNAP" and event.learner_zxid == event.target_zxid:
                self._sent_for_nothing.append((peer, event.learner))
        elif isinstance(event, events.LinkUp):
            self._links[peer, event.peer, event.kind] += 1
        elif isinstance(event, events.LinkDown):
            self._links[peer, event.peer, event.kind] -= 1
            self._lost.append((trio.current_time(), peer, event))

    def check(self, *, oracle: bool = False, forced: bool = False) -> None:
        """Look back from where all is at rest.

        By word of an ``oracle`` one of two leads alone, and refuses the other, which still leads the epoch before.
        Where that is ``forced`` every learner gets a snapshot.

        Raises:
            InvariantViolation: somebody was not understood, got a snapshot of what it had, or two peers have several
                links of a kind.
        """
        sent = self._sent_for_nothing
        invariant(forced or not sent, "who lacks nothing gets no snapshot", leader_and_learner=sent[:3])
        invariant(oracle or not self._misunderstood, "peers understand each other", given_up=self._misunderstood[:3])
        more = {link: count for link, count in self._links.items() if count > 1}
        invariant(not more, "two peers need one link", links=more)

    def check_calm(self, since: float, until: float) -> None:
        """No link broke in this time, before which none was touched: peers notice late that one is dead.

        Raises:
            InvariantViolation: one did.
        """
        lost = [it for it in self._lost if since <= it[0] < until]
        invariant(not lost, "a sound ensemble keeps its links", lost=lost[:3])


USUAL_PORTS: Final = (CLIENT_PORT, ELECTION_PORT)


class Safety:
    """The rules of one ensemble, over all restarts of its ``peers``; without them only histories and trees are checked.

    A broken rule raises ``InvariantViolation`` in the peer that broke it, and the first one stays in ``broken``: a peer
    that is cancelled while it comes apart loses it.
    """

    def __init__(self, peers: Mapping[int, Watched] | None = None) -> None:
        self.broken: InvariantViolation | None = None
        self._peers = peers
        self._past = History(self._delivered)
        self._roles = Roles()
        view = self._view = SafetyView(peers or {})
        self._terms = Terms(view, self._roles)
        self._epochs = EpochsOnDisk(view)
        self._memberships = Memberships(view, self._terms, self._roles)
        self._order = Order(view, self._terms, self._memberships, self._past.history)
        self._links = Links(self._roles, self._order)
        self._sessions = Sessions()
        self._replies: dict[int, Replies] = {}
        self._answered = 0

    @property
    def history(self) -> list[int]:
        """zxid of every committed transaction, in order."""
        return self._past.history

    @property
    def committed_ends(self) -> set[int]:
        """Zxids up to which all is committed, told of or not."""
        return self._past.ends

    def proposed_unseen(self, zxid: int) -> None:
        """A leader proposed ``zxid``, the next one of its epoch, unseen: a test wrote it into logs."""
        self._terms.proposed[epoch_of(zxid)] = zxid

    @property
    def leaders(self) -> dict[int, int]:
        """The leader of each epoch."""
        return self._past.leaders

    def check(self, peer: int, db: Database | None, event: events.Event) -> None:
        """Look at an event of ``peer``, and at what it applied if the event tells of that; no ``db`` while it loads.

        Raises:
            InvariantViolation: a rule is broken.
        """
        try:
            self._check(peer, db, event)
        except InvariantViolation as violation:
            self.broken = self.broken or violation
            raise

    def last_steps(self, peer: int, event: events.Event) -> None:
        """Look at an event of ``peer`` while it is being stopped: a membership that it decides there counts.

        Raises:
            InvariantViolation: a rule is broken.
        """
        if self._peers is not None:
            try:
                self._memberships.event(peer, event)
            except InvariantViolation as violation:
                self.broken = self.broken or violation
                raise

    def _check(self, peer: int, db: Database | None, event: events.Event) -> None:
        if self._peers is not None:
            self._roles.event(peer, db, event)
            self._epochs.event(peer, event)
            self._terms.event(peer, event)
            self._memberships.event(peer, event)
            self._sessions.expired(peer, event, self._roles)
            if isinstance(event, events.Committed | events.Established):
                self._links.applied(peer, event.zxid)
            elif isinstance(event, events.SyncReceived) and db is not None:
                self._links.took_over(peer, db.last_zxid)
            if isinstance(event, events.Established) and event.role in ("leader", "standalone"):
                logged = self._view.logged(peer)
                invariant(
                    logged >= self._answered or self._past.is_overtaken(peer, event.epoch),
                    "what was answered outlives every leader",
                    leader=peer,
                    epoch=event.epoch,
                    answered=self._answered,
                    logged=logged,
                )
        self._past.event(peer, db, event)
        if db is not None and isinstance(event, events.Committed | events.Established):
            # What an unestablished leader sent is beyond all that is known to be committed: not to be compared.
            reached = 0 if self._past.lacks(peer) else self._past.reached(peer)
            self._sessions.check(peer, db.tree, event, reached)

    def frame(
        self, dialler: int | None, listener: int, port: int, link: int, frame: bytes, *, dialler_sends: bool
    ) -> None:
        """A frame leaves on a link to a port of peer ``listener``; ``dialler`` is ``None`` if that is no peer.

        Raises:
            InvariantViolation: it must not leave now.
        """
        try:
            self._frame(dialler, listener, port, link, frame, dialler_sends=dialler_sends)
        except InvariantViolation as violation:
            self.broken = self.broken or violation
            raise

    def _frame(
        self, dialler: int | None, listener: int, port: int, link: int, frame: bytes, *, dialler_sends: bool
    ) -> None:
        fed = port == OBSERVER_MASTER_PORT
        if port == QUORUM_PORT or fed or (port not in USUAL_PORTS and self._is_quorum_link(listener, port, link)):
            if dialler is not None and not self._view.strangers & {dialler, listener}:
                self._links.frame(link, dialler, listener, frame, learner_sends=dialler_sends, fed=fed)
        elif port == CLIENT_PORT:
            replies = self._replies.get(link)
            if replies is None:
                replies = self._replies[link] = Replies()
            if dialler_sends:
                replies.asked(frame)
            else:
                zxid = replies.highest_zxid(frame)
                if zxid > self._answered:
                    self._check_answer(listener, zxid)
                self.answered(zxid)

    def _check_answer(self, peer: int, zxid: int) -> None:
        """A client of ``peer`` is the first to be told of ``zxid``."""
        if self._peers is not None and not self._view.strangers:
            epoch = self._view.current(peer)
            leader = self._terms.leader_of(epoch)
            if leader is not None:
                self._order.answers(peer, leader, epoch, zxid)

    def _is_quorum_link(self, listener: int, port: int, link: int) -> bool:
        """Whether learners come there; a link stands while its listener moves elsewhere."""
        return self._links.knows(link) or self._view.is_quorum_port(listener, port)

    def answered(self, zxid: int) -> None:
        """A client was told of transaction ``zxid``: from now on no peer may lead without it."""
        self._answered = max(self._answered, zxid)

    def by_hand(self, peer: int) -> None:
        """From now on ``peer`` is no server but played by a test: what others base on its word is not judged."""
        self._view.strangers.add(peer)

    def wiped(self, peer: int) -> None:
        """``peer``, which is down, has lost its disk and will begin with an empty one."""
        self._past.wiped(peer)
        self._epochs.wiped(peer)
        self._terms.wiped(peer)
        self._memberships.wiped(peer)
        self._order.wiped(peer)

    def _delivered(self, zxid: int, payload: bytes) -> None:
        self._sessions.committed(zxid, payload)
        if self._peers is not None and not self._view.strangers:
            self._terms.check_delivered(zxid)
