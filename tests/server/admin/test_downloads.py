"""A download from ``/commands/snapshot`` is the tree as of one transaction, although clients keep writing."""

import tracemalloc
from contextlib import asynccontextmanager

import pytest
import trio

from tests.server.admin.snapshot_site import MIB, open_site
from trioquorum.config import Settings
from trioquorum.limits import Limits
from trioquorum.server.storage.snapshot_files import receive
from trioquorum.tree.data_tree import DataTree

PATHS = [f"/together-{number}" for number in range(30)]
TRANSACTIONS = 150
"""Enough to outlast a download. The mock clock cannot advance until the writer has finished."""


@asynccontextmanager
async def open_busy_site(peers, padding=b"", **settings):
    """Yield a site whose ``PATHS`` all change in each transaction."""
    limits = Limits(snapshot_chunk_bytes=100)
    async with open_site(peers, limits=limits, settings=Settings(**settings)) as site, site.ensemble.client() as client:
        for path in PATHS:
            await client.create(path, b"0")
            await client.create(f"{path}/padding", padding)

        async def change_all():
            for number in range(1, TRANSACTIONS + 1):
                transaction = client.transaction()
                for path in PATHS:
                    transaction.set(path, b"%d" % number)
                await transaction.commit()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(change_all)
            yield site
            nursery.cancel_scope.cancel()


async def parse(body):
    sender, pieces = trio.open_memory_channel(1)
    async with sender:
        await sender.send(body)
    tree = DataTree()
    await receive(pieces, tree, 1 << 62)
    return tree


@pytest.mark.slow
@pytest.mark.parametrize("compression", ["", "gz"])
@pytest.mark.parametrize(("peers", "source"), [(1, 1), (3, 1), (3, 3)])
async def test_download_has_whole_transactions(peers, source, compression, autojump_clock):
    async with open_busy_site(peers, snapshot_compression=compression) as site:
        status, head, body = await site.download(source)
    tree = await parse(body)
    assert status == 200
    assert len({tree.nodes[path].data for path in PATHS}) == 1
    assert 0 < int(tree.nodes[PATHS[0]].data) < TRANSACTIONS
    assert f"last_zxid: {tree.last_zxid:#x}" in head
    assert f"snapshot_size: {len(body)}" in head


@pytest.mark.slow
async def test_download_without_memory_for_a_copy_names_the_backup_command(autojump_clock, no_collector):
    async with open_busy_site(1, padding=bytes(MIB // 2)) as site:
        site.free_bytes = 6 * MIB
        tracemalloc.start()
        status, _, body = await site.download(1)
    assert status == 503
    assert b"`trioquorum backup`" in body
