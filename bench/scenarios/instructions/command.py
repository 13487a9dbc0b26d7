"""The options and the output of ``python -m bench instructions``."""

import shutil
import subprocess
import tempfile
from collections import Counter
from pathlib import Path
from typing import Annotated, Final

import typer

from bench.harness.machine import REPOSITORY
from bench.harness.report import table
from bench.harness.workload import chosen
from bench.scenarios.instructions import baseline, counting, crowds, features, occasional
from bench.scenarios.instructions.baseline import Baseline, Counts
from bench.scenarios.instructions.counting import Build, Profile
from bench.scenarios.instructions.recording import WORKLOADS, record
from bench.scenarios.instructions.replay import Recording

ENSEMBLES: Final = {1: "standalone", 3: "three peers"}
PROFILE_FUNCTIONS: Final = 15
CROWDED_RATIO_MAX: Final = 1.12
"""The fixed cost of having any quota and any recursive watch, with a margin of 2 % for the allocator.

A setData that changes a value's size must then derive and look up its parent's path twice, when it is prepared and when
it is applied. That adds up to 10 % to this cheapest of the writes in the compiled build, whatever the crowd's size.
"""
NAMES: Final = (*WORKLOADS, *occasional.NAMES)
_NAMES_HELP: Final = f"{', '.join(NAMES)} [default: all but the occasional ones, which take minutes]."


def instructions(
    names: Annotated[list[str] | None, typer.Argument(help=_NAMES_HELP)] = None,
    *,
    build: Annotated[Build | None, typer.Option(help="Count only this build [default: both].")] = None,
    peers: Annotated[int | None, typer.Option(help="Count only with 1 or with 3 peers [default: both].")] = None,
    against: Annotated[
        str | None, typer.Option(help="Also count this commit or checkout, and print the ratios to it.")
    ] = None,
    profile: Annotated[bool, typer.Option("--profile", help="List the functions with the most instructions.")] = False,
    check: Annotated[bool, typer.Option("--check", help="Fail if a row is over 5 % above its recorded count.")] = False,
    save: Annotated[
        bool, typer.Option("--record", help="Record the counts of all rows for --check and the manual.")
    ] = False,
) -> None:
    """Count the machine instructions per operation of the working tree, with Valgrind."""
    if unknown := set(names or ()) - set(NAMES):
        raise typer.BadParameter(f"unknown workload {min(unknown)}; choose from {', '.join(NAMES)}")
    if peers is not None and peers not in ENSEMBLES:
        raise typer.BadParameter("--peers must be 1 or 3")
    if save and (names or build or peers or check):
        raise typer.BadParameter("--record replaces all rows, so it takes no selection and no --check")
    live = [name for name in occasional.NAMES if save or name in (names or ())]
    if live and check:
        raise typer.BadParameter(f"the count of {live[0]} varies too much for --check; compare it with --against")
    if live and peers not in (None, occasional.PEERS):
        raise typer.BadParameter(f"{live[0]} is counted only with {occasional.PEERS} peers")
    _require_valgrind()
    recordings = {
        f"{name}, {ENSEMBLES[size]}": record(name, size)
        for name in names or WORKLOADS
        if name in WORKLOADS
        for size in ([peers] if peers else ENSEMBLES)
    }
    builds = [build] if build else list(Build)
    other = baseline.read(baseline.FILE).counts if check else None
    if against is not None:
        other = _count_version(against, builds, recordings, live)
    profiles = _count_rows(REPOSITORY, builds, recordings, live)
    counts = totals(profiles)
    typer.echo(summary(counts, other))
    if profile:
        typer.echo("".join(f"\n{row}\n\n{_top_functions(functions)}\n" for row, functions in profiles.items()))
    if save:
        baseline.write(baseline.FILE, Baseline(baseline.current_toolchain(), counts))
    if check:
        check_counts(baseline.read(baseline.FILE), Baseline(baseline.current_toolchain(), counts))


def crowded_instructions(
    *,
    build: Annotated[Build | None, typer.Option(help="Count only this build [default: both].")] = None,
    pairs: Annotated[bool, typer.Option("--pairs", help="Also count each part of the crowd, and each pair.")] = False,
) -> None:
    """Count the instructions of each type of request on a crowded server. Fail above 1.12 times an empty one's."""
    _require_valgrind()
    selection, has_failed = crowds.PAIRS if pairs else crowds.WHOLE, False
    for each in [build] if build else Build:
        counts = counting.count_crowds(counting.make_build(REPOSITORY, each), selection)
        typer.echo(crowd_summary(each, counts))
        has_failed |= any(max(it.values()) > CROWDED_RATIO_MAX * it[crowds.EMPTY] for it in counts.values())
    if has_failed:
        typer.echo(f"A request costs more than {CROWDED_RATIO_MAX} times as much on a crowded server.", err=True)
        raise typer.Exit(1)


def crowd_summary(build: Build, counts: dict[str, dict[str, float]]) -> str:
    """Return a table of each probe's count on the empty server, and its ratios for the whole and the worst crowd."""
    rows = []
    for probe, by_crowd in counts.items():
        empty, worst = by_crowd[crowds.EMPTY], max(by_crowd, key=by_crowd.__getitem__)
        ratios = (f"{by_crowd[crowd] / empty:.3f}" for crowd in (crowds.WHOLE, worst))
        rows.append([probe, f"{empty:,.0f}", *ratios, worst])
    return table([f"request, {build}", "empty", "whole crowd ÷ empty", "worst crowd ÷ empty", "worst crowd"], rows)


def feature_instructions(
    names: Annotated[list[str] | None, typer.Argument(help=f"{', '.join(features.FEATURES)} [default: all].")] = None,
    *,
    build: Annotated[Build | None, typer.Option(help="Count only this build [default: both].")] = None,
    checkout: Annotated[
        Path, typer.Option(exists=True, file_okay=False, show_default=False, help="Count another checkout.")
    ] = REPOSITORY,
) -> None:
    """Count the instructions of features at two sizes, each beside the fastest way to do the same job."""
    if unknown := set(names or ()) - features.FEATURES.keys():
        raise typer.BadParameter(f"unknown feature {min(unknown)}; choose from {', '.join(features.FEATURES)}")
    _require_valgrind()
    for each in [build] if build else Build:
        product, rows = counting.make_build(checkout.resolve(), each), []
        for row, counts in counting.count_features(product, names or list(features.FEATURES)).items():
            count, reference = counts[features.FEATURE], features.FEATURES[row.partition(",")[0]].reference
            rows.append([row, f"{count:,}", reference, f"{count / counts[features.REFERENCE]:.2f}"])
        typer.echo(table([f"feature, {each}", "instructions", "reference", "ratio"], rows))


def _require_valgrind() -> None:
    if shutil.which("valgrind") is None:
        raise typer.BadParameter("valgrind is not on the PATH (Debian: valgrind)")


def check_counts(recorded: Baseline, measured: Baseline) -> None:
    """Print the verdict of ``--check``, and a warning for each row whose recorded count is far too high.

    Raises:
        Exit: the check has failed.
    """
    if found := baseline.regressions(recorded, measured):
        typer.echo("\n".join(found), err=True)
        raise typer.Exit(1)
    for row, count in measured.counts.items():
        if count < recorded.counts[row] * (1 - baseline.RISE_MAX):
            typer.echo(f"warning: {row} is far below its recorded count, which hides a rise; run --record", err=True)
    typer.echo(f"Passed: no row is more than {baseline.RISE_MAX:.0%} above its recorded count.")


def _count_version(version: str, builds: list[Build], recordings: dict[str, Recording], live: list[str]) -> Counts:
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        try:
            checkout = counting.check_out(version, Path(folder, "checkout"))
        except subprocess.CalledProcessError:
            raise typer.BadParameter(f"{version} is neither a commit nor a checkout") from None
        return totals(_count_rows(checkout, builds, recordings, live))


def _count_rows(
    checkout: Path, builds: list[Build], recordings: dict[str, Recording], live: list[str]
) -> dict[str, Profile]:
    """Count the ``recordings`` in a replay, and the workloads named in ``live`` on real servers."""
    rows = [*recordings, *(f"{name}, {ENSEMBLES[occasional.PEERS]}" for name in live)]
    profiles: dict[str, Profile] = {}
    for build in builds:
        product = counting.make_build(checkout, build)
        counted = counting.count(product, list(recordings.values())) if recordings else []
        counted += occasional.count(product, list(chosen(live).values())) if live else []
        profiles |= {f"{name}, {build}": functions for name, functions in zip(rows, counted, strict=True)}
    return profiles


def totals(profiles: dict[str, Profile]) -> Counts:
    return {row: round(sum(functions.values())) for row, functions in profiles.items()}


def summary(counts: Counts, other: Counts | None) -> str:
    """Return a table of ``counts``, with their ratios to ``other`` if that is given."""
    if other is None:
        return table(["row", "instructions"], [[row, f"{count:,}"] for row, count in counts.items()])
    rows = [
        [row, f"{count:,}", *([f"{other[row]:,}", f"{count / other[row]:.3f}"] if row in other else ["–", "–"])]
        for row, count in counts.items()
    ]
    return table(["row", "instructions", "against", "ratio"], rows)


def _top_functions(profile: Profile) -> str:
    """Return a table of the most expensive functions. ``???`` is the sum of those that have no symbol."""
    total = sum(profile.values())
    top = Counter(profile).most_common(PROFILE_FUNCTIONS)
    return table(["function", "share"], [[function, f"{count / total:.1%}"] for function, count in top])
