"""Breadth-first search over every reachable state of a model, and the replay of one path as a script."""

from collections import deque
from dataclasses import dataclass, field

from trioquorum.errors import PeerProtocolError
from trioquorum.invariants import InvariantViolation


class Violation(Exception):
    """A property of the protocol does not hold."""


FAILURES = (Violation, InvariantViolation, PeerProtocolError)
"""The machines' own checks count too: no correct peer makes another one raise these."""


def require(holds, message):
    if not holds:
        raise Violation(message)


class Model:
    """A transition system. States are hashable, and actions are tuples of words and numbers."""

    def initial(self):
        """Return the initial state."""
        raise NotImplementedError

    def actions(self, state):
        """Yield the actions to try in ``state``."""
        raise NotImplementedError

    def step(self, state, action):
        """Return the next state, or ``None`` if the action is disabled or exceeds a bound. May raise ``FAILURES``."""
        raise NotImplementedError

    def check(self, state):
        """Check the properties that look ahead from a state, such as liveness. May raise ``FAILURES``."""
        raise NotImplementedError

    def describe(self, state):
        """Return one line that shows ``state`` in a script."""
        raise NotImplementedError


@dataclass
class Result:
    """The outcome of a search. With a ``violation``, ``path`` is a shortest sequence of actions that leads to it."""

    states: int
    violation: str | None = None
    path: list = field(default_factory=list)
    actions_taken: set = field(default_factory=set)


def search(model, states_max=None):
    """Visit every reachable state, stopping at the first violation.

    Raises:
        OverflowError: there are more than ``states_max`` states.
    """
    first = model.initial()
    parents = {first: None}
    queue = deque([first])
    taken = set()
    while queue:
        state, action = queue.popleft(), None
        try:
            model.check(state)
            for action in model.actions(state):
                after = model.step(state, action)
                if after is not None and after not in parents:
                    parents[after] = state, action
                    queue.append(after)
                    taken.add(action[0])
        except FAILURES as failure:
            return Result(len(parents), str(failure), _path(parents, state) + ([action] if action else []), taken)
        if states_max is not None and len(parents) > states_max:
            raise OverflowError(f"more than {states_max:,} states")
    return Result(len(parents), actions_taken=taken)


def _path(parents, state):
    path = []
    while parents[state] is not None:
        state, action = parents[state]
        path.append(action)
    return path[::-1]


def parse_action(words):
    return tuple(int(word) if word.isdecimal() else word for word in words)


def format_action(action):
    return " ".join(map(str, action))


class Replay:
    """Runs a model one action at a time, and describes each result."""

    def __init__(self, model):
        self._model = model
        self._state = model.initial()

    def run(self, action):
        model = self._model
        try:
            after = model.step(self._state, action) if action in model.actions(self._state) else None
            if after is None:
                return f"{format_action(action)}: not possible"
            self._state = after
            model.check(after)
        except FAILURES as failure:
            return f"{format_action(action)}: VIOLATION: {failure}"
        return f"{format_action(action)}: {model.describe(after)}"
