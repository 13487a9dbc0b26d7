"""Takes backups through the quorum port while a run injects its faults, with the client of ``trioquorum backup``."""

import random
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import trio

from trioquorum.errors import ConnectFailed
from trioquorum.invariants import InvariantViolation, invariant
from trioquorum.simulator.checkers.trees import check_equal
from trioquorum.simulator.committed_history import CommittedHistory
from trioquorum.testing.ensemble import MemoryEnsemble
from trioquorum.tools.backup.create import copy_tree
from trioquorum.transport import Address, Transports
from trioquorum.tree.apply import apply_txn
from trioquorum.tree.data_tree import DataTree
from trioquorum.wire.zxid import zxid_counter

NODE: Final = "backup"
BACKUPS_TAKEN: Final = "backups taken"
"""The name of the counter in the report."""

INTERVAL_S_MAX: Final = 6.0
SILENCE_S: Final = 20.0
FINAL_TIMEOUT_S: Final = 60.0
"""The time within which a healed ensemble must provide a backup."""


class BackupTaker:
    """Takes the backups of one run, and checks each of them against the committed history."""

    def __init__(self, seed: int, counts: Counter[str]) -> None:
        self._rng = random.Random(f"backup client/{seed}")
        self._counts = counts
        self._trees: list[DataTree] = []

    async def run(self, ensemble: MemoryEnsemble, is_over: Callable[[], bool]) -> None:
        """Take backups at random times until the run is over, and then one that must succeed.

        Raises:
            InvariantViolation: the last backup failed.
        """
        while not is_over():
            with suppress(ConnectFailed):
                await self._take(ensemble, timeout_s=0.0)
            await trio.sleep(self._rng.uniform(0.0, INTERVAL_S_MAX))
        try:
            await self._take(ensemble, FINAL_TIMEOUT_S)
        except ConnectFailed as error:
            raise InvariantViolation(f"a healed ensemble provides a backup: {error}") from None

    async def _take(self, ensemble: MemoryEnsemble, timeout_s: float) -> None:
        # A reconfiguration can move a quorum port, so the addresses come from every peer's membership.
        members = [member for peer in ensemble.peers.values() for member in peer.configs[0].members.values()]
        copy = await copy_tree(
            sorted({Address.parse(member.quorum) for member in members}),
            Transports(memory=ensemble.network.transport(NODE)),
            self._rng,
            frame_bytes_max=ensemble.peers[1].config.limits.link_frame_bytes_max,
            patience_s=timeout_s,
            silence_s=SILENCE_S,
        )
        self._trees.append(copy.tree)
        self._counts[BACKUPS_TAKEN] += 1

    def check(self, truth: CommittedHistory) -> None:
        """Check that each backup is the result of the committed transactions up to its zxid.

        Raises:
            InvariantViolation: a backup differs from that result, or ends with an uncommitted transaction.
        """
        expected, txns = DataTree(), truth.txns[::-1]
        for tree in sorted(self._trees, key=lambda it: it.last_zxid):
            zxid = tree.last_zxid
            invariant(truth.is_committed(zxid) or not zxid_counter(zxid), "a backup is committed", zxid=hex(zxid))
            while txns and txns[-1][0] <= zxid:
                apply_txn(expected, txns.pop()[1])
            expected.last_zxid = zxid
            check_equal({"history": expected, "backup": tree}, "a backup equals the committed history at its zxid")
