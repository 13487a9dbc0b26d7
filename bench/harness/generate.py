"""Compile and run the load generator, a C program."""

import shutil
import subprocess
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from tempfile import mkdtemp
from typing import Final, Literal

import msgspec

SOURCES: Final = Path(__file__).parent / "load_generator"
COMPILER_FLAGS: Final = ("-std=gnu23", "-O2")
NO_COMPILER: Final = "the load generator needs a C compiler, and none is on PATH (Debian: apt-get install gcc)"
ENDING_S: Final = 30.0
"""Timeout for a generator to exit after its last output line; it bounds its earlier waits itself."""
_COMMON: Final = "client.c wire.c settings.c"
_PROGRAMS: Final = {
    "load": f"load.c worker.c plan.c session.c {_COMMON}",
    "etcd": f"load.c etcd.c http2.c plan.c {_COMMON}",
    "watch": f"watch.c session.c {_COMMON}",
    "relay": "relay.c wire.c",
}
OnLine = Callable[[str], None]


class GeneratorFailed(Exception):
    """A reply was wrong, a server died, the generator does not support the job, or there is no C compiler."""


class Job(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The parameters of a load (see ``load_generator/load.c``). ``pids`` are the servers whose CPU time is read.

    A ``rate`` above 0 selects an open loop with that many requests per second. With a ``measure_s`` of 0, the job only
    creates ``nodes`` znodes per connection; ``keep`` leaves them for a later job with ``reuse``. ``probes`` sends pings
    during the load. An open loop counts latency from the time when a request was due, or with ``from_send`` from the
    time when it was sent.
    """

    ports: list[int]
    pids: list[int]
    root: str
    mix: dict[str, int]
    connections: int
    depth: int
    value_bytes: int = 100
    nodes: int = 1
    idle: int = 0
    rate: float = 0.0
    warm_up_s: float = 1.0
    measure_s: float = 3.0
    keep: bool = False
    reuse: bool = False
    probes: bool = True
    from_send: bool = False


class Outcome(msgspec.Struct, kw_only=True):
    """The measurements of a load over ``elapsed_s``, after the warm-up.

    ``cpu_s`` is per process of ``Job.pids``. ``generator_share`` is the generator's CPU time per elapsed second, or
    None if it runs inside the servers. The histograms are lists of (µs, count). ``checked`` counts all replies of the
    run.
    """

    elapsed_s: float
    sets: int = 0
    gets: int = 0
    creates: int = 0
    generator_share: float | None = 0.0
    cpu_s: list[float] = []
    latency_us: list[tuple[float, int]] = []
    ping_us: list[tuple[float, int]] = []
    filled_s: float = 0.0
    checked: int = 0

    @property
    def operations(self) -> int:
        return self.sets + self.gets + self.creates


def compiler() -> str | None:
    """The C compiler, if there is one."""
    return shutil.which("cc") or shutil.which("gcc") or shutil.which("clang")


@cache
def _compiled() -> Path:
    """Compile the C programs and return their directory. This takes a second, so it is cached for the process."""
    if (cc := compiler()) is None:
        raise GeneratorFailed(NO_COMPILER)
    folder = Path(mkdtemp(prefix="bench-generator-"))
    for name, sources in _PROGRAMS.items():
        command = [cc, *COMPILER_FLAGS, "-o", str(folder / name), *sources.split()]
        subprocess.run(command, check=True, cwd=SOURCES)
    return folder


def program_path(name: str) -> str:
    """Return the path of one of the C programs."""
    return str(_compiled() / name)


def remove_compiled() -> None:
    """Delete the compiled programs."""
    if _compiled.cache_info().currsize:
        shutil.rmtree(_compiled(), ignore_errors=True)
        _compiled.cache_clear()


def load(job: Job, on_line: OnLine = lambda line: None, program: Literal["load", "etcd"] = "load") -> Outcome:
    """Run one job in a subprocess; ``on_line`` gets "measuring" and "measured" at the start and end of the measurement.

    The ``program`` "etcd" runs the same job against etcd.

    Raises:
        GeneratorFailed: the generator failed, or there is no C compiler.
    """
    command = [program_path(program), *_arguments(job)]
    return msgspec.json.decode(_run(command, on_line), type=Outcome)


def watches(ports: Sequence[int], root: str, watchers: int, rounds: int) -> list[float]:
    """Return, for each round, the milliseconds from a change until the last of ``watchers`` is notified.

    Raises:
        GeneratorFailed: the generator failed, or there is no C compiler.
    """
    settings = {"ports": _list(ports), "root": root, "watchers": watchers, "rounds": rounds}
    command = [program_path("watch"), *(f"{name}={value}" for name, value in settings.items())]
    return msgspec.json.decode(_run(command, lambda line: None), type=dict[str, list[float]])["last_ms"]


def _list(numbers: Sequence[int]) -> str:
    return ",".join(map(str, numbers))


def _arguments(job: Job) -> list[str]:
    settings: dict[str, object] = {
        "ports": _list(job.ports),
        "pids": _list(job.pids),
        **{name: getattr(job, name) for name in ("root", "connections", "depth", "value_bytes", "nodes", "idle")},
        **{name: getattr(job, name) for name in ("rate", "warm_up_s", "measure_s")},
        "keep": int(job.keep),
        "reuse": int(job.reuse),
        "probes": int(job.probes),
        "from_send": int(job.from_send),
        **job.mix,
    }
    return [f"{name}={value}" for name, value in settings.items()]


def _run(command: Sequence[str], on_line: OnLine) -> str:
    """Run a generator and return its last output line."""
    last = ""
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        try:
            for line in process.stdout:
                last = line.strip()
                on_line(last)
            complaint = process.stderr.read()
            process.wait(ENDING_S)
        finally:
            process.kill()  # It has ended by itself, unless something went wrong here.
    if process.returncode:
        raise GeneratorFailed(complaint.strip()[-2000:] or f"exit code {process.returncode}")
    return last
