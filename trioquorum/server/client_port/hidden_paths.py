"""Keeps the names of private znodes out of the diagnostics that a local caller gets without a login."""

from typing import Final

from trioquorum.config import ServerConfig
from trioquorum.tree.acl import allowed
from trioquorum.tree.data_tree import DataTree
from trioquorum.wire.records import Perm

HIDDEN_PATH: Final = "/(hidden)"


class PathMask:
    """Hides each path that a client at ``ip`` could not find by listing znodes without a login.

    Nothing is hidden if the operator has listed the four-letter ``word``, or if ``ip`` is empty, which stands for a
    caller that has authenticated to the admin port.
    """

    def __init__(self, config: ServerConfig, tree: DataTree, word: str, ip: str) -> None:
        self._tree = tree
        self._identities = [("ip", ip)]
        has_only_tls = {each.scheme for each in config.client_addresses} - {"admin"} == {"tls"}
        needs_certificate = has_only_tls and config.tls is not None and config.tls.client_auth == "need"
        is_exempt = not ip or word in config.four_letter_words
        self._hides_all = not is_exempt and (bool(config.auth.required_schemes) or needs_certificate)
        self._checks_acls = not is_exempt and not config.auth.skip_acl

    def is_visible(self, path: str) -> bool:
        """Return whether the caller may see ``path``, which need not exist."""
        if self._hides_all:
            return False
        end = 0 if self._checks_acls else -1
        # The walk goes down and stops at the first missing znode, because a watch may have a very deep path.
        while end >= 0 and (ancestor := self._tree.nodes.get(path[:end] or "/")) is not None:
            if not allowed(self._tree.acls.get(ancestor.acl), Perm.READ, self._identities):
                return False
            end = path.find("/", end + 1)
        return True

    def apply(self, path: str) -> str:
        """Return ``path``, or ``HIDDEN_PATH`` if the caller may not see it."""
        return path if self.is_visible(path) else HIDDEN_PATH
