"""A stand-in for ``systemctl`` on the machines of ``machines.py``, which have no systemd.

It runs the ``ExecStart`` of an installed unit as the unit's user, and waits for readiness as systemd does. It applies
no sandboxing; ``ops/nightly containers`` runs the units under a real systemd.
"""

import ctypes
import os
import select
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

UNITS = Path("/etc/systemd/system")
TIMEOUT_S = 60


def read_unit(unit):
    """Return the settings of a unit and its drop-ins. The last assignment wins."""
    files = [UNITS / unit, *sorted(UNITS.glob(f"{unit}.d/*.conf"))]
    lines = [line for file in files for line in file.read_text().splitlines() if not line.startswith("#")]
    return dict(line.split("=", 1) for line in lines if "=" in line)


def start(unit):
    settings = read_unit(unit)
    if unit.endswith(".timer"):
        return
    user, command = settings["User"], shlex.split(settings["ExecStart"])
    state = Path("/var/lib", settings["StateDirectory"])
    state.mkdir(exist_ok=True)
    state.chmod(int(settings["StateDirectoryMode"], 8))
    shutil.chown(state, user, user)
    options = {"user": user, "group": user, "extra_groups": [], "cwd": "/", "stdin": subprocess.DEVNULL}
    if settings["Type"] == "oneshot":
        subprocess.run(command, env={}, check=True, timeout=TIMEOUT_S, **options)
        return
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifications, Path("/run/journal").open("a") as journal:
        notifications.bind("\0notify")
        notifications.settimeout(TIMEOUT_S)
        server = subprocess.Popen(command, env={"NOTIFY_SOCKET": "@notify"}, stdout=journal, stderr=journal, **options)
        Path(f"/run/{unit}.pid").write_text(str(server.pid))
        while b"READY=1" not in notifications.recv(4096):
            pass


def stop(unit):
    pid_file = Path(f"/run/{unit}.pid")
    process = ctypes.CDLL(None).pidfd_open(pid := int(pid_file.read_text()), 0)  # Some Pythons lack os.pidfd_open.
    os.kill(pid, signal.SIGTERM)
    if not select.select([process], [], [], TIMEOUT_S)[0]:
        sys.exit(f"{unit} did not stop")
    pid_file.unlink()


ACTIONS = {"start": [start], "enable --now": [start], "stop": [stop], "disable --now": [stop], "restart": [stop, start]}

if __name__ == "__main__":
    *words, name = sys.argv[1:]
    for action in ACTIONS[" ".join(words)]:
        action(name if "." in name else f"{name}.service")
