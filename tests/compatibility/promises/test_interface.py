"""The public interface matches its snapshot, and the comparison tells compatible changes from incompatible ones."""

import runpy
from pathlib import Path

import pytest

interface = runpy.run_path(str(Path(__file__).parents[3] / "ops/ci/interface.py"))


@pytest.mark.completeness
def test_interface_matches_the_snapshot():
    pinned, current = interface["SNAPSHOT"].read_text("utf-8").splitlines(), interface["current"]()
    assert interface["breaks"](pinned, current) == []
    assert sorted(set(current) - set(pinned)) == [], "make these internal, or run ops/generate --record-additions"


@pytest.mark.parametrize(
    ("old", "new", "compatible"),
    [
        ("(a)", "(a, b=1)", True),
        ("(a)", "(a=1, *, b=None, **more)", True),
        ("(*, a)", "(a)", True),
        ("(a, /)", "(b)", True),
        ("(a=...)", "(a=1)", True),
        ("(*all)", "(*rest, a=1)", True),
        ("(a)", "(a, b)", False),
        ("(a)", "(a, *, b)", False),
        ("(a)", "(b)", False),
        ("(a)", "(*, a)", False),
        ("(a)", "(a, /)", False),
        ("(a, b)", "(b, a)", False),
        ("(a, b=1)", "(a, c=1, b=1)", False),
        ("(a=1)", "(a)", False),
        ("(a=1)", "(a=2)", False),
        ("(*all)", "(a=1, *all)", False),
        ("(**more)", "()", False),
        ("async (a)", "(a)", False),
        ("value required", "value optional", True),
        ("value optional", "value required", False),
        ("flag optional", "value optional", False),
        ("3", "4", False),
    ],
)
def test_change_is_classified(old, new, compatible):
    assert (interface["breaks"]([f"x :: {old}"], [f"x :: {new}"]) == []) == compatible


def test_removal_and_new_required_option_are_incompatible():
    old, breaks = ["command q ls", "metric uptime"], interface["breaks"]
    assert breaks(old, old[:1]) == ["metric uptime was removed"]
    assert breaks(old, [*old, "option q ls --a :: value required"]) == ["the new option q ls --a is required"]
    assert breaks(old, [*old, "command q cp", "argument q cp 0 :: required", "option q ls --a :: flag optional"]) == []


@pytest.mark.parametrize(
    "lines",
    [["metric new", "python q.f :: (a)"], ["python q.f :: (a, b=1)"]],
    ids=["new name", "new parameter"],
)
def test_addition_is_recorded_only_with_the_option(lines, tmp_path):
    (snapshot := tmp_path / "interface.txt").write_text("python q.f :: (a)\n")
    with pytest.raises(SystemExit, match="ops/generate --record-additions") as refusal:
        interface["update"](snapshot, lines, record_additions=False)
    assert lines[0] in str(refusal.value).splitlines()
    assert snapshot.read_text() == "python q.f :: (a)\n"

    interface["update"](snapshot, lines, record_additions=True)
    assert snapshot.read_text().splitlines() == lines
    interface["update"](snapshot, lines, record_additions=False)


def test_incompatible_change_is_not_recorded_even_with_the_option(tmp_path):
    (snapshot := tmp_path / "interface.txt").write_text("metric old\n")
    with pytest.raises(SystemExit, match="metric old was removed"):
        interface["update"](snapshot, ["metric new"], record_additions=True)
    assert snapshot.read_text() == "metric old\n"
