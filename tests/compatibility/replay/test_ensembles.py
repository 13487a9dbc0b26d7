"""Replay every conversation recorded on the client ports of ZooKeeper 3.8.0 ensembles against trioquorum.

``recorded/ensembles/<scenario>.jsonl.gz`` has the voters, observers and settings, then the events in order, with long
pauses cut to half a second. A connection's name ends with its server. The actions on servers are ``start``, ``stop``
(SIGTERM), ``kill`` (SIGKILL), ``pause`` (SIGSTOP), and ``serve``, which waits until they serve in the given mode. Each
member has one address, even where the recorded one had two.
"""

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import pytest

from tests.compatibility.replay.conversation import hold, load
from tests.kit.launcher import Zookeeper, free_ports, mode, wait_until
from tests.kit.samples import sample

pytestmark = pytest.mark.realtime

RECORDED: Final = Path(__file__).parent / "recorded/ensembles"
SCENARIOS: Final = sorted(file.name.partition(".")[0] for file in RECORDED.glob("*.jsonl.gz"))
RECORDED_PORTS: Final = {"client": 24100, "quorum": 24110, "election": 24120}
"""The recorded ports of server 0; server N's are N higher."""

MAY_JOIN: Final = 9
"""The highest member id in the recorded reconfigurations; not all of these members ever ran."""

SERVES_S: Final = 60
TOLD_CHARS: Final = 5000


class Servers:
    """The servers of a scenario, all stopped at first."""

    def __init__(self, settings: dict[str, Any], folder: Path) -> None:
        recorded = [base + i for base in RECORDED_PORTS.values() for i in range(MAY_JOIN + 1)]
        # A port that also occurs in the recording would be replaced a second time in the frames.
        usable = [port for port in free_ports(2 * len(recorded)) if port not in recorded]
        self.ports = dict(zip(recorded, usable, strict=False))
        members = [
            f"server.{i}=127.0.0.1:{self._port('quorum', i)}:{self._port('election', i)}:{role};"
            f"127.0.0.1:{self._port('client', i)}"
            for role in ("participant", "observer")
            for i in settings[role]
        ]
        lines = [*settings["lines"], *members, "trioquorum.founding_wait_ms=0"]  # Some recordings start only a quorum.
        self._servers = {
            i: Zookeeper(
                "ours",
                folder / str(i),
                self._port("client", i),
                lines,
                my_id=i,
                properties=settings["properties"],
                options=("--log-level", "debug"),
            )
            for role in ("participant", "observer")
            for i in settings[role]
        }

    def of_connection(self, name: str) -> int:
        """The client port of the server that a connection was made to."""
        return self._port("client", int(name.rpartition("to")[2]))

    def act(self, event: dict[str, Any]) -> None:
        """Repeat a recorded action on the servers."""
        for i in event["servers"]:
            server = self._servers[i]
            match event["do"]:
                case "start":
                    server.start()
                case "stop":
                    server.stop()
                case "kill":
                    server.kill()
                case "pause":
                    server.signal(signal.SIGSTOP)
                case "serve":
                    self._wait_serving(i, event["mode"])

    def tell(self) -> None:
        """Print the tail of each server's log output."""
        for i, server in self._servers.items():
            if server.log.exists():
                print(f"server {i}:", server.log.read_text()[-TOLD_CHARS:], sep="\n")

    def kill(self) -> None:
        """Kill all running servers."""
        self.act({"do": "kill", "servers": [i for i, server in self._servers.items() if server.process]})

    def _wait_serving(self, i: int, as_what: str) -> None:
        server = self._servers[i]
        wait_until(f"{i} is a {as_what}, see {server.log}", lambda: mode(server.port) == as_what, SERVES_S)

    def _port(self, what: str, i: int) -> int:
        return self.ports[RECORDED_PORTS[what] + i]


@contextmanager
def running(settings: dict[str, Any], folder: Path) -> Iterator[Servers]:
    servers = Servers(settings, folder)
    try:
        yield servers
    except BaseException:
        servers.tell()
        raise
    finally:
        servers.kill()


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "scenario", sample(SCENARIOS, long=["no-digest", "reconfig", "restart-snap-epoch", "restart-trunc"])
)
def test_responses_match_zookeeper_recording(scenario: str, tmp_path: Path) -> None:
    events = load(RECORDED / f"{scenario}.jsonl.gz")
    with running(next(events), tmp_path) as servers:
        ports = {str(recorded).encode(): str(ours).encode() for recorded, ours in servers.ports.items()}
        assert hold(scenario, events, servers.of_connection, servers.act, ports) > 1
