"""Warns while the ACL of ``/`` lets any user of the admin port become privileged (``identities.py``)."""

from typing import Final

import trio

from trioquorum.admin.state import ObservedPeer
from trioquorum.config import ServerConfig
from trioquorum.config.report import warn_open_root
from trioquorum.events import LogRateLimiter
from trioquorum.process.log import log_line

POLL_S: Final = 1.0
REPEAT_S: Final = 3600.0


async def watch_root_acl(config: ServerConfig, state: ObservedPeer) -> None:
    """Log the warning whenever ``/`` becomes open, and every ``REPEAT_S`` while it stays open, until cancelled."""
    rate_limiter = None
    while True:
        await trio.sleep(POLL_S)
        if state.database is None or not state.serving:
            continue  # The tree may be outdated until the peer has synchronised with a leader.
        tree = state.database.tree
        warning = next(warn_open_root(config, tree.acls.get(tree.nodes["/"].acl)), None)
        if warning is None:
            rate_limiter = None
            continue
        rate_limiter = rate_limiter or LogRateLimiter(trio.current_time, REPEAT_S, REPEAT_S)
        if rate_limiter.is_due():
            log_line("warning", warning)
