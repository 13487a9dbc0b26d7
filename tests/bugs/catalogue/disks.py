"""Bugs in what is written to disk, and when (design §4, quorum-protocol §11)."""

from tests.bugs.checkers import ModelChecker, Simulator
from tests.bugs.planting import Bug, append, edit, prepend

APPEND = "server.storage.log_queue:LogQueue.append"
EPOCHS = "server.storage.epochs:Epochs"
FLUSH = "server.storage.async_log_file:NowaitFile.flush"
NEW_LEADER = "zab.learner:Learner._on_new_leader"

ACK = "the log first, then ACK"
COMMIT = "a quorum's disks first, then COMMIT"
HISTORY = "history and currentEpoch first, then the ACK of NEWLEADER"
PROMISE = "acceptedEpoch first, then ACKEPOCH"
VOTE = "a vote matches the disk"

# The order of writes and packets

follower_acknowledges_what_it_has_not_flushed = Bug(
    edit(APPEND, "return size", "if self.on_flushed.__name__ == 'flushed': self.on_flushed(last)", "return size"),
    Simulator(ACK),
)

leader_counts_itself_before_its_flush = Bug(
    edit(APPEND, "return size", "if self.on_flushed.__name__ == '_logged': self.on_flushed(last)", "return size"),
    Simulator(COMMIT, "the leader's log first, then LOGGED", kinds=("slow_disk",), seeds=6),
)

accepted_epoch_after_ackepoch = Bug(
    append("zab.learner:Learner._accept_epoch", "effects.sort(key=lambda it: isinstance(it, SetAcceptedEpoch))"),
    Simulator(PROMISE),
)

current_epoch_of_a_learner_only_in_memory = Bug(edit(NEW_LEADER, "SetCurrentEpoch(self.epoch),"), Simulator(HISTORY))

current_epoch_before_the_history = Bug(  # trap 22, ZOOKEEPER-4643
    *current_epoch_of_a_learner_only_in_memory.edits,
    prepend(NEW_LEADER, "effects.append(SetCurrentEpoch(self.epoch))"),
    Simulator("history first, then currentEpoch", kinds=("crash", "stop"), seeds=6),
    ModelChecker("crash-in-synchronization"),
)

newleader_acknowledged_before_the_flush = Bug(  # trap 21, ZOOKEEPER-3911 and -4646
    edit(NEW_LEADER, ", SendPacket(QuorumPacket(PacketType.ACK, zxid))"),
    prepend(NEW_LEADER, "effects.append(SendPacket(QuorumPacket(PacketType.ACK, packet.zxid)))"),
    Simulator(HISTORY, flush_s=0.02),
)

history_is_not_flushed = Bug(edit(NEW_LEADER, "FlushLog(),"), ModelChecker("new-term"))

current_epoch_of_the_leader_only_in_memory = Bug(  # quorum-protocol §7.1
    prepend(f"{EPOCHS}.set_current", "self.current = epoch"),
    Simulator("currentEpoch first, then NEWLEADER", marks=["slow"]),
)

accepted_epoch_of_the_leader_only_in_memory = Bug(  # quorum-protocol §7.1, rule E
    edit(f"{EPOCHS}.set_accepted", "self._write_accepted(epoch)", "trio.lowlevel.checkpoint()"),
    Simulator("acceptedEpoch first, then LEADERINFO"),
)

prepared_file_of_another_epoch_is_taken = Bug(  # disk-format §6
    edit("server.storage.disk:SmallFiles.write_atomic", "== data", "is not None"),
    Simulator("acceptedEpoch first", "currentEpoch first", "epochs never decrease", kinds=("stop", "crash"), seeds=6),
)

start_takes_the_accepted_epoch_for_the_current_one = Bug(  # disk-format §6
    prepend("zab.handshake:recovered_epoch", "if zxid_epoch(last_zxid) > current: return accepted"),
    Simulator("recovery claims only the epoch of its history", kinds=("crash", "crash_all"), seeds=12),
)

every_start_makes_the_accepted_epoch_current = Bug(
    prepend("zab.handshake:recovered_epoch", "return accepted"), ModelChecker("new-term")
)

# Failed writes (design §2.6)

failed_flush_of_the_log_ignored = Bug(
    append(FLUSH, "self._flushed = True"),
    Simulator(ACK, COMMIT, kinds=("failed_flush",), seeds=6),
    Simulator(ACK, COMMIT, kinds=("full_disk",), seeds=6),
)

failed_flush_tried_again = Bug(  # Linux reports success for the second flush, and writes nothing.
    append(FLUSH, "if not self._flushed: self._system.flush(self._fd)", "self._flushed = True"),
    Simulator(ACK, COMMIT, "acknowledged writes survive", kinds=("failed_flush",), seeds=6),
)

failed_write_of_an_epoch_ignored = Bug(  # quorum-protocol §21
    edit(f"{EPOCHS}.set_accepted", "await self._write_accepted(epoch)", "try: await self._write_accepted(epoch)"),
    edit(f"{EPOCHS}.set_accepted", "self.accepted = epoch", "except StorageError: pass", "self.accepted = epoch"),
    edit(f"{EPOCHS}.set_current", "await self._disk", "try: await self._disk"),
    edit(f"{EPOCHS}.set_current", "self.current = epoch", "except StorageError: pass", "self.current = epoch"),
    Simulator("epochs never decrease", "first, then", kinds=("failed_flush", "crash"), seeds=20),
)

data_of_a_failed_flush_is_not_written_again = Bug(  # Rebello et al., USENIX ATC 2020
    edit("server.storage.txn_log:TxnLog.recover", "self._append_bytes_max", "0"),
    Simulator(VOTE, ACK, COMMIT, kinds=("failed_flush",), seeds=6),
)

# Snapshots (disk-format §4 to §6)

snapshot_of_the_leader_not_written = Bug(  # trap 13, ZOOKEEPER-2872
    edit(
        "server.storage.database:Database._install",
        "self._write_snapshot(tree, exact=False)",
        "trio.lowlevel.checkpoint()",
    ),
    Simulator(
        HISTORY,
        "history first",
        seeds=6,
        kinds=("crash", "stop"),
        limits={"committed_log_txns_max": 2, "snap_count": 1000},  # Any returning peer gets a snapshot.
        settings={"snapshot_size_factor": -1.0},
    ),
)

fuzzy_snapshot_named_by_its_end = Bug(  # The trailer gets the same zxid, or the server rejects the file as misnamed.
    prepend(
        "server.storage.snapshot_files:write_snapshot",
        "import struct, zlib",
        "data = b''",
        "for chunk in snapshot_chunks(tree, tree.last_zxid, chunk_bytes, exact=exact):",
        "    data += chunk",
        "    await trio.sleep(0.05)",
        "data = data[: -struct.calcsize('>qqi1s')] + struct.pack('>q', zxid := tree.last_zxid)",
        "async with disk.stream_atomic(file_name(SNAPSHOT, zxid)) as file:",
        "    await file.write(data)",
        "    await file.write(struct.pack('>qi1s', zlib.adler32(data), 1, b'/'))",
        "return zxid",
    ),
    Simulator(
        *("digests", "CorruptLog", "same", "equal"),
        kinds=("crash", "crash_all"),
        seeds=8,
        limits={"snap_count": 20, "snapshot_chunk_bytes": 256},
    ),
)

purge_removes_the_log_that_follows_the_snapshot = Bug(
    edit("server.storage.retention:purge", "oldest, first_log,", "oldest, min(oldest + 1, begun[-1][0]),"),
    Simulator(
        "every snapshot that stays",
        seeds=4,
        limits={"snap_count": 8, "snapshots_kept": 1, "snapshot_chunk_bytes": 256, "committed_log_txns_max": 20},
        flush_s=0.02,
    ),
)

purge_keeps_only_one_snapshot = Bug(  # This goes unnoticed until that snapshot is damaged.
    prepend("server.storage.retention:purge", "keep = 1"),
    Simulator("as many snapshots stay as are wanted", limits={"snap_count": 20, "snapshots_kept": 3}),
)

refuses_to_start_though_an_older_snapshot_is_whole = Bug(
    edit("server.storage.snapshot_files:CANDIDATES_MAX", "100", "1"),
    Simulator(
        "none of the",
        kinds=("flipped_bit",),
        seeds=8,
        limits={"snap_count": 20, "snapshots_kept": 3, "committed_log_txns_max": 500},
    ),
)
