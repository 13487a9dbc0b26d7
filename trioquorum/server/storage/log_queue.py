"""The queue in front of the transaction log: group commit (quorum-protocol §17, sync stage).

No transaction may be acknowledged before it is on disk, and a flush takes a hundred microseconds to some milliseconds,
however much it writes. One flush per transaction would limit an ensemble to some thousand writes per second. So there
is at most one flush in flight, and everything that arrives meanwhile becomes the next batch: the slower the disk, the
larger the batches.

A transaction passes through ``append`` (queued; never waits), ``next_batch`` (on its way to the disk) and ``written``
(durable). Then ``on_flushed`` is called with the last durable zxid. The present role sets it: a leader counts its own
acknowledgement, a follower sends one. Every role uses the same queue, which outlives them.

Two writers can empty the queue. ``LogWriter`` in ``storage/log_writer.py`` is a task; it can do everything, and costs a
turn of Trio's loop for each batch. ``NowaitWriter`` below is called by ``polling/dispatch.py`` when the thread that
writes has finished; it costs no turn, and only appends to a file that is open. The task starts it whenever it can, and
stops it when the log is to be rolled or truncated.

What must never happen: a zxid is queued that is not higher than the one before; ``on_flushed`` is called for something
that a crash could lose; ``truncate`` runs while a batch is in flight.

``append`` does not wait when the queue is full, because a caller has no good place to wait in the middle of a batch.
Whatever reads from the network asks ``has_capacity`` afterwards, and stops reading.

This module is compiled, so everything that waits is in ``log_writer``.
"""

from collections.abc import Callable
from functools import partial

from trioquorum.events import Events, SlowFlush
from trioquorum.invariants import broken
from trioquorum.limits import Limits
from trioquorum.server.metrics.collector import Summary
from trioquorum.server.storage.async_log_file import NowaitFile
from trioquorum.server.storage.log_format import encode_records
from trioquorum.server.storage.txn_log import TxnLog
from trioquorum.system.net.framing import LONG_BYTES
from trioquorum.system.platforms.sockets import POLLIN
from trioquorum.system.polling.dispatch import PolledSockets
from trioquorum.wire.txn import payload_zxid


class LogQueue:
    """Queue of transaction payloads in zxid order; producers bound it by checking ``has_capacity``. Outlives roles.

    ``last_appended`` is the zxid of the last queued transaction; ``appended`` and ``appended_bytes`` are running
    totals. ``last_flushed`` is the zxid of the last durable transaction, and is passed to the current role's
    ``on_flushed`` after every flush. ``flushes`` summarises flush latencies in milliseconds, and ``batches`` the batch
    sizes.

    The writer calls ``next_batch``, which sets ``batch_zxid`` and ``batch_bytes``, and then ``written``.
    """

    def __init__(
        self,
        last_zxid: int,
        limits: Limits,
        events: Events,
        slow_flush_ms: int,
        clock: Callable[[], float],
        queued: Callable[[], object],
        flushed: Callable[[], object],
    ) -> None:
        """``queued`` wakes the ``LogWriter`` when there is work; ``flushed`` is called after a flush if ``awaited``."""
        self.last_appended = last_zxid
        self.last_flushed = last_zxid
        self.appended = 0
        self.appended_bytes = 0
        self.on_flushed: Callable[[int], None] = _ignore
        """Called after every flush. Each role sets it through ``PeerContext.watching_flushes``.

        It is ``Leading._logged`` on a leader, ``LearnerEffects.flushed`` on a learner, and ``LeaderService.logged`` on
        a standalone server.
        """
        self.awaited = False
        self.on_next_append: Callable[[], object] | None = None
        """Called after the next append, and then reset. ``LogWriter.wait_for_append`` sets it to wake its callers."""
        self.batch_zxid = 0
        self.nowait: NowaitWriter | None = None
        """The non-blocking writer, while it is active."""
        self.begin_counting()
        self._events = events
        self._slow_flush_ms = self._report_ms = slow_flush_ms
        self._clock = clock
        self._queued = queued
        self._flushed = flushed
        self._bytes_max = limits.log_queue_bytes_max
        self._batch_bytes_max = limits.log_batch_bytes_max
        self._waiting: list[bytes] = []
        self._queued_bytes = 0
        self._bytes = 0  # queued or in flight
        self._batch_count = 0
        self.batch_bytes = 0
        self._batch_started_at = 0.0

    def __len__(self) -> int:
        return len(self._waiting)

    @property
    def pending_ms(self) -> int:
        """The age of the flush in flight, or 0 if there is none."""
        return int((self._clock() - self._batch_started_at) * 1000) if self._batch_count else 0

    @property
    def waiting_bytes(self) -> int:
        """Bytes queued or in flight."""
        return self._bytes

    @property
    def half_full(self) -> bool:
        """True if more than half of the byte limit is queued."""
        return 2 * self._bytes > self._bytes_max

    def writer_ended(self) -> None:
        """Record that the writer has stopped, so that no flush is reported as hung."""
        self._batch_count = 0

    def report_slow_flush(self) -> None:
        """Report the flush in flight if it is slow, and again each time its duration doubles."""
        pending_ms = self.pending_ms
        if pending_ms > self._report_ms > 0:
            self._report_ms = 2 * pending_ms
            self._events.emit(SlowFlush(duration_ms=pending_ms, size_bytes=self.batch_bytes, done=False))

    @property
    def has_capacity(self) -> bool:
        """True if the bytes queued or in flight are within the limit."""
        return self._bytes <= self._bytes_max

    def begin_counting(self) -> None:
        """Reset the counts of flushes and batches."""
        self.flushes = Summary()
        self.batches = Summary()

    def append(self, records: list[tuple[int, bytes]]) -> int:
        """Queue (zxid, payload) records and return their total payload size.

        Never blocks; see ``LogWriter.wait_for_capacity`` for backpressure.
        """
        last, size = self.last_appended, 0
        waiting = self._waiting
        for zxid, payload in records:
            if zxid <= last:
                raise broken("the log only grows", zxid=zxid, last=last)
            last = zxid
            size += len(payload)
            waiting.append(payload)
        self.last_appended = last
        self.appended += len(records)
        self.appended_bytes += size
        self._queued_bytes += size
        self._bytes += size
        if self.on_next_append is not None:
            notify, self.on_next_append = self.on_next_append, None
            notify()
        if self.nowait is None:
            self._queued()
        else:
            self.nowait.queued()
        return size

    def next_batch(self) -> list[bytes]:
        """Dequeue the next batch, to be followed by ``written`` once it is durable. The queue must not be empty."""
        batch, size = self._waiting, self._queued_bytes
        count = len(batch)
        if size > self._batch_bytes_max:
            count, size = 1, len(batch[0])
            while count < len(batch) and size + len(batch[count]) <= self._batch_bytes_max:
                size += len(batch[count])
                count += 1
            batch, self._waiting = batch[:count], batch[count:]
        else:
            self._waiting = []
        self._queued_bytes -= size
        self._batch_count = count
        self.batch_bytes = size
        self.batch_zxid = payload_zxid(batch[-1])
        self._batch_started_at = self._clock()
        return batch

    def written(self) -> None:
        """Mark the batch in flight as durable: release its capacity and notify the role."""
        self._bytes -= self.batch_bytes
        self.last_flushed = self.batch_zxid
        duration_ms = (self._clock() - self._batch_started_at) * 1000
        self.flushes.add(duration_ms)
        self.batches.add(self._batch_count)
        self._batch_count = 0
        if duration_ms > self._slow_flush_ms > 0:
            self._report_ms = self._slow_flush_ms
            self._events.emit(SlowFlush(duration_ms=int(duration_ms), size_bytes=self.batch_bytes))
        if self.awaited:
            self.awaited = False
            self._flushed()
        self.on_flushed(self.last_flushed)


def _ignore(zxid: int) -> None:
    del zxid


class NowaitWriter:
    """Drains the queue into one file from poll callbacks, without a task, while ``polled`` runs.

    A batch starts at the end of the poll iteration in which it was queued, or when the previous batch is durable.
    ``in_flight`` is true until ``finish`` has completed the batch.
    """

    def __init__(self, queue: LogQueue, log: TxnLog, file: NowaitFile, polled: PolledSockets) -> None:
        self.in_flight = False
        self._stopping = False
        self._deadline_callback: Callable[[], None] | None = None
        self._queue = queue
        self._log = log
        self._file = file
        self._polled = polled

    def start(self) -> None:
        """Register with the poller and start writing the queued transactions."""
        self._queue.nowait = self
        self._polled.add(self._file.done, POLLIN, self.finish)
        self._write_next()

    def stop(self) -> None:
        """Unregister from the poller and start no more batches."""
        self._stopping = True
        self._queue.nowait = None
        self._polled.remove(self._file.done)

    def request_stop(self) -> None:
        """Stop the poll loop once no batch is in flight, so that another task can roll or truncate the log."""
        self._stopping = True
        if not self.in_flight:
            self._polled.stop()

    def set_flush_deadline(self, seconds: float, call: Callable[[], None]) -> None:
        """Invoke ``call`` after ``seconds`` unless the batch in flight is durable by then.

        A leader holds back small batches while its log is busy; this keeps a hung disk from delaying them forever.
        """
        self._deadline_callback = call
        self._polled.call_within(seconds, call)

    def cancel_flush_deadline(self) -> None:
        """Cancel the call that ``set_flush_deadline`` has scheduled, if any."""
        if self._deadline_callback is not None:
            self._polled.forget(self._deadline_callback)
            self._deadline_callback = None

    def queued(self) -> None:
        """Schedule a write for newly queued transactions."""
        if not self.in_flight:
            self._polled.at_end(self._write_next)

    def _write_next(self) -> None:
        if len(self._queue) and not (self.in_flight or self._stopping):
            batch = self._queue.next_batch()
            if self._queue.batch_bytes < LONG_BYTES:
                self._file.start_write(encode_records(batch))
            else:
                self._file.start_write(b"", partial(encode_records, batch))
            self.in_flight = True

    def finish(self, mask: int = 0) -> None:
        """Complete the batch in flight and start the next. Called when the file's ``done`` descriptor is readable.

        Raises:
            DiskFailed: the state on disk is unknown; the peer stops.
        """
        del mask
        self.in_flight = False
        self.cancel_flush_deadline()
        self._file.finish_write()
        self._log.last_zxid = self._queue.batch_zxid
        self._queue.written()
        if self._stopping:
            self._polled.stop()
        else:
            self._write_next()
