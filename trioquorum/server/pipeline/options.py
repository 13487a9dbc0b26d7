"""Configuration and dependencies of a role's client service."""

from collections.abc import Callable
from typing import Protocol

import msgspec

from trioquorum.limits import Limits, Throttles
from trioquorum.server.pipeline.audit import Audit
from trioquorum.server.pipeline.auth import Authentication
from trioquorum.server.pipeline.connection_state import ClientState
from trioquorum.tree.cleanup import UNUSED_CONTAINER_MS
from trioquorum.tree.growth import GrowthGuard


class RequestObserver(Protocol):
    """Receives every client request while an operator is tracing requests."""

    def on_request(self, client: ClientState, op: int, payload: bytes) -> None:
        """Called when a request arrives. ``payload`` includes the request header."""

    def on_reply(self, client: ClientState, op: int, payload: bytes, zxid: int, since: float, now: float) -> None:
        """Called when a queued request is answered. For a write, ``zxid`` is its transaction."""


class ServiceOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The settings, limits and clocks of a service.

    ``admin/top.py`` adds its ``RequestSampler`` to ``observers`` while an operator traces requests.
    """

    server_id: int
    tick_time_ms: int
    session_timeout_ms_min: int
    session_timeout_ms_max: int
    limits: Limits
    throttles: Throttles = Throttles()
    clock: Callable[[], float]
    wall_ms: Callable[[], int]
    auth: Authentication
    audit: Audit | None = None
    local_sessions: bool = False
    local_sessions_upgrading: bool = False
    reconfig_enabled: bool = False
    voters_min: int = 1
    members_min: int = 1
    extended_types: bool = False
    enforces_quotas: bool = False
    checks_acls_early: bool = False
    unused_container_ms: int = UNUSED_CONTAINER_MS
    growth: GrowthGuard = msgspec.field(default_factory=GrowthGuard)
    observers: list[RequestObserver] = msgspec.field(default_factory=list)
