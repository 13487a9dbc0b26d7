"""The worker process that reads logs on behalf of a server: ``python -m trioquorum.offline.history_worker``.

Standard input has an ``Errand`` as JSON on the first line. The answer comes on standard output, a line for each object:
the path that it is about, a tab, then the object as JSON. So the server can leave out lines without a look into them.
An object without a path ends the answer, or has the ``error`` that did.

For a caller that follows the changes, each further line of input is the last transaction that is committed by then.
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
"""The server goes first where there are too few cores."""

WRITTEN_S: Final = 0.1
"""After this time the address of a client is in the file, on whichever peer, if it changed something at once."""


class Errand(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A question, where the files are, and what time it is."""

    question: Question
    data_dir: str
    log_dir: str
    clients_file: str
    names_sessions: bool = True
    now_ms: int
    follow: bool = False


def main() -> None:
    """Answer one question."""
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
        os._exit(0)  # Nobody reads any more.
    except (ConfigError, StorageError, OSError) as error:
        _write({"error": str(error), "asked_wrongly": isinstance(error, ConfigError)})
    sys.stdout.flush()


def _write(said: Json) -> None:
    sys.stdout.buffer.write(f"{said.get('path', '')}\t{json_line(said)}\n".encode())


async def _next_committed(clients: KnownClients) -> int:
    sys.stdout.flush()
    line = await trio.to_thread.run_sync(sys.stdin.buffer.readline, abandon_on_cancel=True)
    if not line:
        os._exit(0)  # The server has gone, or its caller.
    await trio.sleep(WRITTEN_S)
    clients.read_on()
    return int(line)


if __name__ == "__main__":
    main()
