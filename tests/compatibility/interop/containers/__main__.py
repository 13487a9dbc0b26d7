"""Run the shipped deployments for real, and check that no acknowledged write is lost. Needs root, on Debian.

Each stage runs in its own namespaces. The stages "images" and "programs" need the network, and fill the cache from
which the others run; repeat "images" after a change to the package, the Containerfile or the entry point. A stage that
fails keeps its logs. Exits with 1 if a stage fails, and with 2 if a prerequisite is missing.
"""

import argparse
import logging
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.compatibility.interop.containers import chart, compose, images, locks, manifests, programs, sandbox, units
from tests.compatibility.interop.containers.commands import attempt, report
from tests.compatibility.interop.containers.other_clients import use_chart, use_compose_file

STAGES = {
    "images": images.build_images,
    "programs": programs.install_programs,
    "compose": compose.run_shipped_file,
    "compose-app": compose.run_manual_file,
    "compose-clients": use_compose_file,
    "systemd": units.run_units,
    "api-server": manifests.validate_manifests,
    "kubelet": manifests.run_manifests,
    "locks": locks.hold_locks,
    "helm-upgrade": chart.run_upgrades,
    "helm-resize": chart.run_resizes,
    "helm-secure": chart.run_secured,
    "helm-restore": chart.run_restores,
    "helm-volumes": chart.run_volume_losses,
    "chart-clients": use_chart,
}
ONLINE_STAGES = ("images", "programs")

DEBIAN_PACKAGES = (
    *("podman", "podman-compose", "runc", "netavark", "aardvark-dns", "catatonit", "debootstrap", "dnsmasq-base"),
    *("containerd", "containernetworking-plugins", "iproute2", "iptables", "openssl"),
)
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "trioquorum-containers")


def main():
    parser = argparse.ArgumentParser(prog=f"python -m {__package__}", description=__doc__)
    parser.add_argument("stages", nargs="*", metavar="STAGE", help=f"by default all of: {', '.join(STAGES)}")
    parser.add_argument("--install", action="store_true", help="install the missing Debian packages")
    parser.add_argument("--cache", type=Path, default=CACHE, help="keeps images, programs and logs (%(default)s)")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)  # the scratch directory of a confined stage
    options = parser.parse_args()
    cache = options.cache.resolve()
    if unknown := [stage for stage in options.stages if stage not in STAGES]:
        parser.error(f"unknown stage: {unknown[0]}")
    if options.inside:
        (stage,) = options.stages
        logging.getLogger("kazoo").setLevel(logging.CRITICAL)  # It reports every connection that a fault breaks.
        sandbox.furnish(cache, options.inside, online=stage in ONLINE_STAGES)
        STAGES[stage](cache, options.inside)
        return 0
    if os.geteuid() != 0:
        parser.error("the campaign creates namespaces and containers, which needs root")
    if missing := [package for package in DEBIAN_PACKAGES if not is_installed(package)]:
        if not options.install:
            parser.error(f"install these Debian packages, or pass --install: {' '.join(missing)}")
        subprocess.run(["apt-get", "update", "-qq"], check=True)
        subprocess.run(["apt-get", "install", "-y", "-qq", "--no-install-recommends", *missing], check=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # The current stage must be cleaned up.
    failed = []
    for stage in options.stages or STAGES:
        if not run_stage(stage, cache):
            failed.append(stage)
            if stage in ONLINE_STAGES:  # The other stages would test an outdated image, or none.
                break
    report(f"these stages failed: {', '.join(failed)}" if failed else "all stages passed")
    return 1 if failed else 0


def is_installed(package):
    return attempt("dpkg-query", "--show", "--showformat=${db:Status-Status}", package).stdout == "installed"


def run_stage(stage, cache):
    """Run one stage in a sandbox, and return whether it passed."""
    report(f"== {stage}")
    cache.mkdir(parents=True, exist_ok=True)
    scratch = Path(tempfile.mkdtemp(prefix=f"{stage}-", dir=cache))
    began = time.monotonic()
    command = [sys.executable, "-m", __package__, "--cache", cache, "--inside", scratch, stage]
    passed = sandbox.run_confined(command, online=stage in ONLINE_STAGES) == 0
    if passed:
        shutil.rmtree(scratch)
    outcome = "passed" if passed else f"FAILED; its logs are in {scratch}"
    report(f"== {stage} {outcome} ({time.monotonic() - began:.0f} s)")
    return passed


if __name__ == "__main__":
    sys.exit(main())
