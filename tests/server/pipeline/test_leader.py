"""The leader's work in a single wake-up."""

import pytest
import trio
from trio.testing import MockClock

from tests.protocol.reconfig.kit import SETTINGS, operator
from tests.server.pipeline.kit import start_leader
from trioquorum.errors import Code, RequestFailed
from trioquorum.server.pipeline.leader import LeaderService
from trioquorum.testing import open_ensemble, server_line
from trioquorum.tree.digest import VERSION
from trioquorum.wire.records import SetDataRequest
from trioquorum.wire.txn import TxnDigest, decode_txn
from trioquorum_transports.memory import MemoryNetwork


async def test_reconfig_reply_is_flushed_immediately(autojump_clock: MockClock) -> None:
    """Client sockets are normally flushed at the end of a wake-up, and the next one may be a long time away."""
    sent: list[int] = []

    def leads(service: LeaderService) -> None:
        service.outputs.append(lambda: sent.append(service.tree.last_zxid))

    async with open_ensemble(MemoryNetwork(), peers=1, joiners=1, settings=SETTINGS, start=False) as ensemble:
        await start_leader(ensemble, leads)
        async with operator(ensemble, 1) as client:
            _, stat = await client.reconfig([server_line(2, "observer")])
            assert sent[-1] == stat.mzxid


async def test_request_above_learner_frame_limit_is_rejected(autojump_clock: MockClock) -> None:
    longest = bytes(1000)

    def leads(service: LeaderService) -> None:
        service.request_bytes_max = len(SetDataRequest("/a", longest, -1).encode())

    async with open_ensemble(MemoryNetwork(), peers=1, start=False) as ensemble:
        await start_leader(ensemble, leads)
        async with ensemble.client() as client:
            await client.create("/a")
            await client.set("/a", longest)
            with pytest.raises(RequestFailed) as refused:
                await client.set("/a", longest + b"1")
            assert refused.value.code is Code.BADARGUMENTS
            assert (await client.get("/a"))[0] == longest


async def test_single_write_carries_resulting_digest(autojump_clock):
    async with open_ensemble(MemoryNetwork()) as ensemble:
        db = ensemble.peers[await ensemble.wait_serving()].database
        async with ensemble.client() as client:
            for number in range(3):
                await client.create(f"/{number}")
                await trio.sleep(0.1)
                _, payload = db.committed_log.records()[-1]
                assert decode_txn(payload).digest == TxnDigest(VERSION, db.tree.digest)
