"""Check that Curator, kazoo, and the Java, C, Go and Rust clients work in each set-up of the manual. Needs root.

Each client keeps a lock and a watch through two rolling restarts. The stages "compose-clients" and "chart-clients" of
the container campaign do the same for the remaining set-ups, without the Java and Rust clients. A set-up that fails
keeps its logs. Exits with 1 if one fails.

The run first installs the Java and Rust clients, and the Debian packages that their build needs.
"""

import argparse
import shutil
import sys
import tempfile
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from tests.compatibility.interop.containers.commands import report
from tests.compatibility.interop.namespaces.network import missing
from tests.compatibility.interop.setups.on_machines import SETUPS, Site
from tests.compatibility.interop.setups.programs import (
    build_holders,
    build_nightly_holders,
    install_c_library,
    install_nightly_clients,
)

CONCURRENT_SETUPS = 2


def main():
    parser = argparse.ArgumentParser(prog=f"python -m {__package__}", description=__doc__)
    parser.add_argument("setups", nargs="*", metavar="SETUP", help=f"by default all of: {', '.join(SETUPS)}")
    parser.add_argument("--install", action="store_true", help="only download and build the C client")
    options = parser.parse_args()
    if options.install:
        install_c_library()
        return 0
    if unknown := [name for name in options.setups if name not in SETUPS]:
        parser.error(f"unknown set-up: {unknown[0]}")
    if reason := missing():
        parser.error(reason)
    install_nightly_clients()
    names = options.setups or list(SETUPS)
    with tempfile.TemporaryDirectory() as directory, ThreadPoolExecutor(CONCURRENT_SETUPS) as pool:
        commands = build_holders(Path(directory)) | build_nightly_holders(Path(directory))
        passed = list(pool.map(partial(run_setup, commands), names))
    failed = [name for name, has_passed in zip(names, passed, strict=True) if not has_passed]
    report(f"these set-ups failed: {', '.join(failed)}" if failed else "all set-ups passed")
    return 1 if failed else 0


def run_setup(commands, name):
    """Run one set-up, and return whether it passed."""
    directory = Path(tempfile.mkdtemp(prefix=f"setup-{name}-"))
    directory.chmod(0o755)  # ZooKeeper runs as its own user, and reads its logging settings here.
    try:
        with ExitStack() as stack:
            site = Site(name, commands, directory, stack)
            try:
                SETUPS[name](site)
            finally:
                site.save_journals()
    except Exception:  # noqa: BLE001  (The run fails after the other set-ups have ended.)
        report(f"{name} FAILED; its logs are in {directory}\n{traceback.format_exc()}")
        return False
    shutil.rmtree(directory)
    return True


if __name__ == "__main__":
    sys.exit(main())
