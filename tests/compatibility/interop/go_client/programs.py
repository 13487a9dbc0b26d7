"""Builds the Go programs without using the network. ``.ci/install`` downloads the client."""

import os
import shutil
import subprocess
from pathlib import Path

MODULE = Path(__file__).parent


def find_missing_dependency():
    """Return a message about the missing dependency, or None if the programs can be built."""
    if shutil.which("go") is None:
        return "no go (Debian: apt-get install golang-go)"
    if _run_go("list", "-buildvcs=false", "-deps", "./...").returncode != 0:
        return f"no go-zookeeper/zk (run `go mod download` in {MODULE})"
    return None


def build_program(name, directory):
    """Build a program as a static executable in ``directory``, and return its path."""
    done = _run_go("build", "-buildvcs=false", "-o", directory / name, f"./{name}")
    assert done.returncode == 0, done.stderr
    return directory / name


def _run_go(*arguments):
    environment = os.environ | {"GOPROXY": "off", "CGO_ENABLED": "0"}
    return subprocess.run(["go", *arguments], cwd=MODULE, env=environment, capture_output=True, text=True, check=False)
