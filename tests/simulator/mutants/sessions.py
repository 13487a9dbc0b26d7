"""Bugs in sessions and their ephemeral znodes."""

from typing import Final

import pytest

from tests.simulator.mutants.mutant import DIGESTS, mutant, patch_apply
from trioquorum.pipeline.leader import LeaderService
from trioquorum.simulator.plan import Fault
from trioquorum.tree import apply
from trioquorum.tree.data_tree import DataTree
from trioquorum.tree.sessions import SessionTracker
from trioquorum.wire.txn import CloseSessionTxn, TxnHeader
from trioquorum.zab.leader import Leader

EPHEMERALS: Final = ("ephemerals",)
LIVES: Final = "a session does not expire before its timeout"
RENEWS: Final = "a confirmed renewal restarts the session timeout"


@mutant(
    "client-protocol §17.3",
    "a session ends once",
    workloads=EPHEMERALS,
    safety_s=20.0,
    seeds=6,
    flush_s=0.3,
    settings={"tick_time_ms": 200},
)
def expired_again_at_every_tick(patch: pytest.MonkeyPatch) -> None:
    def expired(self: SessionTracker, now_ms: int) -> list[int]:
        return sorted(session for due, sessions in self._buckets.items() if due <= now_ms for session in sessions)

    patch.setattr(SessionTracker, "expired", expired)
    patch.setattr(SessionTracker, "set_closing", lambda self, session: None)


@mutant(
    "client-protocol §17.4",
    LIVES,
    "a client gives up its session before it expires",
    workloads=EPHEMERALS,
    safety_s=20.0,
    seeds=6,
)
def touches_of_learners_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LeaderService, "touch", lambda self, sessions: None)


@mutant(
    "client-protocol §17.5",
    "only sessions that ended",
    "an abandoned session expires",
    LIVES,
    workloads=EPHEMERALS,
    kinds=("crash", "stop"),
    seeds=8,
)
def new_leader_knows_no_sessions(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LeaderService, "start", lambda self, grace_ms=0: None)


@mutant(
    "client-protocol §17.6",
    "a session ends once",
    "closeSession ends the session",
    "no request is served after its session has ended",
    "only live sessions write",
    workloads=EPHEMERALS,
    safety_s=30.0,
    seeds=8,
)
def session_that_ended_is_welcome(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LeaderService, "revalidate", lambda *_: True)
    patch.setattr(SessionTracker, "last_write", lambda self, session: 0)  # It expects a live session.


@mutant("quorum-protocol §26, ours (f)", "ephemerals", "the tree has the nodes", DIGESTS, workloads=EPHEMERALS, seeds=6)
def ephemeral_outlives_its_session(patch: pytest.MonkeyPatch) -> None:
    def close(tree: DataTree, header: TxnHeader, kind: int, record: CloseSessionTxn) -> apply.Applied:
        tree.sessions.pop(header.session, None)
        for path in (record.paths or ())[1:]:
            tree.delete(path, header.zxid)
        return apply.Applied(0, kind)

    patch_apply(patch, CloseSessionTxn, close)


@mutant("client-protocol §17.3", "an abandoned session expires", workloads=EPHEMERALS, safety_s=20.0, seeds=3)
def sessions_never_expire(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SessionTracker, "expired", lambda self, now_ms: [])


@mutant("client-protocol §17.10", RENEWS, workloads=("holding",), seeds=3)
def renewal_without_a_session_refresh(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LeaderService, "_refresh_session", lambda self, session, *_: session in self.tracker)


@mutant(
    "client-protocol §17.10",
    RENEWS,
    workloads=("holding",),
    seeds=12,
    safety_s=30.0,
    settings={"tick_time_ms": 200, "sync_limit_ticks": 3, "max_session_timeout_ms": 20_000},
    faults=tuple(Fault(at_s=at_s, kind="stand_still", lasts_s=4.0, a=0.5, b=0.5, size=0.5) for at_s in (4, 11, 18, 25)),
)
def renewal_without_a_quorum_round(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Leader, "_is_confirmed", lambda self, number: True)
