"""The public interface matches its snapshot, and the comparison tells compatible changes from incompatible ones."""

import runpy
from pathlib import Path

import pytest

interface = runpy.run_path(str(Path(__file__).parents[3] / "ops/ci/interface.py"))


@pytest.mark.completeness
def test_interface_matches_the_snapshot():
    pinned, current = interface["SNAPSHOT"].read_text("utf-8").splitlines(), interface["current"]()
    assert interface["breaks"](pinned, current) == []
    assert sorted(set(current) - set(pinned)) == [], "run ops/generate"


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
