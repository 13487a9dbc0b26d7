"""Run one day's slice of every test campaign, or everything with --all. Exits with 1 if a step fails.

A campaign is a long test suite. The date selects its slice and the random seeds, so that any 14 consecutive days cover
every case. Nothing is retried. Each step's log, the results and the duration of each test are kept below build/nightly.

With --all, the run takes many hours. If it is interrupted, run it again to continue with the unfinished steps. A failed
step is not repeated until you change the sources, or delete its line from the run's results.tsv.
"""

import argparse
import inspect
import os
import signal
import subprocess
import sys
import textwrap
import zlib
from collections import deque
from datetime import UTC, date, datetime
from pathlib import Path

import trio

from ops.ci.campaigns import CAMPAIGNS, COMPILED, DAYS, ROOT, Night, Step

SHOWN_LINES = 40
"""The length of the end of a failed step's log that is printed."""


class Runner:
    """Runs steps two at a time, and records each result in ``results.tsv`` of its directory.

    A step that already has a result is skipped, even a failed one: running it again would be a retry. An interrupted
    step leaves no result.
    """

    def __init__(self, directory: Path, campaigns: dict[str, list[Step]]) -> None:
        self._directory = directory
        self._campaigns = campaigns
        self._file = directory / "results.tsv"
        directory.mkdir(parents=True, exist_ok=True)
        self._file.touch()

    async def run(self) -> None:
        """Run the real-time steps one after another, beside one step that computes. Then use both cores for those."""
        done = self._read_results()
        steps = [(name, it) for name, its in self._campaigns.items() for it in its if (name, it.name) not in done]
        realtime = deque(each for each in steps if each[1].realtime)
        computing = deque(each for each in steps if not each[1].realtime)

        async def drain(*queues: deque[tuple[str, Step]]) -> None:
            for queue in queues:
                while queue:
                    await self._run_step(*queue.popleft())

        async with trio.open_nursery() as nursery:
            nursery.start_soon(drain, realtime, computing)
            nursery.start_soon(drain, computing)

    def report(self) -> bool:
        """Print the failed steps and a table of the campaigns, and return whether all of them passed."""
        results, rows = self._read_results(), []
        for campaign, steps in self._campaigns.items():
            outcomes = {step: results.get((campaign, step.name), ("unfinished", 0)) for step in steps}
            for step, (outcome, _) in outcomes.items():
                if outcome == "failed":
                    print(f"FAILED {campaign}, {step.name}: {self._log(campaign, step)}")
            found = {outcome for outcome, _ in outcomes.values()}
            result = next(each for each in ("failed", "unfinished", "passed") if each in found)
            rows.append((campaign, result, sum(seconds for _, seconds in outcomes.values())))
        print(f"\n{'campaign':16}{'result':12}{'duration':>8}")
        for campaign, result, seconds in rows:
            print(f"{campaign:16}{result:12}{seconds:6} s")
        return all(result == "passed" for _, result, _ in rows)

    async def _run_step(self, campaign: str, step: Step) -> None:
        log, began = self._log(campaign, step), trio.current_time()
        print(f"== started {campaign}, {step.name}", flush=True)
        log.write_text(f"$ {step.command}\n")
        with log.open("a") as output:
            process = await trio.run_process(
                ["sh", "-c", f"exec {step.command}"],
                cwd=ROOT,
                env=os.environ | {"TRIOQUORUM_DURATIONS": str(log.with_suffix(".durations"))},
                stdout=output,
                stderr=output,
                check=False,
                start_new_session=True,  # Ctrl-C must not look like a failure of the step.
                deliver_cancel=_interrupt,
            )
        outcome, seconds = "failed" if process.returncode else "passed", round(trio.current_time() - began)
        with self._file.open("a") as file:
            file.write(f"{campaign}\t{step.name}\t{outcome}\t{seconds}\n")
        print(f"== {outcome} {campaign}, {step.name} ({seconds} s)", flush=True)
        if process.returncode:
            lines = log.read_text(errors="replace").splitlines()[1:]
            print(f"$ {step.command}", *lines[-SHOWN_LINES:], sep="\n", flush=True)

    def _log(self, campaign: str, step: Step) -> Path:
        return self._directory / f"{campaign}-{step.name.replace(' ', '-')}.log"

    def _read_results(self) -> dict[tuple[str, str], tuple[str, int]]:
        rows = (line.split("\t") for line in self._file.read_text().splitlines())
        return {(campaign, name): (outcome, int(seconds)) for campaign, name, outcome, seconds in rows}


async def _interrupt(process: trio.Process) -> None:
    """Stop a step as Ctrl-C would, so that it removes its servers and namespaces; kill it if that takes too long."""
    os.killpg(process.pid, signal.SIGINT)
    await trio.sleep(60)
    os.killpg(process.pid, signal.SIGKILL)


async def run_until_signalled(runner: Runner) -> None:
    """Run the steps until they are finished or a signal arrives."""
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        async with trio.open_nursery() as nursery:

            async def cancel_on_signal() -> None:
                await anext(signals)
                nursery.cancel_scope.cancel()

            nursery.start_soon(cancel_on_signal)
            await runner.run()
            nursery.cancel_scope.cancel()


def describe_sources() -> str:
    """Return the commit, and a checksum of the uncommitted changes if there are any."""
    commit = subprocess.check_output(["git", "rev-parse", "--short", "HEAD"], cwd=ROOT, text=True).strip()
    changes = subprocess.check_output(["git", "diff", "HEAD"], cwd=ROOT)
    return f"{commit}+{zlib.crc32(changes):x}" if changes else commit


def describe_campaigns() -> str:
    """Return the name and the docstring of each campaign, for the help."""
    entries = (f"  {name}\n{textwrap.indent(inspect.getdoc(it) or '', '    ')}" for name, it in CAMPAIGNS.items())
    return "campaigns:\n" + "\n".join(entries).replace("``", "`")


def main() -> int:
    """Run the command."""
    now = datetime.now(UTC)
    parser = argparse.ArgumentParser(
        prog="ops/nightly",
        description=__doc__,
        epilog=describe_campaigns(),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("campaigns", nargs="*", metavar="CAMPAIGN", help="the campaigns to run (default: all)")
    parser.add_argument(
        "--date",
        type=date.fromisoformat,
        default=now.date(),
        help=f"selects the seeds and the slice, which repeats after {DAYS} days (default: today, in UTC)",
    )
    parser.add_argument("--all", action="store_true", help="run everything; resumes an earlier run on the same sources")
    parser.add_argument("--list", action="store_true", help="only print the commands")
    options = parser.parse_args()
    if unknown := [name for name in options.campaigns if name not in CAMPAIGNS]:
        parser.error(f"unknown campaign: {unknown[0]}")
    night = Night(options.date, options.all)
    campaigns = {name: list(CAMPAIGNS[name](night)) for name in options.campaigns or CAMPAIGNS}
    commands = [step.command for steps in campaigns.values() for step in steps]
    if options.list:
        print(*commands, sep="\n")
        return 0

    sources = describe_sources()
    directory = ROOT / "build/nightly" / (f"{sources}-all" if options.all else f"{sources}-{now:%Y%m%dT%H%M%S}")
    words = ["ops/nightly", *(["--all"] if options.all else []), f"--date {options.date}", *options.campaigns]
    advice = f"Logs and results: {directory}\nTo repeat this run, on {sources}: {' '.join(words)}"
    print(advice, flush=True)
    # Two steps must not compile the same copy at once.
    if any(COMPILED in command for command in commands) and subprocess.call([COMPILED, "true"], cwd=ROOT):
        return 1
    runner = Runner(directory, campaigns)
    trio.run(run_until_signalled, runner)
    passed = runner.report()
    print(f"\nThe run took {(datetime.now(UTC) - now).total_seconds():.0f} s, two steps at a time.\n{advice}")
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
