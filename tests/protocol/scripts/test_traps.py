"""Traps: past ZooKeeper bugs that a rewrite could repeat, each as a script on the real state machines and disks.

A script selects an interpreter with ``use WHAT``: a pure state machine, a database on an in-memory disk, a tree, or a
whole ensemble in virtual time with a fixed schedule.
"""

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import trio

from tests.protocol.scripts.ensemble_stage import EnsembleStage
from tests.protocol.scripts.runner import HERE, Command, run_script_async, scripts
from tests.protocol.scripts.tree_stage import TreeStage
from tests.zab.test_election import Stage as ElectionStage
from tests.zab.test_handshake import Stage as HandshakeStage
from tests.zab.test_leader import Stage as LeaderStage
from tests.zab.test_learner import Stage as LearnerStage
from tests.zab.test_sync_plan import stage as sync_stage
from trioquorum.testing.seeded import run

ELSEWHERE = {
    # ZOOKEEPER-1324, -1783: a new leader completes an unfinished reconfiguration.
    3: ("protocol/scripts/reconfig/pending.txt", "protocol/reconfig/test_crashes.py"),
    # ZOOKEEPER-2819: the config znode is rewritten after SNAP.
    10: ("protocol/reconfig/test_config_znode.py",),
    # ZOOKEEPER-3720: votes default to the old wire version, for rolling upgrades.
    20: ("wire/test_election.py", "compatibility/interop/test_rolling_upgrade.py"),
    # ZOOKEEPER-4787, -4886: text is UTF-8 everywhere.
    29: ("wire/test_election.py",),
    # ZOOKEEPER-3922: a returning voter follows the leader that the oracle chose.
    30: ("protocol/scripts/election/oracle.txt",),
    # ZOOKEEPER-2982, -3112: addresses are resolved at every attempt.
    31: ("transports/test_host_names.py",),
    # The designated leader is found by its configured address, not by the resolved one.
    35: ("protocol/scripts/reconfig/designated.txt",),
}
"""The traps without a script here, and the files below ``tests`` that cover them."""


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
@pytest.mark.parametrize("path", scripts("traps"), ids=lambda path: path.stem)
def test_script(path: Path, rewrite: bool) -> None:
    async def main() -> None:
        async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
            await run_script_async(path, Stages(stack, nursery).run, rewrite=rewrite)

    run(0, main)


def test_every_known_pitfall_has_a_test() -> None:
    told = {int(path.name.partition("-")[0]) for path in scripts("traps")}
    assert told | ELSEWHERE.keys() == set(range(1, 36))
    assert told.isdisjoint(ELSEWHERE)
    assert [name for names in ELSEWHERE.values() for name in names if not (HERE.parents[1] / name).exists()] == []
