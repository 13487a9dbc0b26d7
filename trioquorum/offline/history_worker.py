"""The worker process that reads logs on behalf of a server: ``python -m trioquorum.offline.history_worker``.

The first line of standard input is the job, as JSON. Each line of standard output is a znode path, a tab and a JSON
object, so that the server can filter lines without parsing them. An object without a path ends the response or carries
an ``error``.

When following changes, each further input line is the latest committed zxid.
"""

import os
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import trio

from trioquorum.errors import ConfigError, StorageError
from trioquorum.offline.history import KnownClients, Question, answer
from trioquorum.offline.json_format import Json
from trioquorum.offline.replay import Files
from trioquorum.process.printable import json_line

NICENESS: Final = 10
"""Gives the server priority when cores are scarce."""

WRITTEN_S: Final = 0.1
"""Time for a peer to record a new client's address, in case the client wrote right after connecting."""


class Errand(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The worker's input: the query, the locations of the files, and the current time."""

    question: Question
    data_dir: str
    log_dir: str
    clients_file: str
    names_sessions: bool = True
    now_ms: int
    follow: bool = False


def main() -> None:
    """Run one query."""
    with suppress(OSError):
        os.nice(NICENESS)
    errand = msgspec.json.decode(sys.stdin.buffer.readline(), type=Errand)
    clients = KnownClients(Path(errand.clients_file))

    def write_with_client(said: Json) -> None:
        if errand.names_sessions:
            clients.describe(said)
        elif "change" in said:
            said["session"] = None
        _write(said)

    try:
        files = Files(Path(errand.data_dir), Path(errand.log_dir))
        more = partial(_next_committed, clients) if errand.follow else None
        trio.run(partial(answer, files, errand.question, errand.now_ms, write_with_client, more))
    except BrokenPipeError:
        os._exit(0)  # The server closed the pipe.
    except (ConfigError, StorageError, OSError) as error:
        _write({"error": str(error), "asked_wrongly": isinstance(error, ConfigError)})
    sys.stdout.flush()


def _write(said: Json) -> None:
    sys.stdout.buffer.write(f"{said.get('path', '')}\t{json_line(said)}\n".encode())


async def _next_committed(clients: KnownClients) -> int:
    sys.stdout.flush()
    line = await trio.to_thread.run_sync(sys.stdin.buffer.readline, abandon_on_cancel=True)
    if not line:
        os._exit(0)  # The server exited, or its client disconnected.
    await trio.sleep(WRITTEN_S)
    clients.read_on()
    return int(line)


if __name__ == "__main__":
    main()
