"""Stand-ins for ``ssh`` and ``systemctl``, so that tests can run the operator commands in the manual."""

import os
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Final, Self

from tests.kit.launcher import Kind
from tests.kit.mixed import MixedEnsemble

PROGRAMS: Final = {
    "ssh": 'HOST=$1; export HOST; shift; exec sh -c "$*"',
    "systemctl": ': > "$ASKED/$HOST $1 $2"; while [ -e "$ASKED/$HOST $1 $2" ]; do sleep 0.02; done',
    "trioquorum": f'exec {sys.executable} -m trioquorum "$@"',
}
KINDS: Final[dict[str, Kind]] = {"zookeeper": "java", "trioquorum": "ours"}
_REPOSITORY: Final = Path(__file__).parents[2]


class Operators:
    """Presents server N of ``ensemble`` as the machine ``127.0.0.N``, with a service for each implementation."""

    def __init__(self, ensemble: MixedEnsemble) -> None:
        self._ensemble = ensemble
        self._programs = ensemble.folder / "bin"
        self._asked = ensemble.folder / "asked"
        self._halt = threading.Event()
        self._thread = threading.Thread(target=self._work, daemon=True)

    def __enter__(self) -> Self:
        self._programs.mkdir()
        self._asked.mkdir()
        for name, text in PROGRAMS.items():
            program = self._programs / name
            program.write_text(f"#!/bin/sh\n{text}\n")
            program.chmod(0o755)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._halt.set()
        self._thread.join()

    def _work(self) -> None:
        while not self._halt.is_set():
            for request in sorted(self._asked.iterdir()):
                host, action, unit = request.name.split()
                i = int(host.rpartition(".")[2])
                assert action in ("stop", "start")
                if action == "start":
                    self._ensemble.become(i, KINDS[unit])
                elif self._ensemble.kinds[i] == KINDS[unit]:
                    self._ensemble.servers[i].stop()
                request.unlink()
            time.sleep(0.02)

    def run(self, commands: str, timeout_s: float = 300) -> str:
        """Run shell commands with server 1's ``zoo.cfg`` as the local configuration, and return their output."""
        own = str(self._ensemble.folder / "server1/zoo.cfg")
        path = os.pathsep.join((str(_REPOSITORY), str(_REPOSITORY / "transports")))
        done = subprocess.run(
            ["sh", "-ec", commands.replace("/etc/zookeeper/zoo.cfg", own)],
            env=os.environ
            | {"PATH": f"{self._programs}:{os.environ['PATH']}", "PYTHONPATH": path, "ASKED": str(self._asked)},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=timeout_s,
            check=False,
        )
        assert done.returncode == 0, done.stdout
        return done.stdout
