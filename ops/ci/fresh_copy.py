"""Run ops/demo and ops/test as a new user would, in a fresh copy of HEAD. Exits with 1 if either fails.

The copy has no history and a space in its path. If this script runs as root, the commands run as the user nobody, with
the system's Python.
"""

import argparse
import os
import pwd
import re
import signal
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import Any

import trio

from ops.ci.campaigns import ROOT

DEMO_TIMEOUT_S = 900
"""The timeout for the demo to install itself, serve and stop."""

STOP_TIMEOUT_S = 30

DROPPED_VARIABLES = re.compile(r"CI|VIRTUAL_ENV|NODE_PATH|\w+_JARS|(PYTHON|PYTEST_|TRIOQUORUM_|XDG_)\w*")
"""The variables that a new user lacks. The others stay, because pip may need them to reach its index."""


def create_copy(kind: str, directory: Path) -> None:
    """Write HEAD into a new directory, as an unpacked source archive or as a shallow clone."""
    if kind == "archive":
        directory.mkdir()
        archive = subprocess.check_output(["git", "archive", "HEAD"], cwd=ROOT)
        subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
    else:
        subprocess.run(["git", "clone", "--quiet", "--depth=1", ROOT.as_uri(), directory], check=True)


def prepare_user(home: Path, *, unpinned: bool) -> dict[str, Any]:
    """Give ``home`` to an ordinary user, and return the arguments with which ``subprocess`` runs as that user."""
    environment = {name: value for name, value in os.environ.items() if not DROPPED_VARIABLES.fullmatch(name)}
    environment |= {"HOME": str(home), "UNPINNED": "1" if unpinned else ""}
    if os.getuid() != 0:
        return {"env": environment}
    user = pwd.getpwnam("nobody")
    subprocess.run(["chown", "-R", f"{user.pw_uid}:{user.pw_gid}", home], check=True)
    environment |= {"USER": user.pw_name, "LOGNAME": user.pw_name, "PATH": "/usr/local/bin:/usr/bin:/bin"}
    return {"env": environment, "user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}


async def check_demo(options: dict[str, Any]) -> bool:
    """Start ``ops/demo``, run the status command that it suggests, and stop it. Return whether all of that worked."""
    run = partial(trio.run_process, check=False, **options)
    run_demo = partial(
        run, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True, deliver_cancel=_interrupt
    )
    with trio.fail_after(DEMO_TIMEOUT_S):
        async with trio.open_nursery() as nursery:
            demo = await nursery.start(run_demo, ["ops/demo", "--base-port", "0"])
            output = ""
            while "Ctrl-C" not in output:
                text = (await demo.stdout.receive_some()).decode(errors="replace")
                if not text:
                    return False
                print(text, end="", flush=True)
                output += text
            activate, status = (re.findall(pattern, output)[0] for pattern in (r"run: (.*)", r"state +(.*)"))
            result = await run(["sh", "-ec", f"{activate}; {status}"])
            nursery.cancel_scope.cancel()
    return result.returncode == 0 and demo.returncode == 0


async def _interrupt(process: trio.Process) -> None:
    os.killpg(process.pid, signal.SIGINT)
    await trio.sleep(STOP_TIMEOUT_S)
    os.killpg(process.pid, signal.SIGKILL)


def main() -> int:
    """Run the command."""
    parser = argparse.ArgumentParser(prog="python -m ops.ci.fresh_copy", description=__doc__)
    parser.add_argument("kind", choices=("archive", "shallow-clone"))
    parser.add_argument("paths", nargs="*", metavar="PATH", help="run only these tests")
    parser.add_argument("--unpinned", action="store_true", help="install the newest libraries, not the locked ones")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="fresh-copy-") as home:
        copy = Path(home, "trioquorum copy")
        create_copy(arguments.kind, copy)
        options = prepare_user(Path(home), unpinned=arguments.unpinned) | {"cwd": copy}
        results = {
            "ops/demo": trio.run(check_demo, options),
            "ops/test": subprocess.call(["ops/test", *arguments.paths], **options) == 0,
        }
    for command, passed in results.items():
        print(f"{command} {'passed' if passed else 'failed'}")
    return 0 if all(results.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
