"""The audit log records who changed what, in ZooKeeper's format, on the server that holds the connection."""

import io
import sys
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest
import trio

from tests.kit.raw_clients import OPEN_ACL, Server, buffer, create, get_data, request, running_as, text
from trioquorum.config import ServerConfig
from trioquorum.events import Audited, Event, Events
from trioquorum.server.peer.run import Surroundings, serve
from trioquorum.server.pipeline.audit import Audit
from trioquorum.server.process import log
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.transport import Address, Transports
from trioquorum.wire.records import Op
from trioquorum.wire.txn import SetDataTxn, Txn, TxnHeader

pytestmark = pytest.mark.realtime

NO_VERSION = b"\xff" * 4
END_OF_MULTI = b"\xff\xff\xff\xff\x01\xff\xff\xff\xff"


def part(op: int, body: bytes) -> bytes:
    return op.to_bytes(4) + b"\0" + NO_VERSION + body


def config(*, audited: bool) -> ServerConfig:
    return ServerConfig(
        my_id=0,
        peers=(),
        client_addresses=(Address("tcp", "127.0.0.1"),),
        data_dir=Path("unused"),
        data_log_dir=Path("unused"),
        audit_enabled=audited,
    )


async def lines_of(*, audited: bool) -> list[str]:
    """Return the audit log of one client's whole session, with the session id and the server's user masked."""
    seen: list[Event] = []
    disk = MemoryDisk()
    env = Surroundings(transports=Transports(), disks=(disk, disk), rng=Random(0))
    async with trio.open_nursery() as nursery:
        addresses = await nursery.start(serve, config(audited=audited), Events(seen.append), env)
        server = Server([addresses[0].port], seen)
        client = await server.client()
        no_flags = OPEN_ACL + bytes(4)
        for frame in (
            request(-4, 100, bytes(4) + text("digest") + buffer(b"me:secret")),
            create(1, "/a"),
            create(2, "/a"),
            create(3, "/e")[:-4] + b"\0\0\0\1",
            create(4, "/s")[:-4] + b"\0\0\0\2",
            request(5, 5, text("/a") + buffer(b"new") + NO_VERSION),
            get_data(6, "/a"),
            request(7, 7, text("/a") + OPEN_ACL + NO_VERSION),
            request(
                8, 14, part(1, text("/m") + buffer(b"") + no_flags) + part(2, text("/a") + NO_VERSION) + END_OF_MULTI
            ),
            request(9, 14, part(2, text("/m") + NO_VERSION) + part(2, text("/none") + NO_VERSION) + END_OF_MULTI),
            request(10, 2, text("/none") + NO_VERSION),
            request(11, 1, b"\0"),
            request(12, 14, part(13, text("/m") + NO_VERSION) + part(2, text("/checked") + NO_VERSION) + END_OF_MULTI),
            request(13, -11),
        ):
            await client.send(frame)
            assert await client.reply() is not None
        server.close()
        nursery.cancel_scope.cancel()
    found = [event.line for event in seen if isinstance(event, Audited)]
    own = found[0].split("\t")[0] if found else ""
    session = f"session={client.session:#x}"
    return [line.replace(own, "user=SERVER").replace(session, "session=S") for line in found]


async def test_audit_log_records_writes_but_not_reads() -> None:
    who = "session=S\tuser=127.0.0.1,me\tip=127.0.0.1\toperation="
    assert await lines_of(audited=True) == [
        "user=SERVER\toperation=serverStart\tresult=success",
        f"{who}create\tznode=/a\tznode_type=persistent\tresult=success",
        f"{who}create\tznode=/a\tznode_type=persistent\tresult=failure",
        f"{who}create\tznode=/e\tznode_type=ephemeral\tresult=success",
        f"{who}create\tznode=/s0000000002\tznode_type=persistent_sequential\tresult=success",
        f"{who}setData\tznode=/a\tresult=success",
        f"{who}setAcl\tznode=/a\tacl=world:anyone:cdrwa\tresult=success",
        f"{who}create\tznode=/m\tznode_type=persistent\tresult=success",
        f"{who}delete\tznode=/a\tresult=success",
        f"{who}multiOperation\tresult=failure",
        f"{who}delete\tznode=/none\tresult=failure",
        f"{who}create\tresult=failure",
        f"{who}delete\tznode=/checked\tresult=failure",
        "session=S\tuser=SERVER\toperation=ephemeralZNodeDeletionOnSessionCloseOrExpire\tznode=/e\tresult=success",
        "user=SERVER\toperation=serverStop\tresult=invoked",
    ]


async def test_audit_log_is_empty_when_disabled() -> None:
    assert await lines_of(audited=False) == []


@pytest.mark.parametrize(("separator", "escaped"), [("\t", r"\t"), ("\n", r"\n"), ("\u2028", r"\u2028")])
async def test_a_client_cannot_forge_audit_fields(separator: str, escaped: str) -> None:
    forged = f"é{separator}result=success"
    async with running_as(config(audited=True)) as server:
        client = await server.client()
        for frame in (
            request(-4, 100, bytes(4) + text("digest") + buffer(f"{forged}:secret".encode())),
            request(1, 7, text(f"/{forged}") + b"\0\0\0\1\0\0\0\x1f" + text("ip") + text(forged) + NO_VERSION),
        ):
            await client.send(frame)
            assert await client.reply() is not None
    [line] = [event.line for event in server.seen if isinstance(event, Audited) and "setAcl" in event.line]
    names = [field.partition("=")[0] for field in line.split("\t")]
    assert names == ["session", "user", "ip", "operation", "znode", "acl", "result"]
    assert line.count(f"é{escaped}result=success") == 3


def test_audited_write_takes_few_calls_up_to_its_line_of_text(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log, "_output", log._Output())
    log.configure("info", json=False, stream=(stream := io.StringIO()))
    audit = Audit(log.logged_events(1, "info"), "server")
    client = SimpleNamespace(session=1, auth=(), address="tcp://127.0.0.1:1", reconnect_zxid=0)
    payload = request(1, Op.SET_DATA, text("/a") + buffer(b"") + NO_VERSION)[4:]
    txn = Txn(TxnHeader(1, 1, 1, 0, Op.SET_DATA), SetDataTxn("/a", b"", 1))
    events: list[str] = []
    for profile in (None, lambda _frame, event, _argument: events.append(event)):  # The first write fills a cache.
        sys.setprofile(profile)
        try:
            audit.submitted(client, Op.SET_DATA, 1, payload)
            audit.committed(txn)
        finally:
            sys.setprofile(None)
    assert stream.getvalue().count(r"operation=setData\tznode=/a\tresult=success") == 2
    assert events.count("call") <= 18
