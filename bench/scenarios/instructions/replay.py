"""Replay recordings under Cachegrind: ``python -m bench.scenarios.instructions.replay RECORDINGS``.

Cachegrind writes a process's counts when it exits, and a forked process inherits the counts of its parent. So a child
that exits at once takes a reading. Each recording is replayed in its own process, between two such readings, and the
interpreter's start is paid only once. One line per recording is printed, with the process ids of its two readings.
"""

import gc
import os
import sys
from pathlib import Path

import msgspec

from bench.scenarios.instructions.peers import Ensemble

Turns = list[list[tuple[int, bytes]]]


class Recording(msgspec.Struct, kw_only=True):
    """The requests of a workload, and the results that a replay must reproduce.

    ``operations`` is the number of units of work in the ``measured`` turns, and ``reply_bytes`` the size of their
    replies. ``digests`` are those of the final trees.
    """

    peers: int
    clients: int
    warm_up: Turns
    measured: Turns
    operations: int
    reply_bytes: int
    digests: list[int]


def replay(recording: Recording) -> tuple[int, int]:
    """Replay a recording, and return the process ids of the readings before and after its measured turns.

    Raises:
        RuntimeError: the results differ from the recorded ones, so other work was counted.
    """
    ensemble = Ensemble(recording.peers, recording.clients)
    _play(ensemble, recording.warm_up)
    before = take_reading()
    reply_bytes = _play(ensemble, recording.measured)
    after = take_reading()
    if (reply_bytes, ensemble.digests()) != (recording.reply_bytes, recording.digests):
        raise RuntimeError("the replies or the trees of the replay differ from the recording")
    return before, after


def _play(ensemble: Ensemble, turns: Turns) -> int:
    reply_bytes = 0
    for turn in turns:
        ensemble.process(turn)
        reply_bytes += ensemble.discard_replies()
    return reply_bytes


def take_reading() -> int:
    """Make Cachegrind write the counts so far, and return the process id that names their file."""
    pid = os.fork()
    if pid == 0:
        os._exit(0)
    os.waitpid(pid, 0)
    return pid


def main(file: Path) -> None:
    """Replay each recording in ``file`` in a child process, so that no row depends on the rows before it."""
    gc.disable()  # A server collects so rarely that a collection would distort a short replay.
    for encoded in msgspec.msgpack.decode(file.read_bytes(), type=list[msgspec.Raw]):
        if os.fork() == 0:
            print(*replay(msgspec.msgpack.decode(encoded, type=Recording)), flush=True)
            os._exit(0)
        if os.wait()[1]:
            sys.exit(1)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
