"""Write pauses under gray failures.

Usage: ``python -m tests.compatibility.interop.namespaces.gray_failures [--java] [CASE ...]``
"""

import shutil
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import Annotated

import trio
import typer

from tests.compatibility.interop.namespaces import network, virtual
from tests.compatibility.interop.namespaces.slow_links import TUN
from tests.compatibility.interop.namespaces.write_pauses import CASES, Patient, measure
from tests.kit.launcher import java_missing

app = typer.Typer(add_completion=False, pretty_exceptions_enable=False)


def missing(*, java: bool = False) -> str | None:
    """Return why this machine cannot run the cases, or ``None`` if it can."""
    if shutil.which("gcc") is None:
        return "no gcc (Debian: apt-get install gcc libc6-dev)"
    if not TUN.exists():
        return f"no {TUN}"
    return network.missing() or (java_missing() if java else None)


async def status_of(patient: Patient) -> str:
    """Return the output of ``trioquorum status``, run in the clients' namespace."""
    hosts = ",".join(f"{patient.network.address(i)}:{network.CLIENT_PORT}" for i in patient.peers.ids)
    inside = ["ip", "netns", "exec", patient.network.namespace(network.CLIENTS)]
    command = [*inside, sys.executable, "-m", "trioquorum", "status", "--hosts", hosts]
    return (await trio.run_process(command, capture_stdout=True, check=False)).stdout.decode()


async def _print_status(patient: Patient) -> None:
    print(f"Peer {patient.leader} led at first.\n{await status_of(patient)}", end="")


@app.command()
def main(
    cases: Annotated[list[str] | None, typer.Argument(help=f"{', '.join(CASES)} [default: all].")] = None,
    java: Annotated[bool, typer.Option("--java", help="Run Apache ZooKeeper's servers.")] = False,
    in_memory: Annotated[bool, typer.Option("--virtual", help="Run ours in memory, in virtual time.")] = False,
    seconds: Annotated[float, typer.Option(min=2, help="How long each case lasts.")] = 60.0,
    peers: Annotated[int, typer.Option(min=3, max=9, help="How many voters.")] = 5,
    status: Annotated[bool, typer.Option("--status", help="Print `trioquorum status` before healing.")] = False,
    folder: Annotated[Path | None, typer.Option(help="Empty; logs and data stay there [default: removed].")] = None,
) -> None:
    """Measure how long writes pause while one component is degraded. Exits with 1 if a write is lost. Needs root."""
    if unknown := [case for case in cases or () if case not in CASES]:
        raise typer.BadParameter(f"no case {', '.join(unknown)}; there are {', '.join(CASES)}")
    if in_memory and (java or status):
        raise typer.BadParameter("--virtual goes with neither --java nor --status")
    if not in_memory and (reason := missing(java=java)) is not None:
        print(reason, file=sys.stderr)
        raise typer.Exit(2)
    lost = 0
    with tempfile.TemporaryDirectory(prefix="trioquorum-", ignore_cleanup_errors=True) as scratch:
        for case in dict.fromkeys(cases or CASES):
            if in_memory:
                found = virtual.measure(case, seconds, peers)
            else:
                own = (folder or Path(scratch)).absolute() / case
                own.mkdir(parents=True)
                examine = _print_status if status else None
                found = trio.run(partial(measure, own, case, seconds, peers=peers, java=java, examine=examine))
            lost += len(found.lost)
            print(
                f"{case}: longest pause {found.pause_s:.1f} s; in the second half {found.late_pause_s:.1f} s and "
                f"{found.late_writes} writes; {len(found.lost)} of {found.acknowledged} acknowledged writes lost",
                flush=True,
            )
    raise typer.Exit(1 if lost else 0)


if __name__ == "__main__":
    app()
