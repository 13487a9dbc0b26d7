"""What broke in a run: the rule and its facts, the peer, the line of the server, and the moment."""

import re
import traceback
from pathlib import Path
from typing import Final

import msgspec

from trioquorum.errors import first_cause, name_cause

PACKAGE: Final = Path(__file__).parents[1]
_CHECKER_PATHS: Final = (PACKAGE / "testing", PACKAGE / "simulator", PACKAGE / "invariants.py")
_MOMENT: Final = re.compile(r"\b(?:asked|lost|told)_at=(\d+\.\d+)")
_ZXID: Final = re.compile(r"\b(?:zxid|changed|seen|told|committed)=(\d{9,})")


class Failure(msgspec.Struct, frozen=True):
    """What broke, in which phase, with the facts that contradict each other.

    ``peer`` is who was at work then, 0 if that was no peer; ``line`` is the last one of a server that ran, if any;
    ``at_s`` the virtual time, of the transaction or the call that the facts name if a whole history was judged.
    """

    phase: str
    what: str
    peer: int = 0
    line: str = ""
    at_s: float = 0.0

    @property
    def where(self) -> str:
        """Peer, line and moment, as far as they are known."""
        peer = f"peer {self.peer}" if self.peer else ""
        return ", ".join(filter(None, (peer, self.line, f"{self.at_s:.3f} s")))


def explain(phase: str, error: BaseException, peer: int, at_s: float) -> Failure:
    """What ``error`` says, which was raised in ``phase`` while ``peer`` was at work."""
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
    """The first transaction that the facts of a failure name."""
    found = _ZXID.search(what)
    return None if found is None else int(found[1])


def moment(what: str) -> float | None:
    """When that began what the facts of a failure name."""
    found = _MOMENT.search(what)
    return None if found is None else float(found[1])
