"""One worker of a service with ``trioquorum.cluster``, which causes trouble in its own process on request.

It reads a command per line, and answers with its state as JSON. Pipes keep working through every kind of trouble.
"""

import errno
import json
import logging
import os
import resource
import socket
import sys
import threading
import time
from contextlib import suppress

import trio._core._thread_cache

import trioquorum
from trioquorum.client import RequestFailed
from trioquorum.client.blocking import Election

ME, MEMBERS, DATA_DIR, FIRST_TROUBLE = sys.argv[1:]
SETTINGS = {"log_preallocate_bytes": 0, "disk_reserve_bytes": 1 << 20}
trouble, terms, written, states = FIRST_TROUBLE, {}, [], []


def getaddrinfo(host, port, family=0, type=0, proto=0, flags=0, resolve=socket.getaddrinfo):  # noqa: A002
    if os.fsdecode(host or "").endswith(".test") and not flags & socket.AI_NUMERICHOST:
        if trouble == "resolver":
            time.sleep(1)
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        host = "127.0.0.1"
    return resolve(host, port, family, type, proto, flags)


def refuse_changes(event, arguments):
    """A file system with files that are open for writing cannot be remounted, so fail the calls instead."""
    if trouble == "read-only" and arguments and event in ("open", "os.rename", "os.remove"):
        is_change = event != "open" or arguments[2] & (os.O_WRONLY | os.O_RDWR)
        if is_change and str(arguments[0]).startswith(DATA_DIR):
            raise OSError(errno.EROFS, os.strerror(errno.EROFS), str(arguments[0]))


def use_up_descriptors():
    held = []
    while trouble == "descriptors":
        try:
            held.append(os.dup(0))
        except OSError:
            time.sleep(0.002)
    for descriptor in held:
        os.close(descriptor)


def compute():
    while trouble == "computing":
        sum(number * number for number in range(2000))


def set_trouble(name):
    global trouble  # noqa: PLW0603
    trouble = name
    threading.stack_size(1 << 50 if name == "threads" else 0)  # No thread can map such a stack.
    resource.setrlimit(resource.RLIMIT_FSIZE, (0 if name == "read-only" else -1, -1))  # for files that are open
    for work in {"descriptors": [use_up_descriptors], "computing": [compute] * 8}.get(name, ()):
        threading.Thread(target=work, daemon=True).start()


def obey(client, election):
    for line in sys.stdin:
        command = line.strip()
        names = None
        if command == "list":
            client.retry(client.sync)
            names = client.retry(client.get_children, "/")
        elif command:
            set_trouble(command)
        state = {"leads": election.is_leader, "terms": list(terms.items()), "written": written, "states": states}
        print(json.dumps({**instance.status().as_dict(), **state, "names": names}), flush=True)


def write(client):
    while True:
        with suppress(RequestFailed):
            written.append(client.create("/written-", sequence=True))
        time.sleep(0.25)
        while (
            trouble in ("descriptors", "bursts") and time.time() % 2.5 > 0.3
        ):  # A peer opens a file whenever writes pause.
            time.sleep(0.1)


def lead(term):
    began = time.monotonic()
    while True:
        now = time.monotonic()
        term.check()
        terms[term.fencing_token] = began, now
        term.sleep(0.05)


logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
trio._core._thread_cache.IDLE_TIMEOUT = 0.01  # Otherwise idle threads hide the lack of new ones for ten seconds.
socket.getaddrinfo = getaddrinfo
sys.addaudithook(refuse_changes)
resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
options = {"secret": "example", "settings": SETTINGS, "on_state": lambda state: states.append(state.value)}
with (instance := trioquorum.cluster(ME, MEMBERS, DATA_DIR, **options)) as client:
    election = Election(client, "/leader")
    threading.Thread(target=obey, args=(client, election), daemon=True).start()
    threading.Thread(target=write, args=(client,), daemon=True).start()
    election.run(lead)
