"""Run a sequence on both servers: each client's responses and the final trees must be equal."""

import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final, Self

import msgspec

from tests.compatibility.interop.differential.deviations import afterwards, meant
from tests.compatibility.interop.differential.drawing import Drawing
from tests.compatibility.interop.differential.servers import Servers
from tests.compatibility.interop.differential.side import ADMIN, Seen, Side, children_of, cleaning
from tests.compatibility.interop.differential.steps import SET_WATCHES, Leave, Request, Say, Step
from tests.kit.launcher import Kind
from trioquorum.errors import Code
from trioquorum.wire.records import Op, PathRequest, PathWatchRequest

LENGTH: Final = 60


class Difference(msgspec.Struct):
    """The first response in which the two servers differ."""

    step: Step
    client: str
    java: Any
    ours: Any

    def __str__(self) -> str:
        return f"{self.step}\n  client {self.client}\n  java {self.java}\n  ours {self.ours}"


class Pair:
    """Both servers. ``excused`` counts the rules by which answers were allowed to differ."""

    def __init__(self, peers: int = 1, java: Kind = "java") -> None:
        self._peers = peers
        self._java = java
        self._stack = ExitStack()
        self._sides: tuple[Side, Side] | None = None
        self.excused = Counter[str]()
        self.requests = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stop()

    def _stop(self) -> None:
        self._sides = None
        self._stack.close()

    def _start(self) -> tuple[Side, Side]:
        """Start new servers if none are running, for example because the previous ones diverged."""
        if self._sides is None:
            scratch = Path(self._stack.enter_context(tempfile.TemporaryDirectory(prefix="trioquorum-differ-")))
            java = self._stack.enter_context(Servers(self._java, scratch / "java", self._peers)).start()
            ours = self._stack.enter_context(Servers("ours", scratch / "ours", self._peers)).start()
            self._sides = Side(java.leader_last()), Side(ours.leader_last())
            for side in self._sides:
                self._stack.callback(side.close)
        return self._sides

    def run(self, steps: list[Step]) -> Difference | None:
        """Run the steps, compare the final trees and clean up. Servers that have diverged are not reused."""
        try:
            found = self._first(steps)
            if found is not None and not self._alike_again():
                self._stop()
        except BaseException:
            self._stop()
            raise
        return found

    def _alike_again(self) -> bool:
        """Clean up both servers, and return whether they still agree on the undeletable znodes, including zxids."""
        sides = self._start()
        if not all(side.whole for side in sides):
            return False
        java, ours = ([side.clean() for _ in range(2)][1] for side in sides)
        return java == ours

    def _first(self, steps: list[Step]) -> Difference | None:
        for step in steps:
            found = self._compared(step)
            if found is not None:
                return found
        paths: list[str] = []
        for found in self._tree(paths):
            if found is not None:
                return found
        for step in cleaning(paths):
            found = self._compared(step)
            if found is not None:
                return found
        return None

    def _compared(self, step: Step, answers: list[Seen] | None = None) -> Difference | None:
        self.requests += len(step.requests) if isinstance(step, Say) else 1
        sides = self._start()
        java, ours = (side.perform(step) for side in sides)
        self._drop_unauthorized_events(step, java, ours)
        rules: set[str] = set()
        if answers is not None:
            answers.append(ours.get(str(step.slot), []))
        for client in sorted(java.keys() | ours.keys(), key=lambda name: (name != str(step.slot), name)):
            theirs, own = (_ordered(step, seen.get(client, [])) for seen in (java, ours))
            for number in range(max(len(theirs), len(own))):
                one, other = (seen[number] if number < len(seen) else ("nothing",) for seen in (theirs, own))
                if one == other:
                    continue
                rule = meant(step, one, other)
                if rule is None:
                    return Difference(step, client, theirs[number:], own[number:])
                self.excused[rule] += 1
                rules.add(rule)
        for rule in rules:
            further = afterwards(step, rule)
            if further is not None:
                for side in sides:
                    side.perform(further)
        return None

    def _drop_unauthorized_events(self, step: Step, java: dict[str, Seen], ours: dict[str, Seen]) -> None:
        """Remove the events that ZooKeeper 3.8 sends after setWatches for znodes that the client may not read."""
        if (
            self._java == "java-3.10"
            or not isinstance(step, Say)
            or all(it.op not in SET_WATCHES for it in step.requests)
        ):
            return
        client = str(step.slot)
        for event in [it for it in java.get(client, []) if it[0] == "event"]:
            if not any(it[0] == "event" and it[3] == event[3] for it in ours.get(client, [])):
                read = Say(step.slot, [Request(Op.GET_DATA, PathWatchRequest(event[3][2], False).encode())])
                seen, _ = (side.perform(read).get(client, []) for side in self._start())
                if any(it[0] == "reply" and it[4] == Code.NOAUTH for it in seen):
                    java[client].remove(event)
                    self.excused["unauthorized_event"] += 1

    def _tree(self, paths: list[str]) -> Iterator[Difference | None]:
        """Yield steps that read every znode on every peer as the super user; ``paths`` collects the paths."""
        for peer in range(self._peers):
            todo = ["/"]
            while todo:
                path = todo.pop()
                if not peer:
                    paths.append(path)
                answers: list[Seen] = []
                requests = [children_of(path)]
                if path != "/zookeeper/config":  # it names ports
                    requests.append(Request(Op.GET_DATA, PathWatchRequest(path, False).encode()))
                requests.append(Request(Op.GET_ACL, PathRequest(path).encode()))
                yield self._compared(Say(ADMIN - peer, requests), answers)
                children = answers[0][0][5][0]
                todo += [f"{path.rstrip('/')}/{name}" for name in children]


def _ordered(step: Step, seen: Seen) -> Seen:
    """Sort the events of a closed session, whose ephemeral znodes are deleted in no particular order."""
    if not isinstance(step, Leave):
        return seen
    return sorted((it for it in seen if it[0] == "event"), key=repr) + [it for it in seen if it[0] != "event"]


def drawn(seed: int, peers: int = 1, length: int = LENGTH) -> list[Step]:
    return Drawing(seed, peers).sequence(length)


def shrunk(pair: Pair, steps: list[Step], found: Difference, tries: int = 100) -> tuple[list[Step], Difference]:
    """Shrink ``steps`` to a shorter sequence that still shows a difference; keep all if it does not reproduce."""
    size = len(steps) // 2
    while size and tries:
        at = 0
        while at < len(steps) and tries:
            tries -= 1
            fewer = steps[:at] + steps[at + size :]
            again = pair.run(fewer)
            if again is not None:
                steps, found = fewer, again
            else:
                at += size
        size //= 2
    return steps, found
