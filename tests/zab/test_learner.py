"""The learner: scripted scenarios, the phase table, and merging of batches."""

from pathlib import Path

import pytest
from hypothesis import given, strategies as st

from tests.protocol.scripts.runner import run_script, scripts
from tests.zab.kit import zx
from tests.zab.learner_stage import LearnerStage, make_learner, packet
from trioquorum.errors import PeerProtocolError
from trioquorum.invariants import InvariantViolation
from trioquorum.wire.clock import ClockReading, encode_clock
from trioquorum.wire.quorum import PacketType, QuorumPacket
from trioquorum.zab import learner_effects as effects
from trioquorum.zab.learner import Learner
from trioquorum.zab.learner_effects import TRANSITIONS, Effect, Phase


@pytest.mark.parametrize("path", scripts("learner"), ids=lambda path: path.stem)
def test_script(path: Path, request: pytest.FixtureRequest) -> None:
    run_script(path, LearnerStage().run, rewrite=request.config.getoption("--rewrite"))


LEADS_TO: dict[Phase, list[str]] = {
    Phase.JOINING: [],
    Phase.CHOOSING: ["LEADERINFO:2.0"],
    Phase.LOADING: ["LEADERINFO:2.0", "SNAP:1.9"],
    Phase.SYNCING: ["LEADERINFO:2.0", "DIFF:1.5", "PROPOSAL:1.6"],
    Phase.ACKING: ["LEADERINFO:2.0", "DIFF:1.5", "PROPOSAL:1.6", "NEWLEADER:2.0"],
    Phase.SERVING: ["LEADERINFO:2.0", "DIFF:1.5", "PROPOSAL:1.6", "NEWLEADER:2.0", "UPTODATE"],
}
FITTING: dict[int, str] = {
    PacketType.LEADERINFO: "LEADERINFO:2.0",
    PacketType.DIFF: "DIFF:1.5",
    PacketType.TRUNC: "TRUNC:1.3",
    PacketType.SNAP: "SNAP:1.9",
    PacketType.PROPOSAL: "PROPOSAL:1.7",
    PacketType.COMMIT: "COMMIT:1.6",
    PacketType.INFORM: "INFORM:1.7",
    PacketType.COMMITANDACTIVATE: "COMMITANDACTIVATE:1.6/2",
    PacketType.INFORMANDACTIVATE: "INFORMANDACTIVATE:1.7/2/members+1+2",
    PacketType.NEWLEADER: "NEWLEADER:2.0",
    PacketType.REVALIDATE: "REVALIDATE:7/yes",
}


@pytest.mark.parametrize("phase", Phase, ids=lambda phase: phase.value)
@pytest.mark.parametrize("kind", PacketType, ids=lambda kind: kind.name)
def test_phase_transitions_match_table(phase: Phase, kind: PacketType) -> None:
    machine = make_learner(observer=kind in (PacketType.INFORM, PacketType.INFORMANDACTIVATE))
    leads = LEADS_TO[phase]
    if kind == PacketType.COMMITANDACTIVATE:
        leads = [f"{text}/members+1+2" if text == "PROPOSAL:1.6" else text for text in leads]
    machine.receive_batch([packet(text) for text in leads])
    assert machine.phase is phase
    fitting = packet(FITTING.get(kind, f"{kind.name}:2.0"))
    if kind == PacketType.CLOCK:
        fitting = encode_clock(ClockReading(0, 0, 0))
    following = TRANSITIONS.get((phase, kind))
    if following is None:
        with pytest.raises(PeerProtocolError, match=f"packet of type {int(kind)} while {phase.value}"):
            machine.receive_batch([fitting])
    else:
        machine.receive_batch([fitting])
        assert machine.phase is following


@given(st.lists(st.sampled_from("PLFRC"), max_size=40), st.data())
def test_early_commit_requires_leader_and_local_flush(letters: list[str], data: st.DataObject) -> None:
    """Tries every possible order of proposal, leader's flush, local flush, LOGGED and COMMIT."""
    machine = serving()
    proposed = leaders_log = flushed = reported = announced = 0
    applied: list[int] = []
    for letter in letters:
        batch = []
        if letter == "P":
            proposed += 1
            batch = [packet(f"PROPOSAL:2.{proposed}")]
        elif letter == "L":
            leaders_log = data.draw(st.integers(leaders_log, proposed))
        elif letter == "F" and proposed:
            flushed = data.draw(st.integers(max(flushed, 1), proposed))
            machine.acknowledge(zx(f"2.{flushed}"))
        elif letter == "R" and leaders_log:
            reported = leaders_log
            batch = [packet(f"LOGGED:2.{reported}")]
        elif letter == "C" and announced < min(leaders_log, flushed):
            announced = data.draw(st.integers(announced + 1, min(leaders_log, flushed)))
            batch = [packet(f"COMMIT:2.{announced}")]
        for effect in machine.receive_batch(batch):
            if isinstance(effect, effects.Commit):
                applied += [zxid & 0xFFFFFFFF for zxid, _ in effect.records]
        applied += [zxid & 0xFFFFFFFF for zxid, _ in machine.commit_early()]
        assert applied == list(range(1, max(announced, min(reported, flushed)) + 1))


def serving() -> Learner:
    machine = make_learner()
    machine.receive_batch([packet(text) for text in ("LEADERINFO:2.0", "DIFF:1.5", "NEWLEADER:2.0", "UPTODATE")])
    return machine


@pytest.mark.slow
@given(st.lists(st.sampled_from("PCSV."), max_size=40), st.data())
def test_batching_does_not_change_effects(letters: list[str], data: st.DataObject) -> None:
    """Any batching of a stream gives the same log, the same commits, and each reply after the same commits."""
    stream: list[QuorumPacket] = []
    proposed = committed = 0
    for letter in letters:
        if letter == "P":
            proposed += 1
            stream.append(packet(f"PROPOSAL:2.{proposed}"))
        elif letter == "C" and committed < proposed:
            committed = data.draw(st.integers(committed + 1, proposed))
            stream.append(packet(f"COMMIT:2.{committed}"))
        elif letter in "SV.":
            stream.append(packet({"S": "SYNC", "V": "REVALIDATE:5/yes", ".": "PING:2.1"}[letter]))
    one_by_one, batched = serving(), serving()
    cuts = sorted(data.draw(st.sets(st.integers(0, len(stream)))))
    batches = [stream[a:b] for a, b in zip([0, *cuts], [*cuts, len(stream)], strict=True)]
    expected = _meaning([one_by_one.receive_batch([one]) for one in stream])
    assert _meaning([batched.receive_batch(batch) for batch in batches]) == expected


def _meaning(batches: list[list[Effect]]) -> tuple[list[bytes], list[bytes], list[tuple[str, int]]]:
    """Return the logged and the committed transactions, and the number of commits before each reply."""
    logged: list[bytes] = []
    committed: list[bytes] = []
    answers: list[tuple[str, int]] = []
    for effect in [effect for batch in batches for effect in batch]:
        match effect:
            case effects.Log(records):
                logged += [payload for _, payload in records]
            case effects.Commit(records):
                committed += [payload for _, payload in records]
                assert committed == logged[: len(committed)], "committed before it was logged"
            case effects.SyncDone() | effects.Revalidated():
                answers.append((type(effect).__name__, len(committed)))
            case _:
                assert isinstance(effect, effects.AnswerPing)
    return logged, committed, answers


def test_batch_effects_are_merged() -> None:
    batch = [packet(f"PROPOSAL:2.{counter}") for counter in range(1, 101)]
    batch[60:60] = [packet("COMMIT:2.50")]
    batch.append(packet("COMMIT:2.99"))
    log, commit = serving().receive_batch(batch)
    assert isinstance(log, effects.Log)
    assert len(log.records) == 100
    assert isinstance(commit, effects.Commit)
    assert len(commit.records) == 99


@pytest.mark.parametrize(("role", "expected"), [("follower", "AskedToLead"), ("observer", "")])
def test_only_a_follower_is_asked_to_lead_by_a_handover_query(role: str, expected: str) -> None:
    stage = LearnerStage()
    stage.join(role)
    assert stage.receive("HANDOVER") == expected


def test_acknowledging_unproposed_zxid_raises() -> None:
    machine = serving()
    machine.receive_batch([packet("PROPOSAL:2.1")])
    with pytest.raises(InvariantViolation, match="only what was proposed"):
        machine.acknowledge(zx("2.2"))


def test_unannounced_snapshot_raises() -> None:
    with pytest.raises(InvariantViolation, match="announced"):
        make_learner().snapshot_loaded()
