"""The part of the tree that a client takes for the whole. Pure."""

from typing import Final

import msgspec

from trioquorum.client.watches import Watcher, WatchEvent
from trioquorum.errors import Code, RequestFailed

WHOLE: Final = "/"


class Chroot(msgspec.Struct, frozen=True):
    """``path`` has no slash at its end; it is empty for the whole tree."""

    path: str = ""

    def full(self, path: str, *, numbered: bool = False) -> str:
        """What servers call ``path``; with ``numbered`` it is still without the number that they add.

        Raises:
            RequestFailed: BADARGUMENTS: it is no path. Servers would say only that there is no such node.
        """
        if path[:1] != "/":
            raise RequestFailed(Code.BADARGUMENTS, path, "a path begins with /")
        if not self.path:
            return path
        return self.path if path == WHOLE and not numbered else self.path + path

    def inside(self, path: str) -> str:
        """What the client calls a path of the servers; one that is not in the chroot stays as it is."""
        if path == self.path:
            return WHOLE
        return path[len(self.path) :] if path.startswith(f"{self.path}/") else path

    def wrap_watcher(self, watcher: Watcher) -> Watcher:
        """``watcher``, called with the client's paths. Equal for equal watchers, so that one is called once."""
        return ChrootWatcher(self, watcher) if self.path else watcher


class ChrootWatcher(msgspec.Struct, frozen=True):
    """Passes events on to a watcher."""

    chroot: Chroot
    watcher: Watcher

    def __call__(self, event: WatchEvent) -> object:
        """Pass one event on."""
        return self.watcher(WatchEvent(event.type, self.chroot.inside(event.path)))


WHOLE_TREE: Final = Chroot()
