"""Bugs in how transactions change the tree, and in the checks before them."""

from tests.bugs.checkers import Simulator
from tests.bugs.planting import Bug, edit, prepend

ROLL_BACK = "tree.prep:PendingChanges.roll_back"

DIGESTS = "trees match their recorded digests"
MODEL = "a node matches the model"
VERSION = "a conditional write has the expected version"

multi_applied_by_half = Bug(  # client-protocol §7
    edit(
        "tree.apply:_multi",
        "return Applied(0, kind, parts=[apply_part(tree, header, part.type, decode_part(part)) for part in parts])",
        "results = [apply_part(tree, header, part.type, decode_part(part)) for part in parts[:-1] or parts]",
        "return Applied(0, kind, parts=(results + results[-1:])[: len(parts)])",
    ),
    edit("tree.apply:apply_txn", "txn.operations", "None"),
    Simulator(
        *(MODEL, "a read shows the tree", "balances sum to zero", "the tree has the nodes", DIGESTS),
        "versions count changes",
        workloads=("bank",),
    ),
)

changes_of_a_failed_multi_not_taken_back = Bug(  # trap 4, ZOOKEEPER-1624
    prepend(ROLL_BACK, "return"),
    Simulator("a write is refused for a reason", VERSION, MODEL, workloads=("bank",), seeds=4),
)

changes_of_a_failed_multi_taken_back_in_their_order = Bug(  # trap 4, ZOOKEEPER-1624
    edit(ROLL_BACK, "steps.pop()", "steps.pop(self._proposed)"),
    edit(ROLL_BACK, "del self._changes[step.path]", "self._changes.pop(step.path, None)"),
    Simulator(
        "versions count",
        "every child is counted",
        "a node is created once",
        "an idle server has released all client and learner state",
        workloads=("mixed",),
        seeds=4,
    ),
)

sequence_number_counts_the_children = Bug(  # client-protocol §6
    edit("tree.prep:create", "sequence_suffix(parent.cversion)", "sequence_suffix(parent.children)"),
    Simulator("sequence numbers rise", "refused for a reason", workloads=("lock",), seeds=4),
)

expected_version_ignored = Bug(prepend("tree.prep:next_version", "expected = -1"), Simulator(VERSION))

one_replica_writes_something_else = Bug(  # quorum-protocol §26
    prepend(
        "server.pipeline.service:Service.apply",
        "if type(self).__name__ == 'LearnerService' and txn.header.type == Op.SET_DATA:",
        "    if txn.record.version % 5 == 4: txn.record.data = (txn.record.data or b'') + b'!'",
    ),
    Simulator("trees", "digests", "same"),
)

# A fuzzy snapshot may lack a deleted znode, but have its parent from before the deletion (disk-format §3).
replayed_delete_leaves_the_parent_as_it_was = Bug(
    prepend("tree.data_tree:DataTree.delete", "if path not in self.nodes: return Code.NONODE"),
    Simulator(DIGESTS, "equal", "a snapshot and the log", workloads=("ephemerals", "lock"), seeds=4),
)

containers_stay = Bug(  # client-protocol §14
    prepend("server.pipeline.leader:LeaderService.is_sweepable", "return False"),
    Simulator(
        "empty containers and expired TTL nodes are deleted",
        workloads=("mixed",),
        settings={"container_check_interval_ms": 500, "extended_types_enabled": True},
    ),
)
