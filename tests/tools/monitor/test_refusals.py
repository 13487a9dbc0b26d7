"""A refusal stays visible while it applies, and no longer."""

import pytest

from trioquorum import events
from trioquorum.server.metrics.refusals import CLIENT_REFUSAL_S, ActiveRefusal, ActiveRefusals, parse_refusals

SERVES = events.Established(role="follower", leader=1, epoch=2, zxid=0)
HAS_SPACE = events.DiskHasRoom(free_bytes=1)


@pytest.mark.parametrize(
    ("refusal", "unrelated", "end"),
    [
        (events.DataUntrusted(), HAS_SPACE, SERVES),
        (events.HistoryKept(leader=1, committed=2, reason="why"), HAS_SPACE, SERVES),
        (
            events.MemoryNearlyFull(used_bytes=9, limit_bytes=10, limited_by="the cgroup"),
            SERVES,
            events.MemoryAvailable(used_bytes=1, limit_bytes=10),
        ),
        (events.DiskNearlyFull(free_bytes=1, reserve_bytes=2), SERVES, HAS_SPACE),
        (
            events.VotersLackRoom(peers=(1,), refuses_writes=True),
            HAS_SPACE,
            events.VotersLackRoom(peers=(), refuses_writes=False),
        ),
    ],
)
def test_refusal_is_active_until_its_cause_ends(refusal, unrelated, end):
    refusals = ActiveRefusals(lambda: 0.0)
    refusals.read(refusal)
    refusals.read(unrelated)
    [active] = parse_refusals(f"other line\nrefusal={{\n{refusals.lines()}")
    assert (active.action, active.reason, active.remedy) == (refusal.action, refusal.reason, refusal.remedy)
    assert "`" in active.remedy
    refusals.read(end)
    assert refusals.current() == []


def test_client_refusal_expires_and_keeps_its_first_reason_for_the_alert():
    now = [0.0]
    refusals = ActiveRefusals(lambda: now[0])
    for reason in ("first", "second"):
        refusals.read(events.ClientsRefused(address="a", reason=reason, untold=0))
        now[0] += CLIENT_REFUSAL_S - 1
        assert [each.reason for each in refusals.current()] == ["first"]
        assert f'"reason":"{reason}"' in refusals.lines()
    now[0] += 2
    assert refusals.current() == []


def test_prometheus_labels_are_escaped():
    labels = ActiveRefusal("vote", "cause", 'a "b"\nc\\', "fix").labels()
    assert labels == r'action="vote",cause="cause",reason="a \"b\"\nc\\",remedy="fix"'


def test_refused_peer_certificate_is_shown_while_there_is_no_quorum():
    refusals = ActiveRefusals(lambda: 0.0)
    refusals.read(events.LinkDenied(kind="election", peer=2, address="a", reason="its certificate is refused"))
    looking = events.StateChanged(old="following", new="looking", reason="")
    for event, count in (
        (HAS_SPACE, 1),
        (SERVES, 0),
        (looking, 1),
        (events.LinkUp(kind="election", peer=2, address="a"), 0),
    ):
        refusals.read(event)
        assert [each.cause for each in refusals.current()] == ["link_denied"] * count


@pytest.mark.parametrize(("address", "remains"), [("", False), ("10.0.0.1", True)])
def test_refusal_of_read_only_clients_ends_when_the_peer_serves(address, remains):
    refusals = ActiveRefusals(lambda: 0.0)
    refusals.read(events.ClientsRefused(address=address, untold=0, reason="why"))
    refusals.read(SERVES)
    assert bool(refusals.current()) == remains
