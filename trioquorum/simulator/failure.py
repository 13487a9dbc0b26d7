"""Describes the failure of a run: the violated rule and its facts, the peer, the source line and the time."""

import re
import traceback
from pathlib import Path
from typing import Final

import msgspec

from trioquorum.errors import first_cause, name_cause

PACKAGE: Final = Path(__file__).parents[1]
_CHECKER_PATHS: Final = (PACKAGE / "testing", PACKAGE / "simulator", PACKAGE / "invariants.py")
_TIMESTAMP: Final = re.compile(r"\b(?:asked|lost|told)_at=(\d+\.\d+)")
_ZXID: Final = re.compile(r"\b(?:zxid|changed|seen|told|committed)=(\d{9,})")


class Failure(msgspec.Struct, frozen=True):
    """The failure of a run: its phase, and the violated rule with the contradicting facts.

    ``peer`` is the peer whose task failed, or 0; ``line`` is the innermost server source line, if any. ``at_s`` is the
    virtual time: for a check of the whole history, that of the transaction or call named in the facts.
    """

    phase: str
    what: str
    peer: int = 0
    line: str = ""
    at_s: float = 0.0

    @property
    def where(self) -> str:
        """The peer, source line and time of the failure as text, omitting unknown parts."""
        peer = f"peer {self.peer}" if self.peer else ""
        return ", ".join(filter(None, (peer, self.line, f"{self.at_s:.3f} s")))


def explain(phase: str, error: BaseException, peer: int, at_s: float) -> Failure:
    """Build a ``Failure`` from ``error``, which was raised in ``phase`` by a task of ``peer``."""
    frames = traceback.extract_tb(first_cause(error).__traceback__)
    files = [(Path(frame.filename), frame.lineno) for frame in frames]
    served = [
        (file, line)
        for file, line in files
        if file.is_relative_to(PACKAGE) and not any(file.is_relative_to(judge) for judge in _CHECKER_PATHS)
    ]
    line = f"{served[-1][0].relative_to(PACKAGE.parent)}:{served[-1][1]}" if served and peer else ""
    return Failure(phase, name_cause(error), peer, line, at_s)


def first_zxid_in(what: str) -> int | None:
    """Return the first zxid named in a failure message, or None."""
    found = _ZXID.search(what)
    return None if found is None else int(found[1])


def moment(what: str) -> float | None:
    """Return the first virtual time named in a failure message, or None."""
    found = _TIMESTAMP.search(what)
    return None if found is None else float(found[1])
