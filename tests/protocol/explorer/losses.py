"""The faults that can strike a replica's directories, one for each kind of loss.

Each fault takes a crashed replica, and returns the records that are left and the evidence that its next start finds.
That evidence has only the sign that the fault is named after, so no other sign can cover for it.
"""

from trioquorum.errors import CorruptLog
from trioquorum.server.storage.advice import Diagnosis
from trioquorum.server.storage.evidence import Evidence, Failure, MarkerFacts, OriginFacts, SnapshotFacts, Trust
from trioquorum.zab.losses import Loss, LossKind


def found(peer, records, **facts):
    """Return ``records`` and the evidence of a member that has loaded them, with ``facts`` instead of the defaults."""
    last = records[-1][0] if records else 0
    defaults = {
        "trust": Trust(repair=True),
        "origin": OriginFacts(tracked=True),
        "marker": MarkerFacts(exists=True),
        "current_epoch": peer.current,
        "snapshot": SnapshotFacts(zxid=0) if records else None,
        "last_logged": last,
        "last_zxid": last,
    }
    return records, Evidence(**defaults | facts)


def recorded(kind, *, usable):
    """Return a fault that leaves one record, and a ``complete`` file that records a loss of this ``kind``."""
    marker = MarkerFacts(exists=True, loss=Loss(kind, "recorded", usable))
    return lambda peer: found(peer, peer.log[:1], marker=marker)


def unknown_source(peer):
    """ZooKeeper has purged the logs that lead to the newest snapshot. No transaction is lost."""
    return found(peer, peer.log, snapshot=SnapshotFacts(zxid=peer.last_zxid), snapshots=(peer.last_zxid,))


def old_epoch(peer):
    """The data and currentEpoch are from the first term, but ``origin`` is not."""
    records = peer.log[:1] if peer.current > 1 else peer.log
    return found(peer, records, current_epoch=1, origin=OriginFacts(tracked=True, epoch=peer.current))


FAULTS = {
    "damaged": lambda peer: found(peer, (), last_logged=peer.last_zxid, failure=Failure(CorruptLog, Diagnosis("bad"))),
    "set-aside": lambda peer: found(peer, (), has_resync_marker=True, origin=OriginFacts(), marker=MarkerFacts()),
    "data-removed": lambda peer: found(peer, (), origin=OriginFacts(tracked=True, epoch=peer.current)),
    "torn-snapshot": lambda peer: found(
        peer, peer.log[:1], snapshot=SnapshotFacts(zxid=peer.log[0][0], end=peer.last_zxid), origin=OriginFacts()
    ),
    "log-directory-lost": lambda peer: found(peer, peer.log[:1], marker=MarkerFacts()),
    "short-of-truncation": lambda peer: found(
        peer, peer.log[:1], marker=MarkerFacts(exists=True, truncated_to=peer.last_zxid)
    ),
    "short-log": lambda peer: found(peer, peer.log[:1], marker=MarkerFacts(exists=True, zxid=peer.last_zxid)),
    "old-epoch": old_epoch,
    "unknown-source": unknown_source,
    "corrupt-marker": recorded(LossKind.CORRUPT_MARKER, usable=True),
    "truncated": recorded(LossKind.TRUNCATED, usable=True),
    "other-ensemble": recorded(LossKind.OTHER_ENSEMBLE, usable=True),
    "unspecified": recorded(LossKind.UNSPECIFIED, usable=False),
}
