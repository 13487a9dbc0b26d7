"""Cached child lists are always current, shared between readers, and bounded."""

from random import Random
from types import SimpleNamespace

import pytest

from tests.tree.kit import slow
from trioquorum.errors import Code, RequestFailed
from trioquorum.limits import SLICE_READ_NODES
from trioquorum.server.pipeline.connection_state import ClientState
from trioquorum.server.pipeline.reads import READ_HANDLERS
from trioquorum.server.pipeline.service import send_large_reply
from trioquorum.tree import reads
from trioquorum.tree.child_lists import CACHED_CHILDREN_MIN, ChildListCache
from trioquorum.tree.data_tree import DataTree
from trioquorum.wire.client import reply
from trioquorum.wire.records import OPEN_ACL_LIST, Acl, ChildrenResponse, Op, PathWatchRequest


def tree_with(count, parent="/p"):
    tree = DataTree()
    for path in (parent, *(f"{parent}/child-{number:010}" for number in range(count))):
        tree.create(path, b"", OPEN_ACL_LIST, 0, -1, 1, 0)
    return tree


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.slow
def test_cached_lists_track_tree_changes(seed):
    rng, tree = Random(seed), DataTree()
    parents = ["/", "/a", "/a/b"]
    for zxid in range(1, 2000):
        parent = rng.choice(parents)
        path = f"{parent.rstrip('/')}/{rng.randrange(2 * CACHED_CHILDREN_MIN)}"
        if rng.random() < 0.003:
            tree.delete("/a", zxid)  # with its descendants, as in a replay over a fuzzy snapshot
        elif rng.random() < 0.25:
            tree.delete(path, zxid, more=rng.random() < 0.5)
        else:
            for each in (*parents[1:], path):
                tree.create(each, b"", OPEN_ACL_LIST, rng.choice((0, 7)) if each == path else 0, -1, zxid, 0)
        for each in filter(tree.nodes.__contains__, parents):
            names = [child.rpartition("/")[2] for child in tree.nodes[each].children or ()]
            assert ChildrenResponse.decode(reads.get_children(tree, each, [])).children == names
    assert "/" in tree.child_lists.by_path


def test_cached_list_checks_acl_and_returns_current_stat():
    tree = tree_with(100)
    before = reads.get_children2(tree, "/p", [])
    tree.set_data("/p", b"new", 1, 9, 9)
    assert reads.get_children2(tree, "/p", []) == before[:-68] + tree.nodes["/p"].stat != before
    tree.set_acl("/p", [Acl(31, "digest", "u:p")], 1)
    with pytest.raises(RequestFailed) as failure:
        reads.get_children(tree, "/p", [])
    assert failure.value.code == Code.NOAUTH


@pytest.mark.parametrize("op", [Op.GET_CHILDREN, Op.GET_CHILDREN2])
def test_readers_share_one_cached_list(op):
    tree = tree_with(SLICE_READ_NODES + 1)
    expected = reply(1, 5, 0, slow(tree, op, "/p"))
    herd = [ClientState(SimpleNamespace(output_ready=lambda client: None), "", [], 0.0) for _ in range(3)]
    for client in herd:
        send_large_reply(
            client, 1, 5, READ_HANDLERS[op](tree, client, bytes(8) + PathWatchRequest("/p", True).encode())
        )
        assert b"".join(client.outbox) == expected
        assert client.outbox[1] is tree.child_lists.by_path["/p"]
    assert tree.watches.count == len(herd)


def test_cache_evicts_oldest_and_skips_oversized_lists():
    cache = ChildListCache(10_000)
    for path in ("/a", "/b", "/b", "/c"):
        cache.store(path, bytes(4000))
    cache.store("/huge", bytes(10_000))
    assert list(cache.by_path) == ["/b", "/c"]
    for path in ("/b", "/c", "/absent"):
        cache.invalidate(path)
    assert cache.size_bytes == 0
