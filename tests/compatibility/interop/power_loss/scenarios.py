"""The activities of servers during which the power is cut."""

import contextlib
import errno
import os
import random
import re
import signal
import subprocess
import threading
import time
from functools import partial
from time import monotonic as now

from tests.compatibility.interop.power_loss.commands import cut_commands
from tests.compatibility.interop.power_loss.servers import MARK, Client, Failure, Ledger, create


def control(trial):
    """Show that these disks lose unflushed writes, and that the ledger notices it."""
    servers, ledger = trial.begin("standalone", forceSync="no", snapCount=100000)
    for _ in range(2):  # The second start flushes the first half of the writes.
        servers.kill()
        servers.start()
        servers.write(ledger, 30)
    trial.disks.call("save", "run")
    with trial.cut("force_sync off", "run", now(), "none"):
        trial.verify(ledger)
    if not trial.failures:
        raise RuntimeError("the control lost nothing, so these disks prove nothing")
    if "LOST" not in trial.failures[0]:
        raise RuntimeError(f"the control failed for another reason: {trial.failures[0]}")
    print("  as expected:", trial.failures.pop())


def lifecycle(trial, kind):
    """Cut during the first start, writes, snapshots, purges and restarts."""
    servers, ledger = trial.begin(kind)
    with trial.phase("first start"):
        servers.start()
        servers.write(ledger, 1)
    with trial.phase("small writes"):
        servers.write(ledger, 400)
    with trial.phase("large writes"):
        servers.write(ledger, 90, large=True, batch=6)
    with trial.phase("large snapshots"):
        servers.write(ledger, 200)
    with servers.background_writes(ledger):
        for name, number in (("kill -9 and restart", signal.SIGKILL), ("stop and restart", signal.SIGTERM)):
            time.sleep(0.15)
            with trial.phase(name):
                servers.kill(None, number)
                servers.start()
                servers.write(ledger, 10)
    if len(servers.ids) > 1:
        replicate(trial, servers, ledger)
    trial.cut_phases(trial.options.cuts)


def replicate(trial, servers, ledger):
    """Add an election, each kind of synchronization, and reconfigurations to the recording."""
    with servers.background_writes(ledger):
        servers.wait()
        old = servers.leader()
        with trial.phase("election"):
            servers.kill([old])
            servers.write(ledger, 10)
        servers.write(ledger, 350, batch=30)
        with trial.phase("SNAP"):
            servers.start([old])
            servers.wait()
    servers.wait()
    old = servers.leader()
    others = [n for n in servers.ids if n != old]
    with Client(servers.port(old)) as client:
        time.sleep(0.2)
        servers.send(others, signal.SIGSTOP)
        client.send([create(f"/uncommitted{n}", b"x" * 3000) for n in range(3)])
        time.sleep(0.3)
        servers.kill()
    servers.start(others)
    servers.leader()
    with trial.phase("TRUNC"):
        servers.start([old])
        servers.retry(old, lambda client: ledger.write(client, 3))
    if servers.kind == "ensemble":
        with servers.background_writes(ledger):
            servers.kill([n := random.choice(servers.ids)], signal.SIGTERM)
            with trial.phase("--resync"):
                servers.start([n], "--resync")
                servers.wait()
        n = random.choice(servers.ids)
        for role in ("observer", "participant"):
            with trial.phase("reconfiguration"):
                member = f"server.{n + 1}=127.0.0.1:{2881 + n}:{3881 + n}:{role};127.0.0.1:{2181 + n}"
                servers.run("members", "--add", member)
                servers.wait()
                servers.write(ledger, 5)


def tails(trial, large=False):
    """Look at the log after every flush of a busy file system. Start a server only if its tail has a hole."""
    servers, ledger = trial.begin("standalone", snapCount=100000)
    servers.start()
    servers.write(ledger, 1)
    start = now()
    with neighbour(trial.disks.paths[0] / "other"):
        servers.write(ledger, 100 if large else 1500, large, batch=30)
    events = trial.disks.call("save", "run")
    for moment in trial.moments(events, start, now()):
        if now() > trial.deadline or trial.cuts.total() >= trial.options.cuts:
            break
        mode, seed = random.choice(trial.options.modes.split(",")), random.random()
        servers.kill()
        trial.disks.boot("run", moment, mode, seed)
        trial.seen["logs looked at"] += 1
        if has_hole(servers.data(0) / "version-2" / "log.1"):
            with trial.cut("hole in the tail", "run", moment, mode, seed):
                trial.verify(ledger.before(moment))


def errors(trial):
    """The disk fails writes or flushes and is repaired. The server restarts and writes, and then loses power."""
    cases = [
        (what, code, times, remount, large)
        for what, times in ((MARK, 1), (MARK, 1 << 30), (b"ZKSN", 1), ("flush", 1), ("all", 1 << 30))
        for code in ((errno.EIO,) if what == "flush" else (errno.EIO, errno.ENOSPC))
        for remount in ((False, True) if isinstance(what, bytes) else (True,))
        for large in (False, True)
    ]
    for what, code, times, remount, large in random.sample(cases, len(cases)):
        if trial.cuts.total() >= (trial.options.cuts if now() < trial.deadline else 1):
            break
        target = {MARK: "log", b"ZKSN": "snapshot"}.get(what, what)
        label = f"{errno.errorcode[code]} on {target}"
        detail = f" ({'once' if times == 1 else 'lasting'}, {'large' if large else 'small'} writes, {remount=})"
        if not re.search(trial.options.phase, label + detail):
            continue
        servers, ledger = trial.begin("standalone", snapCount=80 if target == "snapshot" else 100000)
        servers.start()
        servers.write(ledger, 15, large, batch=6)
        with contextlib.suppress(OSError), Client(servers.port(0), 3) as client:
            trial.disks.call("set_fault", what, code, times)
            for _ in range(12):
                ledger.write(client, 10, large)
        servers.kill()
        if times > 1:  # A supervisor restarts the server while the disk still fails.
            servers.start()
            with contextlib.suppress(Failure):
                servers.retry(0, partial(ledger.write, count=3), 6)
            servers.kill()
        trial.seen["disk errors met"] += bool(trial.disks.call("set_fault"))
        try:
            (trial.disks.paths[0] / "probe").touch()
        except OSError:
            remount = True  # The file system has shut itself down.
        if remount:
            trial.disks.unmount()
            trial.disks.call("save", "run")
            trial.disks.boot("run", now(), "all")
        with trial.judging(f"restart after {label}", detail):
            trial.verify(ledger)
            trial.disks.call("save", "run")
            with trial.cut(label, "run", now(), "none"):
                trial.verify(ledger)


def full(trial):
    """Another file fills the file system, and the server is restarted there. The file is deleted after the cut."""
    servers, ledger = trial.begin("standalone", preAllocSize=1024)
    servers.start()
    servers.write(ledger, 30, large=True)
    with trial.phase("full disk"), servers.background_writes(ledger):
        with (trial.disks.paths[0] / "ballast").open("wb") as file:
            for step in (64 << 20, 1 << 20, 4096):
                with contextlib.suppress(OSError):
                    while True:
                        os.posix_fallocate(file.fileno(), file.seek(0, os.SEEK_END), step)
        time.sleep(2)
        servers.kill()
        servers.start()
        time.sleep(4)
    trial.cut_phases(trial.options.cuts, again=0)


def unflushed(trial):
    """With force_sync off, writes may be lost, but the server must start."""
    servers, _ledger = trial.begin("standalone", forceSync="no", snapCount=100000)
    servers.start()
    servers.wait()
    with servers.background_writes(Ledger()):
        time.sleep(1)
        for path in trial.disks.mounted:  # Linux usually writes dirty pages back every 30 seconds.
            subprocess.run(["sync", "--file-system", path], check=True)
        start = now()
        time.sleep(30)
    trial.disks.call("save", "run")
    for n in range(trial.options.cuts):
        with trial.cut("force_sync off", "run", start + 30 * (n + 0.5) / trial.options.cuts):
            trial.verify(Ledger())


def has_hole(log):
    """Return True if the last megabytes of a log have a run of zeros before other data."""
    with log.open("rb", 0) as file:
        end = 0
        with contextlib.suppress(OSError):
            while True:
                end = file.seek(file.seek(end, os.SEEK_DATA), os.SEEK_HOLE)
        start = max(end - (9 << 20), 0)
        return bytes(48) in os.pread(file.fileno(), end - start, start).rstrip(b"\0")


@contextlib.contextmanager
def neighbour(path):
    """Append to another file and flush it about 50 times a second, like a database on the same file system."""
    done = threading.Event()

    def work():
        with path.open("ab", 0) as file:
            while not done.wait(0.015):
                file.write(b"x" * 100)
                os.fsync(file.fileno())

    (thread := threading.Thread(target=work)).start()
    try:
        yield
    finally:
        done.set()
        thread.join()


SCENARIOS = {
    **{kind: partial(lifecycle, kind=kind) for kind in ("standalone", "split", "ensemble", "embedded")},
    "commands": partial(cut_commands, kind="standalone"),
    "commands_split": partial(cut_commands, kind="split"),
    "errors": errors,
    "full": full,
    "tails": tails,
    "tails_large": partial(tails, large=True),
    "unflushed": unflushed,
}
