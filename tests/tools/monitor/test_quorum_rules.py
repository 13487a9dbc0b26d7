"""The rules by which ``status`` decides whether there is a quorum, as a table of responses."""

import pytest

from trioquorum.tools.monitor.observation import Finding, Kind, Observation
from trioquorum.tools.monitor.quorum_rules import _has_quorum
from trioquorum.zab.quorum import Member, QuorumConfig

ROLES = {"down": "unreachable", "refused": "unreachable", "looking": "not serving"}


def parse_peer(sid: int, word: str) -> Observation:
    """Build an observation from a role. ``leader:2`` counts two followers; a later leader has a higher zxid."""
    name, _, count = word.partition(":")
    failure = Finding(Kind.CERTIFICATE_REFUSED, "refused") if name == "refused" else None
    synced = int(count) if count else None
    return Observation(
        id=sid, address=f"h{sid}", role=ROLES.get(name, name), failure=failure, zxid=sid, synced_followers=synced
    )


@pytest.mark.parametrize(
    ("responses", "voters", "quorum"),
    [
        ("standalone", None, True),
        ("standalone standalone", None, False),
        # Nothing serves.
        ("down down down", 3, None),
        ("looking refused down", 3, None),
        ("looking down down", 3, False),
        # A leader responds.
        ("leader follower looking", 3, True),
        ("leader down down", 3, True),
        ("leader:0 down down", 3, False),
        ("leader looking looking", 3, False),
        ("leader looking", 1, True),
        ("leader leader looking", 3, False),
        ("follower looking looking leader", 3, False),
        ("leader looking observer observer", None, False),
        # Only learners respond.
        ("follower follower follower", 3, True),
        ("observer", None, True),
        ("follower follower read-only", None, True),
        ("follower follower read-only", 3, False),
        ("follower looking looking", 3, True),
        ("follower looking looking looking looking", 5, False),
        ("follower looking looking looking down", 5, False),
        ("follower down down", 3, True),
        ("down down down observer", 3, None),
    ],
)
def test_quorum(responses: str, voters: int | None, quorum: bool | None) -> None:
    peers = [parse_peer(sid, word) for sid, word in enumerate(responses.split(), 1)]
    ensemble = None if voters is None else QuorumConfig(Member(sid, "", "") for sid in range(1, voters + 1))
    assert _has_quorum(peers, ensemble) is quorum
