"""Hides the past of a znode from a reader whom a later ACL has excluded.

The ACL at the time of a change is not enough, because a secret is often written first and restricted afterwards. The
current ACL is not enough either, because deleting or reopening the znode would then reveal the secret again. So a query
first replays all later changes, and an ACL that excludes the reader hides everything before it.

A later ACL that names the reader lifts the exclusion, so that a repaired typo does not block the owner's ``undo``. That
ends with the znode's deletion: anybody may be able to create the path again, and to name themselves in its ACL.

An ACL that existed only within a gap of the log is unknown, and hides nothing.
"""

from collections.abc import Sequence

from trioquorum.server.past.log_cursor import Files
from trioquorum.server.past.replay import Change, Replay, Subtree
from trioquorum.tree.acl import AclList, Identity, allowed
from trioquorum.tree.paths import parent_of
from trioquorum.wire.records import Perm


class Exclusions:
    """The last zxid at which each path of the subtree ``top`` had an ACL that excluded ``reader``."""

    def __init__(self, top: str, reader: Sequence[Identity]) -> None:
        self._top = top
        self._reader = reader
        self._revocable: dict[str, int] = {}
        self._final: dict[str, int] = {}

    def add(self, change: Change) -> None:
        """Record the next change. If it sets an ACL that the files do not prove, that counts as an exclusion."""
        acl = None if change.after is None else change.after.acl
        if change.what == "deleted":
            if change.path in self._revocable:
                self._final[change.path] = self._revocable.pop(change.path)
        elif acl is None:
            if change.what == "acl":
                self._revocable[change.path] = change.zxid
        elif not allowed(acl, Perm.READ, self._reader):
            self._revocable[change.path] = change.zxid
        elif change.what == "acl" and self._names_reader(acl):
            self._revocable.pop(change.path, None)

    def hides(self, path: str, zxid: int) -> bool:
        """Return whether the reader was excluded from ``path``, or from an ancestor in the subtree, after ``zxid``."""
        while max(self._revocable.get(path, -1), self._final.get(path, -1)) <= zxid:
            if path == self._top:
                return False
            path = parent_of(path)
        return True

    def _names_reader(self, acl: AclList) -> bool:
        return any(entry.scheme != "world" and allowed((entry,), Perm.READ, self._reader) for entry in acl)


async def find_exclusions(
    files: Files, part: Subtree, after_zxid: int, reader: Sequence[Identity] | None, committed: int | None
) -> Exclusions:
    """Replay the changes of ``part`` after ``after_zxid``. A ``reader`` of None may read everything."""
    found = Exclusions(part.top, reader or ())
    if reader is not None:
        replay = Replay(files, part, found.add, committed=committed)
        await replay.load_snapshot(after_zxid, exact=True)
        await replay.apply_until()
    return found  # noqa: ASYNC910 - a superuser's query reads nothing here
