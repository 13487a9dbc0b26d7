"""Counterexamples as scripts: ``scenario NAME [without=SAFEGUARD]``, then one action per line."""

from tests.protocol.explorer.safeguards import SAFEGUARDS
from tests.protocol.explorer.scenarios import ALL
from tests.protocol.explorer.search import Replay, format_action, parse_action
from tests.protocol.scripts.runner import DIVIDER, Command


class Stage:
    """Runs the commands of a script; ``patch`` is the ``MonkeyPatch`` that removes a safeguard."""

    def __init__(self, patch):
        self._patch = patch
        self._replay = None

    def __call__(self, command: Command) -> str:
        if command.name != "scenario":
            return self._replay.run(parse_action((command.name, *command.words)))
        self._patch.undo()
        if "without" in command.options:
            SAFEGUARDS[command.options["without"]].remove(self._patch)
        self._replay = Replay(ALL[command.words[0]].model())
        return ""


def script_of(scenario, path, without=None):
    """Return the script that replays ``path``. The safeguard ``without`` must still be removed."""
    replay = Replay(ALL[scenario].model())
    head = f"scenario {scenario}" + (f" without={without}" if without else "")
    return "\n".join([head, *map(format_action, path), DIVIDER, *map(replay.run, path)]) + "\n"
