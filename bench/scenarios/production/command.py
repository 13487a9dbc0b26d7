"""Measure production workloads on this server and on ZooKeeper, in alternating rounds."""

import statistics
import tempfile
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Annotated, Final

import msgspec
import typer

from bench.harness.report import number, spread, table
from bench.harness.results import Lines
from bench.harness.warm_up import LIMIT_S, LimitOption, WarmUp
from bench.scenarios.production import crowd, measure
from bench.scenarios.production.crowding import crowded
from bench.scenarios.production.ensembles import TLS_MODES, JavaEnsemble, OurEnsemble, other_build
from bench.scenarios.production.workloads import STEADY
from bench.servers import comparators, java
from trioquorum.system.platforms.processes import raise_open_file_limit

WORKLOADS: Final = (*STEADY, "storm", "join")
JOIN_ZNODES_PER_HEAP_MB: Final = 500
"""Sets ZooKeeper's heap for ``join``. With a million znodes and 1,000 MB, a server can run out of memory."""

Samples = dict[tuple[str, str], dict[str, list[float]]]
"""The values of each round, by workload and figure, and then by server."""


class Plan(msgspec.Struct, kw_only=True):
    """The options of ``production``."""

    tls: str = "none"
    peers: int = 3
    rounds: int = 3
    seconds: float = 5.0
    warm_up_s: float = LIMIT_S
    crowd: int = 0
    sessions: int = 10_000
    znodes: int = 1_000_000
    writes_per_s: float = 5000.0


def run(kinds: Sequence[type[JavaEnsemble]], names: Sequence[str], plan: Plan, folder: Path, lines: Lines) -> Samples:
    """Start one ensemble of each kind, and measure each workload on them in turn: A B, then B A."""
    samples: Samples = defaultdict(lambda: defaultdict(list))

    def record(name: str, server: str, round_number: int, figures: measure.Figures) -> None:
        lines.add({"workload": name, "server": server, "round": round_number, "figures": figures})
        for figure, value in figures.items():
            samples[name, figure][server].append(value)

    with ExitStack() as stack:
        ensembles = [
            stack.enter_context(kind(folder / kind.name, plan.peers, plan.tls, extended_types=plan.crowd > 0))
            for kind in kinds
        ]
        for ensemble in ensembles:
            if "join" in names:
                ensemble.heap_mb = max(ensemble.heap_mb, plan.znodes // JOIN_ZNODES_PER_HEAP_MB)
            ensemble.start()
            ensemble.wait_serving()
        for ensemble in ensembles if plan.crowd else ():
            stack.enter_context(crowded(ensemble, plan.crowd))
        parent = crowd.WORK if plan.crowd else ""
        for name in names:
            if name in STEADY:
                rounds = measure.steady(ensembles, name, plan.rounds, plan.seconds, plan.warm_up_s, parent)
                for round_number, measured in enumerate(rounds):
                    for ensemble, figures in zip(ensembles, measured, strict=True):
                        record(name, ensemble.name, round_number, figures)
                continue
            prepared: dict[JavaEnsemble, Callable[[], tuple[measure.Figures, None]]] = {}
            for ensemble in ensembles:
                warm_up = WarmUp(f"{ensemble.name}, {name}", plan.warm_up_s)
                if name == "storm":
                    prepared[ensemble] = partial(measure.storm, ensemble, plan.sessions, plan.seconds, warm_up)
                else:
                    record("fill", ensemble.name, 0, measure.fill(ensemble, plan.znodes))
                    prepared[ensemble] = warm_up.prepare(partial(measure.join, ensemble, plan.writes_per_s))
            for round_number in range(plan.rounds):
                for ensemble in ensembles[:: -1 if round_number % 2 else 1]:
                    record(name, ensemble.name, round_number, prepared[ensemble]()[0])
    return samples


def summary(samples: Samples) -> str:
    """Return a table of the medians of each build and of ZooKeeper, their ratio, and its range by round."""
    rows = []
    for (name, figure), by_server in samples.items():
        theirs = by_server.get(JavaEnsemble.name, [])
        for server, ours in by_server.items():
            if server == JavaEnsemble.name:
                continue
            row = [name, figure, server, *(number(statistics.median(it)) if it else "–" for it in (ours, theirs))]
            if theirs and all(theirs):
                by_round = [a / b for a, b in zip(ours, theirs, strict=False)]
                rows.append([*row, number(statistics.median(ours) / statistics.median(theirs)), spread(by_round)])
            else:
                rows.append([*row, "–", "–"])
    return table(["workload", "figure", "server", "ours", "ZooKeeper", "ours ÷ ZooKeeper", "by round"], rows)


def production(
    names: Annotated[list[str] | None, typer.Argument(help=f"{', '.join(WORKLOADS)} [default: all].")] = None,
    *,
    tls: Annotated[str, typer.Option(help=f"Where TLS is used: {', '.join(TLS_MODES)}.")] = "none",
    peers: Annotated[int, typer.Option(min=1, help="Servers per ensemble.")] = 3,
    rounds: Annotated[int, typer.Option(min=1, help="Rounds per workload.")] = 3,
    seconds: Annotated[float, typer.Option(min=0.1, help="Measured seconds per round of a steady workload.")] = 5.0,
    warm_up_s: LimitOption = LIMIT_S,
    is_crowded: Annotated[
        bool, typer.Option("--crowded", help="Fill the servers with 5,000 unrelated sessions and their znodes first.")
    ] = False,
    sessions: Annotated[int, typer.Option(min=1, help="Sessions in the storm.")] = 10_000,
    znodes: Annotated[int, typer.Option(min=1, help="Size of the tree for join.")] = 1_000_000,
    writes_per_s: Annotated[float, typer.Option(min=1, help="Write rate during join.")] = 5000.0,
    alone: Annotated[bool, typer.Option("--alone", help="Leave ZooKeeper out.")] = False,
    plain: Annotated[
        Path | None, typer.Option(exists=True, file_okay=False, help="Also measure the plain build in this checkout.")
    ] = None,
    out: Annotated[Path | None, typer.Option(help="Append JSON lines here [default: standard output].")] = None,
) -> None:
    """Measure production workloads on this server and on ZooKeeper, in alternating rounds."""
    names = names or [name for name in WORKLOADS if name in STEADY or (peers >= 3 and not is_crowded)]
    if unknown := set(names) - set(WORKLOADS):
        raise typer.BadParameter(f"unknown workload {min(unknown)}; choose from {', '.join(WORKLOADS)}")
    if peers < 3 and not set(names) <= set(STEADY):
        raise typer.BadParameter("storm and join need at least three peers")
    if is_crowded and not set(names) <= set(STEADY):
        raise typer.BadParameter("storm and join restart a server, which would disconnect the crowd")
    if tls not in TLS_MODES:
        raise typer.BadParameter(f"--tls must be one of {', '.join(TLS_MODES)}")
    kinds: list[type[JavaEnsemble]] = [OurEnsemble]
    if plain is not None:
        kinds.append(other_build("plain build", plain))
    if not alone and (missing := java.why_missing()):
        typer.echo(missing, err=True)
    elif not alone:
        kinds.append(JavaEnsemble)
    plan = Plan(
        tls=tls,
        peers=peers,
        rounds=rounds,
        seconds=seconds,
        warm_up_s=warm_up_s,
        crowd=crowd.SIZE if is_crowded else 0,
        sessions=sessions,
        znodes=znodes,
        writes_per_s=writes_per_s,
    )
    raise_open_file_limit()
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        lines = Lines(out)
        lines.add({"machine": comparators.describe(Path(folder), [kind.name for kind in kinds]), "plan": plan})
        typer.echo(summary(run(kinds, names, plan, Path(folder), lines)))
