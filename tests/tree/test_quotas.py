"""Quotas: how and when usage is counted, and which writes are refused (client-protocol §15)."""

import pytest
from hypothesis import given, settings, strategies as st

from tests.tree.kit import Connection, Server, at, code_of, codes, copy_of, create, multi, set_data, stat_of
from trioquorum.errors import Code
from trioquorum.tree.apply import apply_txn
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.prep import Prep, PrepOptions
from trioquorum.tree.quotas import Excess, parse, render
from trioquorum.wire.records import Op
from trioquorum.wire.txn import CreateTxn, DeleteTxn, SetDataTxn, Txn, TxnHeader

QUOTA = "/zookeeper/quota"


class Scene:
    """A server with quotas, as zkCli sets them."""

    def __init__(self, *, enforces: bool = True) -> None:
        self.server = Server()
        self.reports: list[tuple[Excess, bool]] = []
        options = PrepOptions(enforces_quotas=enforces)
        self.server.prep = Prep(
            self.server.tree,
            self.server.tracker,
            options,
            on_excess=lambda excess, *, refused: self.reports.append((excess, refused)),
        )
        self.client = self.server.connect(1)

    @property
    def tree(self) -> DataTree:
        return self.server.tree

    def create(self, path: str, data: bytes | None = b"", flags: int = 0) -> int:
        return self.server.write(self.client, Op.CREATE, create(path, data, flags=flags)).err

    def set(self, path: str, data: bytes, version: int = -1) -> int:
        return self.server.write(self.client, Op.SET_DATA, set_data(path, data, version)).err

    def delete(self, path: str) -> int:
        return self.server.write(self.client, Op.DELETE, at(path)).err

    def quota(self, path: str, limits: bytes = b"count=-1,bytes=-1") -> None:
        at = QUOTA
        for name in path.split("/")[1:]:
            at += f"/{name}"
            if at not in self.tree.nodes:
                assert self.create(at, None) == 0
        assert self.create(f"{at}/zookeeper_limits", limits) == 0
        assert self.create(f"{at}/zookeeper_stats", b"count=0,bytes=0") == 0

    def stats(self, path: str) -> bytes | None:
        return self.tree.nodes[f"{QUOTA}{path}/zookeeper_stats"].data


@pytest.mark.parametrize(
    ("text", "numbers"),
    [
        (b"", {}),
        (None, {}),
        (b"count=3,bytes=-1", {"count": 3, "bytes": -1}),
        (b"count=3,bytes=5=;byteHardLimit=7;countHardLimit=9", {
            "count": 3, "bytes": 5, "byteHardLimit": 7, "countHardLimit": 9,
        }),
        (b"count=,bytes", {"count": -1, "bytes": -1}),
        (b",;,bytes=1;;", {"bytes": 1}),
        (b"count=many,bytes=1_0", {"count": -1, "bytes": -1}),
        (b"count=\xff,bytes= 1", {"count": -1, "bytes": -1}),
    ],
)  # fmt: skip
def test_parse_limits(text: bytes | None, numbers: dict[str, int]) -> None:
    assert parse(text) == numbers


def test_zookeeper_quota_text_round_trip() -> None:
    for text in (b"count=3,bytes=5=;byteHardLimit=7;countHardLimit=9", b"count=-1,bytes=0", b"count=1,bytes=2=;x=1"):
        assert render(parse(text)) == text
    assert render({}) == b"count=-1,bytes=-1"


def test_stats_track_subtree_count_and_bytes() -> None:
    """The quota's own znode counts; deleted znodes and other subtrees do not."""
    scene = Scene()
    for path, data in (("/a", b"12"), ("/a/b", b"345"), ("/ab", b"6"), ("/other", b"7")):
        scene.create(path, data)
    scene.quota("/a")
    assert scene.stats("/a") == b"count=2,bytes=5"
    scene.create("/a/b/c", b"1234")
    assert scene.stats("/a") == b"count=3,bytes=9"
    scene.set("/a/b", b"")
    assert scene.stats("/a") == b"count=3,bytes=6"
    scene.create("/a/null", None)
    scene.create("/a/mine", b"x", flags=1)
    assert scene.stats("/a") == b"count=5,bytes=7"
    scene.server.write(scene.client, Op.CLOSE_SESSION)
    scene.client = scene.server.connect(2)
    scene.delete("/a/b/c")
    scene.set("/ab", b"much more")
    scene.create("/other/b", b"xx")
    assert scene.stats("/a") == b"count=3,bytes=2"
    assert scene.tree.quotas == {"/a"}


def test_stats_update_does_not_change_version_or_mzxid() -> None:
    scene = Scene()
    scene.create("/a")
    scene.quota("/a")
    path = f"{QUOTA}/a/zookeeper_stats"
    before, digest_without = stat_of(scene.tree, path), scene.tree.digest
    scene.create("/a/b", b"x" * 1000)
    after = stat_of(scene.tree, path)
    assert after.data_length == len(b"count=2,bytes=1000")
    assert (after.mzxid, after.version, after.mtime) == (before.mzxid, before.version, before.mtime)
    # The node counts in the digest, its quota does not.
    assert scene.tree.digest != digest_without
    assert all(node.digest == 0 for path, node in scene.tree.nodes.items() if path.startswith("/zookeeper/"))


def test_stats_update_fires_no_watch() -> None:
    scene, ear = Scene(), Connection(9)
    scene.create("/a")
    scene.quota("/a")
    scene.tree.watches.add_data(f"{QUOTA}/a/zookeeper_stats", ear)
    scene.create("/a/b")
    assert ear.events == []


def test_only_nearest_quota_is_updated() -> None:
    """Creating or loading a quota, however, counts everything below it."""
    scene = Scene()
    scene.create("/a")
    scene.create("/a/b")
    scene.quota("/a")
    scene.quota("/a/b")
    scene.create("/a/b/c", b"xyz")
    assert (scene.stats("/a"), scene.stats("/a/b")) == (b"count=2,bytes=0", b"count=2,bytes=3")
    assert copy_of(scene.tree).nodes[f"{QUOTA}/a/zookeeper_stats"].data == b"count=3,bytes=3"


def test_deleted_quota_is_not_tracked() -> None:
    scene = Scene()
    scene.create("/a")
    scene.quota("/a", b"count=1,bytes=-1=;countHardLimit=1")
    assert scene.delete(f"{QUOTA}/a/zookeeper_limits") == 0
    assert scene.tree.quotas == set()
    assert scene.create("/a/b") == 0
    assert scene.stats("/a") == b"count=1,bytes=0"
    assert scene.delete(f"{QUOTA}/a/zookeeper_stats") == 0


def test_limits_on_root_or_outside_quota_tree_are_ignored() -> None:
    scene = Scene()
    scene.create(f"{QUOTA}/zookeeper_limits", b"count=1,bytes=-1=;countHardLimit=1")
    scene.create("/zookeeper_limits", b"count=1,bytes=-1=;countHardLimit=1")
    scene.create("/zookeeper/quotable")
    scene.create("/zookeeper/quotable/zookeeper_limits")
    assert scene.tree.quotas == set()
    assert scene.create("/a") == 0
    assert scene.reports == []
    assert copy_of(scene.tree).quotas == set()


def test_overwritten_stats_are_incremented_until_reload() -> None:
    """The overwritten values are corrected only when the tree is loaded again."""
    scene = Scene()
    scene.create("/a")
    scene.quota("/a")
    scene.set(f"{QUOTA}/a/zookeeper_stats", b"count=100,bytes=7=;note=1")
    scene.create("/a/b", b"x")
    assert scene.stats("/a") == b"count=101,bytes=8=;note=1"
    scene.tree.set_data(f"{QUOTA}/a/zookeeper_stats", b"nonsense", 2, 99, 0)  # as committed by an older leader
    scene.create("/a/c", b"x")
    assert scene.stats("/a") == b"count=0,bytes=0=;nonsense=-1"
    assert copy_of(scene.tree).nodes[f"{QUOTA}/a/zookeeper_stats"].data == b"count=3,bytes=2"


@pytest.mark.parametrize("name", ["zookeeper_limits", "zookeeper_stats"])
@pytest.mark.parametrize(
    "data", [b"count=1,bytes=-1=;byteHardLimit=10k", b"count", b"count=", b"=1", b"a=" + b"9" * 19, None]
)
def test_malformed_quota_is_rejected(name: str, data: bytes | None) -> None:
    scene = Scene()
    scene.create("/a")
    scene.quota("/a")
    assert scene.set(f"{QUOTA}/a/{name}", data) == Code.BADARGUMENTS
    scene.delete(f"{QUOTA}/a/{name}")
    assert scene.create(f"{QUOTA}/a/{name}", data) == Code.BADARGUMENTS
    assert scene.create(f"{QUOTA}/{name}", b"count=1,bytes=1") == Code.BADARGUMENTS
    assert scene.create(f"{QUOTA}/a/other", data) == scene.create(f"/a/{name}", data) == Code.OK


def test_limits_without_stats_are_not_enforced() -> None:
    scene = Scene()
    scene.create("/a")
    scene.create(f"{QUOTA}/a")
    scene.create(f"{QUOTA}/a/zookeeper_limits", b"count=1,bytes=-1=;countHardLimit=1")
    assert scene.create("/a/b") == 0
    assert scene.reports == []
    scene.create(f"{QUOTA}/a/zookeeper_stats")
    assert scene.stats("/a") == b"count=2,bytes=0"
    assert scene.create("/a/c") == Code.QUOTAEXCEEDED


# Limits


def test_hard_limit_is_enforced() -> None:
    scene = Scene()
    scene.create("/a", b"12")
    scene.quota("/a", b"count=-1,bytes=-1=;byteHardLimit=6;countHardLimit=3")
    assert scene.create("/a/b", b"3456") == 0
    assert scene.create("/a/c", b"7") == Code.QUOTAEXCEEDED
    assert scene.set("/a", b"123") == Code.QUOTAEXCEEDED
    assert scene.set("/a", b"1") == 0
    assert scene.create("/a/c", b"7") == 0
    assert scene.create("/a/d", b"") == Code.QUOTAEXCEEDED
    assert scene.set("/a/b", b"2345") == 0
    assert scene.delete("/a/c") == 0
    assert scene.create("/a/d", b"") == 0
    assert scene.stats("/a") == b"count=3,bytes=5"
    assert scene.reports == [
        (Excess("/a", "bytes", True, 6, 7), True),
        (Excess("/a", "bytes", True, 6, 7), True),
        (Excess("/a", "count", True, 3, 4), True),
    ]


@pytest.mark.parametrize("enforces", [True, False])
def test_limit_only_warns_unless_hard_and_enforced(enforces: bool) -> None:
    scene = Scene(enforces=enforces)
    scene.create("/a")
    scene.quota("/a", b"count=1,bytes=-1=;byteHardLimit=3")
    assert scene.create("/a/b", b"123") == 0
    assert scene.set("/a/b", b"1234") == (Code.QUOTAEXCEEDED if enforces else 0)
    assert scene.reports == [
        (Excess("/a", "count", False, 1, 2), False),
        (Excess("/a", "bytes", True, 3, 4), enforces),
    ]


def test_hard_limit_overrides_soft_limit() -> None:
    scene = Scene()
    scene.create("/a")
    scene.quota("/a", b"count=1,bytes=1=;byteHardLimit=9;countHardLimit=9")
    assert scene.create("/a/b", b"123") == 0
    assert scene.reports == []


def test_exceeded_limit_rejects_size_changes_above_limit() -> None:
    scene = Scene()
    scene.create("/a", b"123456")
    scene.quota("/a", b"count=-1,bytes=-1=;byteHardLimit=3;countHardLimit=1")
    assert scene.set("/a", b"1234") == Code.QUOTAEXCEEDED
    assert scene.set("/a", b"abcdef") == 0
    assert scene.create("/a/b") == Code.QUOTAEXCEEDED
    assert scene.set("/a", b"123") == 0
    assert scene.delete("/a") == 0


def test_zero_byte_limit() -> None:
    scene = Scene()
    scene.create("/a")
    scene.quota("/a", b"count=-1,bytes=-1=;byteHardLimit=0")
    assert scene.create("/a/b") == 0
    assert scene.create("/a/c", b"1") == Code.QUOTAEXCEEDED


def test_quota_check_order_in_create_and_set_data() -> None:
    scene = Scene()
    scene.create("/a")
    scene.create("/a/e", flags=1)
    scene.quota("/a", b"count=-1,bytes=-1=;byteHardLimit=0;countHardLimit=1")
    assert scene.create("/a/e") == Code.NODEEXISTS
    assert scene.create("/a/e/c") == Code.NOCHILDRENFOREPHEMERALS
    assert scene.set("/a", b"1", version=7) == Code.QUOTAEXCEEDED
    assert scene.set("/a", b"", version=7) == Code.BADVERSION


@pytest.mark.parametrize("first", [3, 40])
@pytest.mark.parametrize("growth", [0, 40, 41])
def test_quota_check_in_multi_uses_pending_data(first: int, growth: int) -> None:
    """A part is checked against the data that earlier parts set (§15)."""
    scene = Scene()
    scene.create("/jobs")
    scene.quota("/jobs", b"count=-1,bytes=-1=;byteHardLimit=40")
    path, fits = "/jobs/next", first + growth <= 40
    request = multi((Op.CREATE, create(path, bytes(first))), (Op.SET_DATA, set_data(path, bytes(first + growth))))
    assert codes(scene.server.prepare(scene.client, Op.MULTI, request).record) == [1, 1 if fits else Code.QUOTAEXCEEDED]
    assert scene.stats("/jobs") == b"count=1,bytes=0"
    assert bool(scene.server.prep.checks.pending.proposed(path)) is fits


@settings(max_examples=200)
@given(st.lists(st.lists(st.tuples(st.sampled_from("abcd"), st.integers(-1, 9)), min_size=1, max_size=6), max_size=4))
def test_multi_counts_its_earlier_operations(batches: list[list[tuple[str, int]]]) -> None:
    """A multi succeeds exactly if the subtree is within its limits after each operation. The size −1 deletes."""
    scene, sizes = Scene(), dict[str, int]()
    scene.create("/q")
    scene.quota("/q", b"count=-1,bytes=-1=;byteHardLimit=12;countHardLimit=3")
    for batch in batches:
        after, parts, fits = dict(sizes), [(Op.SET_DATA, set_data("/", b"outside the quota"))], True
        for name, size in batch:
            path = f"/q/{name}"
            if size >= 0:
                op, encode = (Op.SET_DATA, set_data) if name in after else (Op.CREATE, create)
                parts.append((op, encode(path, bytes(size))))
                after[name] = size
            elif after.pop(name, None) is not None:
                parts.append((Op.DELETE, at(path)))
            fits = fits and len(after) < 3 and sum(after.values()) <= 12
        scene.server.write(scene.client, Op.MULTI, multi(*parts))
        sizes = after if fits else sizes
        assert parse(scene.stats("/q")) == {"count": 1 + len(sizes), "bytes": sum(sizes.values())}


def test_quota_rejection_is_error_transaction() -> None:
    scene = Scene()
    scene.create("/a")
    scene.quota("/a", b"count=-1,bytes=-1=;countHardLimit=1")
    txn = scene.server.prepare(scene.client, Op.CREATE2, create("/a/b"))
    assert (txn.header.type, code_of(txn)) == (Op.ERROR, Code.QUOTAEXCEEDED)


# Whatever happens


PATHS = ["/a", "/a/b", "/a/b/c", "/a/d", "/x"]
STEPS = st.lists(
    st.tuples(
        st.sampled_from(["create", "ephemeral", "set", "delete", "quota", "unquota", "reload"]),
        st.sampled_from(PATHS),
        st.integers(0, 40),
    ),
    max_size=40,
)


@pytest.mark.slow
@settings(deadline=None)
@given(STEPS)
def test_incremental_stats_match_recount(steps: list[tuple[str, str, int]]) -> None:
    """This holds as long as quotas are not nested, which zkCli does not allow."""
    scene = Scene(enforces=False)
    for do, path, size in steps:
        match do:
            case "create" | "ephemeral":
                scene.create(path, b"x" * size, flags=int(do == "ephemeral"))
            case "set":
                scene.set(path, b"x" * size)
            case "delete":
                scene.delete(path)
            case "quota" if f"{QUOTA}/a/zookeeper_limits" not in scene.tree.nodes:
                scene.quota("/a")
            case "unquota":
                for name in ("zookeeper_limits", "zookeeper_stats"):
                    scene.delete(f"{QUOTA}/a/{name}")
            case _:
                assert copy_of(scene.tree).quotas == scene.tree.quotas
        if "/a" in scene.tree.quotas:
            inside = [node for path, node in scene.tree.nodes.items() if path == "/a" or path.startswith("/a/")]
            size = sum(len(node.data or b"") for node in inside)
            assert scene.stats("/a") == b"count=%d,bytes=%d" % (len(inside), size)


def test_replay_over_fuzzy_snapshot_does_not_double_count() -> None:
    """The snapshot already contains some replayed changes, and a child whose parent the log deletes and recreates."""
    scene = Scene()
    scene.create("/a")
    scene.quota("/a")
    scene.create("/a/b", b"12")
    scene.create("/a/b/c", b"345")
    tree = copy_of(scene.tree)
    acl = list(create("/a").acl or ())
    replayed = [
        (Op.CREATE, CreateTxn("/a/b", b"12", acl, False, 1)),
        (Op.SET_DATA, SetDataTxn("/a/b", b"", 1)),
        (Op.SET_DATA, SetDataTxn("/a/b", b"12", 2)),
        (Op.DELETE, DeleteTxn("/a/b")),
        (Op.CREATE, CreateTxn("/a/b", b"1", acl, False, 2)),
        (Op.DELETE, DeleteTxn("/a/none")),
    ]
    for zxid, (op, record) in enumerate(replayed, tree.last_zxid + 1):
        apply_txn(tree, Txn(TxnHeader(1, 1, zxid, 1, op), record))
    assert tree.nodes[f"{QUOTA}/a/zookeeper_stats"].data == b"count=2,bytes=1"
