"""Replay every conversation recorded on the client port of a standalone ZooKeeper 3.8.0 against trioquorum.

``recorded/<scenario>.jsonl.gz`` has the server's settings, then the events of all connections in order: frames and
four-letter commands in hex, connects, closes, and server stops and starts.

Malformed conversations are in ``tests/robustness/hostile``, and exact four-letter command output in
``tests/server/client_port``.
"""

from pathlib import Path
from typing import Any, Final

import pytest

from tests.compatibility.replay.conversation import hold, load
from tests.kit.launcher import Zookeeper, free_ports
from tests.kit.samples import sample

pytestmark = pytest.mark.realtime

SCENARIOS: Final = sorted((Path(__file__).parent / "recorded").glob("*.jsonl.gz"))


@pytest.mark.slow
@pytest.mark.parametrize(
    "scenario", sample(SCENARIOS, quick=SCENARIOS[::4]), ids=lambda path: path.name.partition(".")[0]
)
def test_responses_match_zookeeper_recording(scenario: Path, tmp_path: Path) -> None:
    events = load(scenario)
    settings = next(events)
    port = free_ports(1)[0]
    server = Zookeeper("ours", tmp_path, port, settings["lines"], properties=settings["properties"])

    def act(event: dict[str, Any]) -> None:
        if event["do"] == "stop":
            server.stop()
        else:
            server.start()
            server.wait_serving()

    act({"do": "start"})
    try:
        assert hold(scenario.name.partition(".")[0], events, lambda _: port, act) > 1
    finally:
        server.stop()
