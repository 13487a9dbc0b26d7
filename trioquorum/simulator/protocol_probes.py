"""Probes servers with raw protocol conversations and four-letter words."""

from collections import Counter
from collections.abc import Awaitable, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Final

import anyio
import trio

from trioquorum.client import Client, Dial, connect
from trioquorum.client.four_letter import read_mntr, read_srvr
from trioquorum.errors import Code, RequestFailed
from trioquorum.invariants import InvariantViolation, invariant
from trioquorum.testing.ensemble import MemoryEnsemble
from trioquorum.testing.network import CLIENT_PORT, LinkStream, dial_over, node_name
from trioquorum.transport import Address
from trioquorum.wire.client import frame
from trioquorum.wire.jute import Record
from trioquorum.wire.records import (
    Acl,
    AuthRequest,
    ClientInfo,
    ConnectRequest,
    ConnectResponse,
    CreateRequest,
    DataResponse,
    EventType,
    MultiHeader,
    Op,
    PathRequest,
    PathVersionRequest,
    PathWatchRequest,
    Perm,
    ReplyHeader,
    RequestHeader,
    SetWatches,
    WatcherEvent,
    WhoAmIResponse,
    Xid,
)
from trioquorum.wire.zxid import hexadecimal

PROBE_NODE: Final = "questioner"
REPLY_TIMEOUT_S: Final = 10.0
CONNECT_INTERVAL_S: Final = 0.2
"""Pause between two connections, because servers may throttle new connections."""

NO_SESSION: Final = ConnectResponse(0, 0, 0, bytes(16))
"""The credentials of a client that has no session yet."""

_SESSION_TIMEOUT_MS: Final = 5_000
_FRAME_BYTES_MAX: Final = 1 << 20

CONVERSATION_PATH: Final = "/asked"
GONE_PATH: Final = "/asked/gone"
DATA: Final = b"much" * 17_000
_CREDENTIALS: Final = b"asker:secret"
_OPEN: Final = [Acl(Perm.ALL, "world", "anyone")]
_LONG_ACL: Final = [*(Acl(Perm.ALL, "digest", f"other:{number}") for number in range(40)), Acl(Perm.ALL, "auth", "")]
"""An ACL long enough to be checked by set lookup instead of a linear scan."""

_READS: Final = 12
"""With this many reads queued after a write, servers estimate the size of their replies."""


def _part(op: Op, path: str) -> bytes:
    return MultiHeader(op, False, -1).encode() + PathWatchRequest(path, False).encode()


def _create(path: str, data: bytes, acl: list[Acl]) -> bytes:
    return CreateRequest(path, data, acl, 0).encode()


_MULTI_END: Final = MultiHeader(-1, True, -1).encode()
_AUTH_REQUEST: Final = AuthRequest(0, "digest", _CREDENTIALS).encode()
_READ: Final = PathWatchRequest(CONVERSATION_PATH, False).encode()

CONVERSATION: Final[Sequence[tuple[int, int, bytes, Code]]] = (
    (Xid.AUTH, Op.AUTH, _AUTH_REQUEST, Code.OK),
    (1, Op.CREATE, _create(CONVERSATION_PATH, DATA, _LONG_ACL), Code.OK),
    *((number, Op.GET_DATA, _READ, Code.OK) for number in range(2, 2 + _READS)),
    (
        20,
        Op.MULTI_READ,
        _part(Op.GET_DATA, CONVERSATION_PATH) + _part(Op.GET_CHILDREN, GONE_PATH) + _MULTI_END,
        Code.OK,
    ),
    (21, Op.MULTI_READ, b"no parts", Code.MARSHALLINGERROR),
    (22, Op.GET_DATA, b"\0", Code.MARSHALLINGERROR),
    (23, Op.WHO_AM_I, b"", Code.OK),
    (Xid.SET_WATCHES, Op.SET_WATCHES, SetWatches(0, [GONE_PATH], [CONVERSATION_PATH], [GONE_PATH]).encode(), Code.OK),
    (Xid.SET_WATCHES, Op.SET_WATCHES, b"\0", Code.MARSHALLINGERROR),
    (24, Op.CREATE, _create(GONE_PATH, b"", _OPEN), Code.OK),
    (25, Op.DELETE, PathVersionRequest(GONE_PATH, -1).encode(), Code.OK),
    (26, Op.DELETE, PathVersionRequest(CONVERSATION_PATH, -1).encode(), Code.OK),
    (27, Op.GET_EPHEMERALS, PathRequest("/").encode(), Code.OK),
    (28, Op.CLOSE_SESSION, b"", Code.OK),
)
"""The xid, opcode, body and expected result code of each request."""

_EVENTS: Final = (
    (EventType.NODE_DELETED, GONE_PATH),
    (EventType.NODE_CREATED, CONVERSATION_PATH),
    (EventType.NODE_DELETED, GONE_PATH),
)
"""The missed events that setWatches must send at once: for data watches, exists watches, then child watches."""


async def answer(ensemble: MemoryEnsemble, peer: int, asked: bytes) -> bytes:
    """Send ``asked`` to a peer's client port, and return everything received until the server closes the connection.

    Raises:
        InvariantViolation: the server does not close it.
    """
    address = Address("memory", node_name(peer), CLIENT_PORT)
    told = b""
    await trio.sleep(CONNECT_INTERVAL_S)
    with trio.move_on_after(REPLY_TIMEOUT_S):
        link = await ensemble.network.transport(PROBE_NODE).connect(address, frame_bytes_max=_FRAME_BYTES_MAX)
        async with LinkStream(link) as stream:
            await stream.send(asked)
            try:
                while True:
                    told += await stream.receive()
            except anyio.EndOfStream:
                return told
    raise InvariantViolation(
        f"a server closes the connection after its last reply: peer={peer} asked={asked!r} answer={told!r}"
    )


async def replies(
    ensemble: MemoryEnsemble, peer: int, held: ConnectResponse, asked: Iterable[tuple[int, int, bytes]]
) -> tuple[ConnectResponse, list[bytes]]:
    """Connect with the session ``held`` and pipeline the requests ``asked``; return the granted session and the
    replies.
    """
    greeting = ConnectRequest(0, 0, _SESSION_TIMEOUT_MS, held.session, held.password).encode() + b"\0"
    requests = [frame(RequestHeader(xid, op).encode() + body) for xid, op, body in asked]
    told = await answer(ensemble, peer, frame(greeting) + b"".join(requests))
    frames = []
    while told:
        size = 4 + int.from_bytes(told[:4])
        frames.append(told[4:size])
        told = told[size:]
    return (ConnectResponse.decode_from(frames[0], 0)[0] if frames else NO_SESSION), frames[1:]


async def check_conversation(ensemble: MemoryEnsemble, peer: int) -> None:
    """Pipeline all of ``CONVERSATION`` to a peer and check the replies.

    Raises:
        InvariantViolation: a reply is wrong or out of order.
    """
    _, frames = await replies(ensemble, peer, NO_SESSION, [asked[:3] for asked in CONVERSATION])
    heads = [ReplyHeader.decode_from(told, 0) for told in frames]
    events = [told[at:] for told, (head, at) in zip(frames, heads, strict=True) if head.xid == Xid.NOTIFICATION]
    answers = {head.xid: told[at:] for told, (head, at) in zip(frames, heads, strict=True)}
    seen = [(head.xid, Code(head.err).name) for head, _ in heads if head.xid != Xid.NOTIFICATION]
    wanted = [(int(xid), code.name) for xid, _, _, code in CONVERSATION]
    wrong = [pair for pair in zip(seen, wanted, strict=False) if pair[0] != pair[1]]
    invariant(seen == wanted, "all requests are answered in order", peer=peer, wrong=wrong[:3], told=len(seen))
    shown = [(it.type, it.path) for it, _ in (WatcherEvent.decode_from(event, 0) for event in events)]
    invariant(tuple(shown) == _EVENTS, "setWatches sends the missed events", peer=peer, told=shown)
    _same_reply(peer, "who I am", answers[23], WhoAmIResponse([ClientInfo("digest", "asker")]))
    data = {DataResponse.decode_from(answers[xid], 0)[0].data for xid in range(2, 2 + _READS)}
    invariant(data == {DATA}, "reads return the written data", peer=peer, told=[len(it or b"") for it in data])


def _same_reply(peer: int, about: str, told: bytes, expected: Record) -> None:
    invariant(told == expected.encode(), "a server's reply is correct", peer=peer, about=about, told=told)


# Probes of an idle ensemble: four-letter words and unusual requests.

USERS: Final = MappingProxyType({"questioner": "has a password"})
"""The SASL users and their passwords."""

PATH: Final = "/questioned"
REFUSED: Final = (
    (1, 77, b"", Code.UNIMPLEMENTED),
    (Xid.AUTH, Op.AUTH, AuthRequest(0, "x509", b"").encode(), Code.AUTHFAILED),
)
"""Requests that end a connection: an unknown opcode, and invalid credentials."""

ALL_WORDS_TICK_MS: Final = 2000
"""Only ensembles with this tick time get every four-letter word; shorter ticks would cost many pings meanwhile."""

FAR_AHEAD: Final = 1000
"""More transactions or versions than any run produces."""
_CLOSE_TWICE: Final = (Op.CLOSE_SESSION, Op.CLOSE_SESSION)


async def check(ensemble: MemoryEnsemble, *, alone: bool, throttled: bool = False) -> None:
    """Probe every peer of an idle ensemble that has no sessions. ``alone``: the peer is a standalone server.

    ``throttled`` servers refuse requests that wait too long (client-protocol §18), so they get no pipelined ones.

    Raises:
        InvariantViolation: a reply is wrong.
    """
    leader = await ensemble.wait_serving()
    terms = {peer: term for peer in ensemble.running() if (term := ensemble.peers[peer].established) is not None}
    roles = Counter(term.role for term in terms.values())
    if not ensemble.peers[leader].config.leader_serves:
        del terms[leader]
    fed = 0
    for peer, term in terms.items():
        said = read_srvr(await _four_letter_word(ensemble, peer, "srvr"))
        told = read_mntr(
            await _four_letter_word(ensemble, peer, "mntr")
        )  # Last: a container may be deleted at any time.
        tree = ensemble.peers[peer].database.tree
        expected: dict[str, object] = dict.fromkeys(_IDLE_METRICS, 0)
        expected |= {"znode_count": len(tree.nodes) + 1, "last_zxid": tree.last_zxid}
        _check_fields(peer, {"role": said.role}, {"role": "standalone" if alone else term.role})
        if not alone:
            expected["quorum_size"] = len(ensemble.peers[leader].configs[0].voters)
            fed += told.get("synced_observers", 0)
        if peer == leader and not alone:
            expected |= {"synced_followers": roles["follower"], "pending_syncs": 0}
        _check_fields(peer, told, expected)
    invariant(
        leader not in terms or fed == roles["observer"], "every observer has exactly one master", fed=fed, roles=roles
    )
    for peer, other in zip(terms, [*terms][1:] + [*terms][:1], strict=True):
        local = ensemble.peers[peer].config.local_sessions and not alone
        await _check_refused_requests(ensemble, peer, peer if local else other, local=local)
        await _check_client_ahead_is_refused(ensemble, peer)
        if not throttled:
            await check_conversation(ensemble, peer)
    if terms and ensemble.peers[leader].config.tick_time_ms == ALL_WORDS_TICK_MS:
        await _check_four_letter_words(ensemble, max(terms))
    _check_same_config(ensemble, terms)
    await _check_sasl_login(ensemble)
    if not alone:  # A standalone server has no membership to change.
        await _check_reconfig_needs_auth(ensemble)


def _check_same_config(ensemble: MemoryEnsemble, peers: Iterable[int]) -> None:
    """Check that all peers have the same configuration, whether from a commit, a synchronization or joining."""
    known = {f"peer_{peer}": [config.text() for config in ensemble.peers[peer].configs] for peer in peers}
    invariant(len({tuple(texts) for texts in known.values()}) == 1, "all peers use the same configuration", **known)


_IDLE_METRICS: Final = (
    "outstanding_requests",
    "watch_count",
    "ephemerals_count",
    "global_sessions",
    "local_sessions",
)


def _check_fields(peer: int, told: Mapping[str, object], expected: Mapping[str, object]) -> None:
    others = {name: told.get(name) for name, value in expected.items() if told.get(name) != value}
    wanted = {name: expected[name] for name in others}
    invariant(not others, "a server reports its state correctly", peer=peer, told=others, is_so=wanted)


async def _four_letter_word(ensemble: MemoryEnsemble, peer: int, word: str) -> str:
    return (await answer(ensemble, peer, word.encode())).decode()


async def _check_four_letter_words(ensemble: MemoryEnsemble, peer: int) -> None:
    """Check that each four-letter word shows the one client of ``peer`` and its watch, also after a counter reset."""
    async with ensemble.client(peer) as client:
        await client.create(PATH)
        await client.get(PATH, watch=lambda _: None)
        session, me = hexadecimal(client.session), ensemble.peers[peer]
        shown = {
            "ruok": "imok",
            "isro": "rw",
            "envi": "zookeeper.version=",
            "conf": f"serverId={me.config.my_id}\n",
            "dirs": "datadir_size: ",
            "wchs": "1 connections watching 1 paths\nTotal watches:1\n",
            "wchc": f"{session}\n\t{PATH}\n",
            "wchp": f"{PATH}\n\t{session}\n",
            "crst": "reset",
            "srst": "reset",
            "cons": f"sid={session},",
            "stat": "Clients:\n /",
            "dump": f"sessionId: {session}\n",
        }
        for word, part in shown.items():
            told = await _four_letter_word(ensemble, peer, word)
            invariant(part in told, "a server reports its state correctly", peer=peer, word=word, lacks=part, told=told)
        await client.delete(PATH)


async def _check_refused_requests(ensemble: MemoryEnsemble, peer: int, other: int, *, local: bool) -> None:
    """Check that each ``REFUSED`` request gets one reply and ends the connection, but not the session.

    The session must resume at the ``other`` peer, only with its password, until it is closed.
    """
    await trio.lowlevel.checkpoint()
    for xid, op, body, code in REFUSED:
        given, frames = await replies(ensemble, peer, NO_SESSION, [(xid, op, body)])
        codes = [ReplyHeader.decode_from(told, 0)[0].err for told in frames]
        refused = given.session != 0 and codes == [code]
        invariant(
            refused, "an invalid request gets one error reply", peer=peer, op=op, session=given.session, codes=codes
        )
        thief = ConnectResponse(0, 0, given.session, b"?" * 16)
        stolen, _ = await replies(ensemble, other, thief, ())
        rule = "resuming a session requires its password"
        invariant(stolen.session == 0, rule, peer=other, session=given.session, told=stolen.session)
        again, codes = await _result_codes(ensemble, other, given, _CLOSE_TWICE)
        # A socket may deliver the second closeSession only after the first has ended the connection.
        both = not local and codes == [Code.OK, Code.SESSIONEXPIRED]
        back = again.session == given.session and (both or codes == [Code.OK])
        rule = "a session resumes at any peer until it is closed"
        invariant(back, rule, given_by=peer, brought_to=other, given=given.session, again=again.session, codes=codes)


async def _result_codes(
    ensemble: MemoryEnsemble, peer: int, held: ConnectResponse, ops: Iterable[int]
) -> tuple[ConnectResponse, list[int]]:
    """Connect with the session ``held`` and send ``ops`` without bodies; return the session and the result codes."""
    given, frames = await replies(ensemble, peer, held, [(xid, op, b"") for xid, op in enumerate(ops, 1)])
    return given, [ReplyHeader.decode_from(told, 0)[0].err for told in frames]


async def _check_client_ahead_is_refused(ensemble: MemoryEnsemble, peer: int) -> None:
    """Check that a peer refuses a client that has seen a later zxid, so that the client never reads older state."""
    ahead = ensemble.peers[peer].database.last_zxid + FAR_AHEAD
    told = await answer(ensemble, peer, frame(ConnectRequest(0, ahead, 5_000, 0, bytes(16)).encode() + b"\0"))
    invariant(not told, "a client that is ahead of a server is refused", peer=peer, seen=ahead, told=told)


async def _check_sasl_login(ensemble: MemoryEnsemble) -> None:
    """Check that a SASL user can log in and access its node, and that no other user can."""
    name, password = next(iter(USERS.items()))
    transport = ensemble.network.transport(PROBE_NODE)
    dials = [dial_over(transport, Address("memory", node_name(peer), CLIENT_PORT)) for peer in ensemble.running()]
    async with connect(*dials, sasl=(name, password)) as user, ensemble.client() as stranger:
        await user.create(PATH, b"mine", acl=(Acl(Perm.ALL, "sasl", name),))
        await stranger.sync(PATH)
        seen = [await _result_code(client.get(PATH)) for client in (user, stranger)]
        wrong = [[await _result_code(call) for call in _bad_version_writes(client)] for client in (user, stranger)]
    invariant(seen == [Code.OK, Code.NOAUTH], "a SASL login grants the user's identity", name=name, seen=seen)
    rule = "NOAUTH takes precedence over BADVERSION"
    invariant(wrong == [[Code.BADVERSION] * 2, [Code.NOAUTH] * 2], rule, user=wrong[0], stranger=wrong[1])
    refused = await _result_code(_log_in(dials, (name, f"not {password}")))
    invariant(refused is Code.AUTHFAILED, "a wrong password is rejected", name=name, code=refused)


def _bad_version_writes(client: Client) -> Sequence[Awaitable[object]]:
    """Return writes that expect a version which the node does not have."""
    return client.set(PATH, b"", FAR_AHEAD), client.set_acl(PATH, (Acl(Perm.ALL, "world", "anyone"),), FAR_AHEAD)


async def _log_in(dials: Sequence[Dial], user: tuple[str, str]) -> None:
    async with connect(*dials, sasl=user) as client:
        await client.sync(PATH)


async def _result_code(call: Awaitable[object]) -> Code:
    await trio.lowlevel.checkpoint()
    try:
        await call
    except RequestFailed as failure:
        return failure.code
    return Code.OK


async def _check_reconfig_needs_auth(ensemble: MemoryEnsemble) -> None:
    """Check that an unauthorized client cannot change the membership."""
    async with ensemble.client() as client:
        try:
            await client.reconfig(leaving=[1])
        except RequestFailed as failure:
            # The only voter cannot be removed, regardless of the client.
            if failure.code in (Code.NOAUTH, Code.RECONFIGDISABLED, Code.BADARGUMENTS):
                return
            raise
    raise InvariantViolation("reconfig requires authorization")
