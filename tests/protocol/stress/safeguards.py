"""The fixed seeds of the stress, and the safeguards whose removal they must notice."""

from tests.protocol.recovery.removals import Safeguard, both, edit
from tests.protocol.stress.episodes import run_seed
from trioquorum.peer.quorum_peer import QuorumPeer
from trioquorum.storage.database import Database

SEEDS = range(24)


def run_fixed_seeds():
    for seed in SEEDS:
        run_seed(seed)


SAFEGUARDS = {
    "log-reaches-epoch-start": Safeguard(
        edit(Database._reaches, "return reached == zxid", "return reached == zxid or zxid_counter(zxid) == 0"),
        run_fixed_seeds,
        "TRUNC before the base gives a wrong tree",
    ),
    "trunc-from-base": Safeguard(
        both(
            edit(Database.truncate, "zxid < self.snapshot_zxid", "False"),
            edit(Database._truncate, "loaded.zxid < self.snapshot_zxid", "False"),
        ),
        run_fixed_seeds,
        "TRUNC of ZooKeeper's logs gives a wrong tree",
    ),
    "diff-from-base": Safeguard(
        edit(Database.read_log, "zxid < self.snapshot_zxid", "False"),
        run_fixed_seeds,
        "DIFF from ZooKeeper's logs gives the learner",
    ),
    "second-connection": Safeguard(
        edit(QuorumPeer._follow, "wants_snapshot=True", "wants_snapshot=False"),
        run_fixed_seeds,
        "timed out after 150 s",
    ),
}
