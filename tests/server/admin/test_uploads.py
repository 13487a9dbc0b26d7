"""An upload to ``/commands/restore`` that fails changes nothing, keeps no memory, and does not delay the next one."""

import gzip
import tracemalloc
from itertools import product

import pytest

from tests.kit.samples import sample
from tests.server.admin.snapshot_site import LIMIT, MIB, open_site
from trioquorum.client.transaction import OPEN_ACL
from trioquorum.errors import NotRestored
from trioquorum.server.storage.snapshot_format import snapshot_chunks
from trioquorum.tree.data_tree import DataTree
from trioquorum.wire.zxid import zxid_epoch
from trioquorum.zab.restores import EPOCHS_AHEAD


def snapshot(mebibytes=0, zxid=1):
    tree = DataTree()
    for number in range(4 * mebibytes + 1):
        tree.create(f"/uploaded-{number}", bytes(MIB // 4), OPEN_ACL, 0, -1, zxid, 1)
    tree.last_zxid = zxid
    return b"".join(snapshot_chunks(tree, zxid, MIB))


FAULTS = {
    "truncated": (400, "cannot be used"),
    "corrupt": (400, "cannot be used"),
    "disconnected": (400, "incomplete"),
    "cancelled": (0, ""),
    "no memory": (503, "`trioquorum restore`"),
    "no disk space": (503, "disk space"),
    "no quorum": (409, "too few"),
}


@pytest.mark.sampled(4)
@pytest.mark.slow
@pytest.mark.parametrize(("fault", "compressed"), sample(product(FAULTS, (False, True)), quick=[("no memory", True)]))
async def test_failed_upload_leaves_nothing_behind(fault, compressed, autojump_clock, no_collector, monkeypatch):
    async def no_space():
        return 0

    async def no_quorum(_):
        raise NotRestored("too few followers are in sync")

    body = snapshot(8)
    body = body[:-100] if fault == "truncated" else body[:-100] + b"x" + body[-99:] if fault == "corrupt" else body
    body = gzip.compress(body) if compressed else body
    async with open_site() as site:
        with monkeypatch.context() as patch:
            if fault == "no disk space":
                patch.setattr(site.admins[1].state.clients.folders[0], "free_bytes", no_space)
            if fault == "no quorum":
                patch.setattr(site.ensemble.peers[1].leadership, "restore", no_quorum)
            site.free_bytes = 10 * MIB if fault == "no memory" else LIMIT
            tracemalloc.start()
            status, reply = await site.upload(body, fault if fault in ("disconnected", "cancelled") else "complete")
            assert tracemalloc.get_traced_memory()[0] < 2 * MIB
        assert (status, FAULTS[fault][1] in reply, site.is_restored()) == (FAULTS[fault][0], True, False), reply
        assert (await site.upload(snapshot()))[0] == 200
        assert site.is_restored()
        assert (await site.upload(snapshot()))[0] == 429


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize(("free_mib", "upload_mib"), [(44, 8), (20, 8), (1, 1), (-5, 1)])
async def test_upload_that_fits_is_accepted_inside_the_reserve(free_mib, upload_mib, autojump_clock, no_collector):
    body = snapshot(upload_mib)
    async with open_site() as site:
        site.free_bytes = free_mib * MIB
        tracemalloc.start()
        assert (await site.upload(body))[0] == 200


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("peers", [1, 3])
@pytest.mark.parametrize("zxid", [1, 0x5_0000_0002])
async def test_zxids_after_an_upload_exceed_those_of_the_snapshots_ensemble(peers, zxid, autojump_clock):
    """That ensemble may have continued after the snapshot, so its later epochs have issued fencing tokens too."""
    async with open_site(peers) as site:
        async with site.ensemble.client() as client:
            await client.create("/before")
        status, _ = await site.upload(snapshot(zxid=zxid))
        await site.ensemble.wait_serving()
        async with site.ensemble.client() as client:
            after = await client.set("/uploaded-0", b"")
    assert status == 200
    assert zxid_epoch(after.mzxid) > zxid_epoch(zxid) + EPOCHS_AHEAD
