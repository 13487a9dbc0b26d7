"""The check of planted bugs fails for every way in which a patch can become stale."""

import pytest

from tests.kit.patches import check_patch, interpreted_only
from tests.protocol.recovery.removals import edit
from trioquorum.storage import epochs, snapshot_files
from trioquorum.tools.backup import archive, restoring
from trioquorum.tree import apply
from trioquorum.wire.txn import MultiTxn
from trioquorum.zab import quorum
from trioquorum.zab.leader import Leader

pytestmark = interpreted_only


async def requires_exact(disk, tree, events, chunk_bytes, compression="", *, exact, before_rename=None):
    raise AssertionError("never called")


STALE = {
    "the target is gone": (Leader, "_gone", lambda self: None, "has no attribute '_gone'"),
    "a parameter was added": (restoring, "require_no_data", archive.require_empty, "too many positional arguments"),
    "a parameter was removed": (Leader, "_commit_point", lambda self, zxid: 0, "missing a required argument"),
    "a parameter became optional": (snapshot_files, "write_snapshot", requires_exact, "missing a required .* 'exact'"),
    "a keyword was renamed": (epochs, "recovered_epoch", lambda zxid, current, accepted, other=0: 0, "'unfinished'"),
    "a function became async": (snapshot_files, "write_snapshot", lambda *_, **__: 0, "is async"),
    "a property became a method": (Leader, "_commit_point", 0, "is callable"),
    "an attribute has moved": (Leader, "_commit_point", lambda self: self._moved, "has no attribute _moved"),
    "a table's function changed": (apply, "_BY_RECORD", {MultiTxn: lambda tree: None}, "too many positional arguments"),
}


@pytest.mark.parametrize("case", STALE)
def test_stale_replacement_is_refused(case):
    *replacement, message = STALE[case]
    with pytest.raises((AssertionError, AttributeError), match=message):
        check_patch(lambda patch: patch.setattr(*replacement))


@pytest.mark.parametrize(
    ("owner", "name"),
    [(Leader, "_leftover"), (Leader, "_accept_epoch"), (quorum, "leftover"), (quorum, "recovered_epoch")],
    ids=["method", "method of another class", "function", "function of another module"],
)
def test_unused_name_is_refused(owner, name, monkeypatch):
    monkeypatch.setattr(owner, name, lambda: None, raising=False)
    with pytest.raises(AssertionError, match="nothing uses this name"):
        check_patch(lambda patch: patch.setattr(owner, name, lambda: 0))


def test_renamed_parameter_is_refused_only_if_a_caller_uses_its_name(monkeypatch):
    monkeypatch.setattr(epochs, "recovered_epoch", lambda last_zxid, current: 0)
    check_patch(lambda patch: patch.setattr(epochs, "recovered_epoch", lambda renamed, current: 0))
    with pytest.raises(AssertionError, match="the signature differs"):
        check_patch(lambda patch: patch.setattr(epochs, "recovered_epoch", lambda last_zxid, renamed: 0))


def test_edit_of_absent_text_is_refused():
    with pytest.raises(AssertionError, match="require_empty has changed"):
        check_patch(edit(archive.require_empty, "absent text", ""))


def test_empty_patch_is_refused():
    with pytest.raises(AssertionError, match="replaces nothing"):
        check_patch(lambda patch: None)
