"""Reads ``releases.toml``, and judges the outcomes of a release's tests by its list of intended differences."""

import re
import tomllib
from collections.abc import Iterator
from pathlib import Path

import msgspec

from tests.kit.earlier_versions import COMMITS

FILE = Path(__file__).with_name("releases.toml")


class Difference(msgspec.Struct, forbid_unknown_fields=True):
    """An intended change, and the tests of an earlier release that it fails."""

    reason: str
    """The change, and why it fails these tests."""
    tests: list[str]
    """Test ids. An id without parameters stands for all cases of its function, and ``*`` for any text."""

    def covers(self, nodeid: str) -> bool:
        patterns = (re.escape(test).replace(r"\*", ".*") for test in self.tests)
        return any(re.fullmatch(rf"{pattern}(\[.*)?", nodeid) for pattern in patterns)


class Release(msgspec.Struct, forbid_unknown_fields=True):
    """An earlier release, and the intended differences between it and the current product."""

    version: str
    commit: str
    differences: list[Difference] = []

    def check_outcomes(self, outcomes: dict[str, str]) -> Iterator[str]:
        """Yield a problem for each failure that is not listed, and for each listed difference that no test shows."""
        for nodeid, outcome in outcomes.items():
            if outcome == "failed" and not any(difference.covers(nodeid) for difference in self.differences):
                yield f"unexplained difference: {nodeid}"
        for difference in self.differences:
            if {outcome for nodeid, outcome in outcomes.items() if difference.covers(nodeid)} == {"passed"}:
                yield f"a listed difference fails no test: {difference.reason}"
        if "passed" not in outcomes.values():
            yield "no test passed"


def load_release(version: str) -> Release:
    """Return the release ``version``. Its commit is the tag ``vVERSION``, unless ``COMMITS`` names another."""
    table = tomllib.loads(FILE.read_text("utf-8")).get(version, {})
    return msgspec.convert({"version": version, "commit": COMMITS.get(version, f"v{version}")} | table, Release)


def find_previous_version(changelog: str) -> str:
    """Return the latest release before the working tree.

    The changelog's first section describes the working tree, unless ``COMMITS`` already lists that version.
    """
    first, second, *_ = re.findall(r"(?m)^## (\S+)", changelog)
    return str(first if first in COMMITS else second)
