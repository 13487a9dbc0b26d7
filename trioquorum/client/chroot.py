"""Translates between a client's paths and the servers' paths under a chroot. Pure."""

from typing import Final

import msgspec

from trioquorum.client.watches import Watcher, WatchEvent
from trioquorum.errors import Code, RequestFailed

ROOT_PATH: Final = "/"


class Chroot(msgspec.Struct, frozen=True):
    """A chroot. ``path`` has no trailing slash, and is empty for the root."""

    path: str = ""

    def full(self, path: str, *, numbered: bool = False) -> str:
        """Return the server-side path of ``path``; with ``numbered`` it is the prefix of a sequential znode.

        Raises:
            RequestFailed: BADARGUMENTS: the path is invalid. A server would only report NONODE.
        """
        if path[:1] != "/":
            raise RequestFailed(Code.BADARGUMENTS, path, "a path must begin with /")
        if "//" in path or "/." in path or (path[-1] == "/" and not numbered):
            _check_segments(path, numbered=numbered)
        if not self.path:
            return path
        return self.path if path == ROOT_PATH and not numbered else self.path + path

    def inside(self, path: str) -> str:
        """Return the client-side path of a server-side path; one outside the chroot is returned unchanged."""
        if path == self.path:
            return ROOT_PATH
        return path[len(self.path) :] if path.startswith(f"{self.path}/") else path

    def wrap_watcher(self, watcher: Watcher) -> Watcher:
        """Wrap ``watcher`` to receive client-side paths. Wrappers of equal watchers are equal, so it is called once."""
        return ChrootWatcher(self, watcher) if self.path else watcher


def _check_segments(path: str, *, numbered: bool) -> None:
    if path != ROOT_PATH and not {"", ".", ".."}.isdisjoint(path.split("/")[1 : -1 if numbered else None]):
        raise RequestFailed(Code.BADARGUMENTS, path, "a path cannot contain //, /./ or /../, or end with /")


class ChrootWatcher(msgspec.Struct, frozen=True):
    """A watcher that strips the chroot from event paths and forwards the events."""

    chroot: Chroot
    watcher: Watcher

    def __call__(self, event: WatchEvent) -> object:
        """Forward one event."""
        return self.watcher(WatchEvent(event.type, self.chroot.inside(event.path)))


NO_CHROOT: Final = Chroot()
