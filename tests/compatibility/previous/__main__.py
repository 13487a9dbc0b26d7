"""Run an earlier release's own tests of the public interface against the current product.

The current tests check only what the current code intends, because a fix also rewrites the tests that disagree with
it. The tests of the previous release, taken from git, check what its users could rely on. The operations pages and the
guides are that release's too. Cases marked nightly do not run, and internals.py states which tests are left out.

Every failure is a regression, unless releases.toml gives a reason for it. Exits with 1 if there is one.
If a test itself is wrong, or needs an upgrade step, change it in VERSION.patch, so that its other checks still run.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

from ops.ci.campaigns import PUBLIC_TESTS, ROOT
from tests.compatibility.previous import plugin
from tests.compatibility.previous.checkout import Checkout
from tests.compatibility.previous.releases import find_previous_version, load_release


def run_tests(directory: Path, left_out: dict[str, str], arguments: list[str]) -> tuple[int, dict[str, str]]:
    """Run pytest in ``directory`` without the tests in ``left_out``. Return its exit code and each test's outcome."""
    shutil.copy(plugin.__file__, directory / "previous_plugin.py")
    (directory / plugin.LEFT_OUT).write_text(json.dumps(left_out), "utf-8")
    (directory / plugin.OUTCOMES).touch()
    command = [sys.executable, "-m", "pytest", "-p", "previous_plugin", "--continue-on-collection-errors", *arguments]
    # With CI set, a skipped test fails.
    environment = os.environ | {"CI": "1", "PYTHONPATH": f"{directory}{os.pathsep}{directory / 'transports'}"}
    code = subprocess.call(command, cwd=directory, env=environment)
    return code, dict(json.loads(line) for line in (directory / plugin.OUTCOMES).read_text("utf-8").splitlines())


def main() -> int:
    changelog = (ROOT / "CHANGELOG.md").read_text("utf-8")
    parser = argparse.ArgumentParser(prog="python -m tests.compatibility.previous", description=__doc__)
    parser.add_argument("areas", nargs="*", metavar="AREA", help=f"by default all of: {', '.join(PUBLIC_TESTS)}")
    parser.add_argument("--release", default=find_previous_version(changelog), help="default: %(default)s")
    parser.add_argument("-k", default="", metavar="EXPRESSION", help="run only the matching tests, as pytest does")
    options = parser.parse_args()
    if unknown := [area for area in options.areas if area not in PUBLIC_TESTS]:
        parser.error(f"unknown area: {unknown[0]}")
    release = load_release(options.release)
    if subprocess.call(["git", "cat-file", "-e", release.commit], cwd=ROOT, stderr=subprocess.DEVNULL):
        parser.error(f"this clone lacks {release.commit}; fetch all history and tags")

    paths = [path for area in options.areas or PUBLIC_TESTS for path in PUBLIC_TESTS[area]]
    with tempfile.TemporaryDirectory(prefix="previous-") as directory:
        Path(directory).chmod(0o755)  # The operations pages run the product as another user.
        checkout = Checkout(release.commit, Path(directory))
        checkout.correct_tests(release.version)
        left_out = checkout.find_internal_tests(paths)
        checkout.repair_imports()
        print(*(f"left out: {test} uses {name}" for test, name in left_out.items()), sep="\n", flush=True)
        arguments = ["--verbose", "--tb=short", "--randomly-seed=1", "-k", options.k, *paths]
        code, outcomes = run_tests(checkout.directory, left_out, arguments)

    problems = list(release.check_outcomes(outcomes))
    if code != ("failed" in outcomes.values()):
        problems.append(f"pytest did not finish: exit code {code}")
    counts = ", ".join(f"{count} {outcome}" for outcome, count in Counter(outcomes.values()).most_common())
    print(f"\nThe tests of {release.version}: {counts}")
    print(*problems or ["Every failure is an intended difference."], sep="\n")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
