"""Keeps the operator's configuration files in sync with the membership, or warns that they are stale.

A server that loses its data directory starts from these files alone. If they list voters that have since been replaced,
it can elect a second leader (quorum-protocol §19). ``peer/membership/members.py`` therefore calls ``update`` for every
change, before the change is acknowledged or announced.

The data directory holds the authoritative membership, so a file that cannot be written does not stop the server. The
write is retried until it succeeds.
"""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import trio
from msgspec import structs

from trioquorum.config import ServerConfig
from trioquorum.config.membership import describe_override, fill_wildcard_host, has_same_members, may_be_edited
from trioquorum.config.report import describe_unauthenticated_members
from trioquorum.errors import ConfigError
from trioquorum.events import DynamicFileNotWritten, Events, MembershipKept
from trioquorum.server.process.log import log_line
from trioquorum.system.platforms.paths import exists
from trioquorum.transport import Address
from trioquorum.zab.membership import MembershipState, outranks
from trioquorum.zab.quorum import QuorumConfig
from trioquorum.zab.reconfig import parse_config

WRITE_TIMEOUT_S: Final = 2.0
RETRY_INTERVAL_S: Final = 5.0

_PLAIN_SCHEMES: Final = frozenset(("tcp", "ws", "tcp+ws"))
_RISK: Final = "a server that starts from it without its data directory can become a second leader"


class ConfigFiles:
    """The configuration files of one peer: a ``zoo.cfg`` that is rewritten, a file that is not, or none."""

    def __init__(self, config: ServerConfig, events: Events) -> None:
        self._config = config
        self._source = config.membership_source if config.peers else None
        self._events = events
        self._listed = config.quorum_config()  # the committed membership according to the files
        self._unwritten: Callable[[], None] | None = None
        self._state = MembershipState(self._listed, self._listed)
        self._reported: tuple[int, int] | None = None
        self._kept_under: int | None = None  # the committed version under which edited files are left as they are
        self._has_served = False
        self._plain_port_warning = ""
        self._unauthenticated_warning = ""
        self._is_outranked = False  # the files have been stale since before this peer first served
        self._paths = config.dynamic_file or ((self._source.path,) if self._source else ())
        self._loaded_at = list(map(_modified_ns, self._paths))
        # A hung write leaks its thread, so later writes wait for it instead of overtaking it.
        self._one_thread = trio.CapacityLimiter(1)
        if self.rewritable:  # Import at startup: a running server may be unable to open the module.
            from trioquorum.config.zookeeper.rewriting import write_membership

            self._rewrite = write_membership

    @property
    def rewritable(self) -> bool:
        """True if the files follow the membership."""
        return self._source is not None and self._source.rewritable and self._config.reconfig_enabled

    def read_proposal(self) -> QuorumConfig | None:
        """Return the proposal that was loaded with the configuration, unless it has been decided since.

        After a full disk, the peer starts again without reloading its configuration.
        """
        if self._source is None or not self._source.proposal:
            return None
        from trioquorum.config.zookeeper.servers import next_dynamic_file

        return parse_config(self._source.proposal) if exists(next_dynamic_file(self._source.path)) else None

    def protect_edits(self, committed: QuorumConfig) -> None:
        """At startup, leave files that may have been edited as they are, until the next reconfiguration."""
        if may_be_edited(self._listed, committed):
            self._kept_under = committed.version

    def warn_if_stale(self, committed: QuorumConfig) -> None:
        """Warn if the files list other members than ``committed``, and are not going to be rewritten."""
        self._is_outranked = not self._lists(committed) and (self._is_outranked or not self._has_served)
        if self._source is None or self._lists(committed):
            return
        is_newer = outranks(committed.version, self._listed.version)
        if self.rewritable and is_newer and committed.version != self._kept_under:
            return  # ``update`` rewrites the files, or reports why it cannot.
        reason = f"the file is stale: {_RISK}; {describe_override(self._config, committed)}"
        self._events.emit(MembershipKept(version=committed.version, file=str(self._source.path), reason=reason))

    def describe_plain_port(self, clients: tuple[Address, ...], committed: QuorumConfig) -> str:
        """Return a warning if ``clients`` has a plain address although the files have only TLS, or else ``""``."""
        plain = [each for each in clients if each.scheme in _PLAIN_SCHEMES]
        configured = {each.scheme for each in self._config.client_addresses}
        is_tls_only = bool(configured) and configured.isdisjoint(_PLAIN_SCHEMES)
        if self._source is None or not plain or not is_tls_only:
            return ""
        member = self._with_host_names(committed).members.get(self._config.my_id) or self._config.member()
        secure = next((str(each) for each in clients if each.scheme == "tls"), "tls://HOST:PORT")
        tls_only = structs.replace(member, client=None, secure_client=member.secure_client or secure)
        line = QuorumConfig([tls_only]).text().splitlines()[0]
        return (
            f"serves clients without TLS at {plain[0]}, which comes from a reconfiguration and not from its file; for "
            f"TLS only, run `trioquorum members --add '{line}'`"
        )

    def warn_if_plain_port(self, clients: tuple[Address, ...], committed: QuorumConfig) -> None:
        """Log ``describe_plain_port`` once for each plain address that a reconfiguration gives this peer."""
        previous, self._plain_port_warning = self._plain_port_warning, self.describe_plain_port(clients, committed)
        if self._plain_port_warning not in ("", previous):
            log_line("warning", f"server {self._config.my_id} {self._plain_port_warning}")

    def warn_if_unauthenticated(self, committed: QuorumConfig) -> None:
        """Log a warning once for each set of peer addresses in ``committed`` that bypass the link token."""
        previous = self._unauthenticated_warning
        self._unauthenticated_warning = describe_unauthenticated_members(self._config, committed)
        if self._unauthenticated_warning not in ("", previous):
            log_line("warning", self._unauthenticated_warning)

    def note_serving(self) -> None:
        """Record that this peer has served. Its files cannot be expected to list a later reconfiguration."""
        self._has_served = True

    def ignores_files(self, committed: QuorumConfig) -> bool:
        """Return True if this peer was started with files that ``committed`` outranks, and they are still unchanged."""
        if self._source is None or not self._is_outranked or self._lists(committed):
            return False
        return self._loaded_at == list(map(_modified_ns, self._paths))

    async def update(self, state: MembershipState, clients: tuple[Address, ...]) -> None:
        """Write ``state``, under which this peer has the client addresses ``clients``. A failure is only reported."""
        if self._source is None or not self.rewritable or state.last_seen.version == self._kept_under:
            return  # noqa: ASYNC910  (no checkpoint: a peer without files must not yield here)
        self._kept_under = None
        self._state = MembershipState(*map(self._with_host_names, state))
        self._unwritten = partial(self._rewrite, self._source.path, self._state, self._config.member(), clients)
        await self._write()

    async def retry_failed_writes(self) -> None:
        """Repeat the latest write while it fails, until cancelled."""
        while True:
            await trio.sleep(RETRY_INTERVAL_S)
            if not self._one_thread.borrowed_tokens:
                await self._write()

    async def _write(self) -> None:
        write, state = self._unwritten, self._state
        if write is None or self._source is None:
            await trio.lowlevel.checkpoint()
            return
        file = str(self._source.path)
        try:
            with trio.fail_after(WRITE_TIMEOUT_S):
                await trio.to_thread.run_sync(write, abandon_on_cancel=True, limiter=self._one_thread)
        except trio.TooSlowError:
            self._report_failure(state, file, f"the write did not finish in {WRITE_TIMEOUT_S:g} s")
        except OSError as error:
            self._report_failure(state, str(error.filename or file), error.strerror or str(error))
        except ConfigError as error:
            self._report_failure(state, file, str(error))
        else:
            self._listed = state.committed
            if self._unwritten is write:
                self._unwritten = None

    def _report_failure(self, state: MembershipState, file: str, cause: str) -> None:
        """Warn once per state. Files that lack only the version are not stale: they list the right members."""
        versions = (state.committed.version, state.last_seen.version)
        if versions != self._reported and self._source is not None and not all(map(self._lists, state)):
            self._reported = versions
            reason = f"{cause}; {self._source.path} is stale: {_RISK}; make its directory writable, or update it"
            self._events.emit(DynamicFileNotWritten(file=file, reason=reason))

    def _lists(self, config: QuorumConfig) -> bool:
        return has_same_members(self._listed, config)

    def _with_host_names(self, config: QuorumConfig) -> QuorumConfig:
        """Replace the wildcard hosts that a ZooKeeper leader spreads, since only the files know the real names."""
        listed = self._listed.members
        return QuorumConfig(
            (fill_wildcard_host(it, listed.get(sid, it)) for sid, it in config.members.items()), config.version
        )


def _modified_ns(path: Path) -> int | None:
    """Return the modification time of ``path``, or None if it cannot be read."""
    try:
        return path.stat().st_mtime_ns
    except OSError:
        return None
