"""The keys that trioquorum adds to the replies to four-letter words, for the server and for ``trioquorum status``.

Each begins a line ``key=value`` of ``conf``. The commands also query servers of other releases, so never rename a key.
"""

from typing import Final

ADMIN_INSTANCE: Final = "adminInstance"
"""Identifies the server's process, also in ``envi``. A server with several addresses reports the same value at each."""

HAS_ORACLE: Final = "hasOracle"
"""``true`` if the server has a tie-breaker."""

LEADS_WITHOUT_CLIENTS: Final = "leadsWithoutClients"
"""The last zxid of a leader with ``leaderServes=no``. This key is in ``srvr``, and not in ``conf``."""

PROBLEM: Final = "problem"
"""A problem that the server has found by itself. The key can repeat."""

WARNING: Final = "warning"
"""A condition that does not make the server unhealthy. The key can repeat, and can also be in ``srvr``."""

SLOW_VOTERS: Final = "slowVoters"
"""The ids of the voters to which the server has a slow link."""

UNREACHED_VOTERS: Final = "unreachedVoters"
"""The ids of the voters that the server cannot reach."""

UNLISTED_LEARNERS: Final = "unlistedLearners"
"""The ids of a leader's learners that are not members."""

UPTIME: Final = "uptime"
"""The milliseconds since the server has started."""
