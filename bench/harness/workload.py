"""Workload definitions. Each file in ``bench/workloads`` is a suite, and each of its tables is a workload."""

from collections.abc import Sequence
from pathlib import Path
from typing import Final, Literal

import msgspec

from trioquorum.errors import ConfigError
from trioquorum.transport import Transports

FOLDER: Final = Path(__file__).parents[1] / "workloads"
GOALS: Final = "goals"
"""The name that selects every workload with a goal."""

Measure = Literal["load", "half", "shared", "occasional", "start", "failover", "join", "watches", "data", "waits"]


class Goal(msgspec.Struct, frozen=True, array_like=True):
    """A required bound and a long-term aim for a figure or a ratio. The figure defines which direction is better."""

    bound: float
    aim: float


class Workload(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A benchmark on an ensemble of ``peers`` whose links use ``transport``, with an added ``round_trip_ms``.

    - ``load``: ``clients`` each keep ``depth`` requests in flight for ``seconds``; ``mix`` has the weights of set, get
      and create.
    - ``half``: the same load, then half of the rate that it reached.
    - ``shared``: every server runs at half the slowest server's rate.
    - ``occasional``: one request every ``interval_ms``, so that the servers are idle before each request.
    - ``start``: cold start until the first write, then idle memory.
    - ``failover``: the leader is killed ``times`` times, each time after the load.
    - ``join``: an empty follower joins an ensemble with ``znodes``.
    - ``watches``: ``clients`` watch one znode that changes ``times`` times.
    - ``data``: one server with ``znodes`` on disk restarts, takes snapshots and replays a log.
    - ``waits``: ``rate`` requests per second while servers with ``znodes`` take snapshots and an empty one joins.

    A load uses one znode per client, or random ones of ``znodes`` created beforehand, while ``idle_sessions`` only send
    pings. ``goals`` bound the ratio to ZooKeeper, ``floor_goals`` the ratio to the floor, and ``own_goals`` the figure
    itself. ``rounds`` overrides the command's option.

    ``transport`` is the scheme of any installed transport, or ``tls`` for ``tcp://`` with ``[peer_tls]``. Other systems
    always use their own. A TCP relay adds ``round_trip_ms``, so that field needs a transport that runs over TCP.
    """

    measure: Measure = "load"
    mix: dict[str, int] = msgspec.field(default_factory=lambda: {"set": 1})
    value_bytes: int = 100
    clients: int = 16
    depth: int = 64
    peers: int = 3
    transport: str = "tcp"
    round_trip_ms: float = 0.0
    seconds: float = 3.0
    rate: float = 0.0
    interval_ms: float = 30.0
    znodes: int = 0
    idle_sessions: int = 0
    times: int = 1
    rounds: int | None = None
    goals: dict[str, Goal] = {}
    floor_goals: dict[str, Goal] = {}
    own_goals: dict[str, Goal] = {}

    def __post_init__(self) -> None:
        """Validate the fields.

        Raises:
            ValueError: a field is invalid; msgspec adds the workload's name to the error.
        """
        if not self.mix or set(self.mix) - {"set", "get", "create"} or min(self.mix.values()) < 1:
            raise ValueError("mix: positive weights of set, get and create")
        if min(self.clients, self.depth, self.peers, self.times, self.value_bytes) < 1 or self.seconds <= 0:
            raise ValueError("clients, depth, peers, times, value_bytes and seconds are at least 1, or more than 0")
        if self.interval_ms <= 0:
            raise ValueError("interval_ms: a positive time")
        if self.round_trip_ms and (self.round_trip_ms < 0 or self.peers == 1):
            raise ValueError("round_trip_ms: a positive time between at least two peers")
        if self.znodes % self.clients:
            raise ValueError("znodes: a multiple of clients, so that each has as many")
        if self.transport == "memory":
            raise ValueError("transport: memory works only inside one process, but each server has its own")
        try:
            Transports()["tcp" if self.transport == "tls" else self.transport]
        except ConfigError as error:
            raise ValueError(f"transport: {error}") from None

    @property
    def has_goals(self) -> bool:
        """Whether the workload has any goal."""
        return bool(self.goals or self.floor_goals or self.own_goals)

    def describe(self) -> str:
        """Return one line that says what the workload measures."""
        shares = [f"{weight / sum(self.mix.values()):.0%} {name}" for name, weight in self.mix.items()]
        mix = " and ".join(shares if len(shares) > 1 else self.mix)
        clients = f"{self.clients} clients, {self.depth} in flight on each"
        if self.clients == 1:
            clients = f"one client, {self.depth} in flight"
        descriptions = {
            "load": f"throughput and latency of {mix}; {clients}",
            "half": f"latency of {mix} at half of the server's own maximum rate",
            "shared": f"latency of {mix} at half of the slowest server's maximum rate",
            "occasional": f"latency and CPU time of one {mix} every {self.interval_ms:g} ms",
            "start": "time from a cold start to the first write, and idle memory",
            "failover": "time until writes resume after the leader is killed",
            "join": f"time for an empty follower to copy {self.znodes:,} znodes",
            "watches": f"time to notify {self.clients:,} clients that watch one znode",
            "data": f"restart, snapshots and log replay with {self.znodes:,} znodes",
            "waits": f"longest latency while servers with {self.znodes:,} znodes take snapshots and another joins",
        }
        network = f"; {self.round_trip_ms:g} ms round trip between servers" if self.round_trip_ms else ""
        return descriptions[self.measure] + network


def suites() -> dict[str, dict[str, Workload]]:
    """Return each suite's workloads by name, in file order.

    Raises:
        msgspec.ValidationError: a file has an unknown or invalid field.
    """
    found = {}
    for file in sorted(FOLDER.glob("*.toml")):
        found[file.stem] = msgspec.toml.decode(file.read_bytes(), type=dict[str, Workload])
    return found


def _loads_first(named: tuple[str, Workload]) -> bool:
    """Sort loads first, so that workloads that share servers are adjacent."""
    return named[1].measure != "load"


def chosen(names: Sequence[str]) -> dict[str, Workload]:
    """Return the workloads for ``names``, each of which is a workload, a suite, a TOML file or ``GOALS``.

    Raises:
        KeyError: a name is unknown.
    """
    everything = suites()
    flat = {name: workload for suite in everything.values() for name, workload in suite.items()}
    found: dict[str, Workload] = {}
    for name in names:
        if name == GOALS:
            found |= {it: workload for it, workload in sorted(flat.items(), key=_loads_first) if workload.has_goals}
        elif name in everything:
            found |= everything[name]
        elif name in flat:
            found[name] = flat[name]
        elif name.endswith(".toml"):
            found |= msgspec.toml.decode(Path(name).read_bytes(), type=dict[str, Workload])
        else:
            raise KeyError(name)
    return found
