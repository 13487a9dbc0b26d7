"""Traps: past ZooKeeper bugs that a rewrite could repeat, each as a script on the real state machines and disks.

A script selects an interpreter with ``use WHAT``: a pure state machine, a database on an in-memory disk, a tree, or a
whole ensemble in virtual time with a fixed schedule. The scripts in ``ensemble`` use the same commands for behaviour
that ZooKeeper does not have.
"""

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import trio

from tests.protocol.scripts.ensemble_stage import EnsembleStage
from tests.protocol.scripts.runner import HERE, Command, run_script_async, scripts
from tests.protocol.scripts.tree_stage import TreeStage
from tests.protocol.scripts.unscripted_traps import ELSEWHERE
from tests.zab.election_stage import ElectionStage
from tests.zab.handshake_stage import HandshakeStage
from tests.zab.leader_stage import LeaderStage
from tests.zab.learner_stage import LearnerStage
from tests.zab.sync_stage import sync_stage
from trioquorum.testing.seeded import run


class Stages:
    """Routes a script's commands to the interpreter that the last ``use`` selected."""

    def __init__(self, stack: AsyncExitStack, nursery: trio.Nursery) -> None:
        tree = TreeStage()
        self._stages: dict[str, Callable[[Command], str | Awaitable[str]]] = {
            "election": ElectionStage(),
            "handshake": HandshakeStage().run,
            "leader": LeaderStage().run,
            "learner": LearnerStage().run,
            "sync": sync_stage(),
            "tree": tree.run,
            "ensemble": EnsembleStage(stack, nursery).run,
        }
        self._now = self._stages["ensemble"]

    async def run(self, command: Command) -> str:
        if command.name == "use":
            self._now = self._stages[command.words[0]]
            return ""
        said = self._now(command)
        return said if isinstance(said, str) else await said


@pytest.mark.slow
@pytest.mark.parametrize("path", [*scripts("traps"), *scripts("ensemble")], ids=lambda path: path.stem)
def test_script(path: Path, rewrite: bool) -> None:
    async def main() -> None:
        async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
            await run_script_async(path, Stages(stack, nursery).run, rewrite=rewrite)

    run(0, main)


def test_every_known_pitfall_has_a_test() -> None:
    scripted = {int(path.name.partition("-")[0]) for path in scripts("traps")}
    assert scripted | ELSEWHERE.keys() == set(range(1, 36))
    assert scripted.isdisjoint(ELSEWHERE)
    assert [name for names in ELSEWHERE.values() for name in names if not (HERE.parents[1] / name).exists()] == []
