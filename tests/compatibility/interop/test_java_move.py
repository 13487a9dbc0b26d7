"""A live ZooKeeper ensemble is migrated server by server, and back, with the commands from the manual."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from kazoo.client import KazooClient

from tests.kit.certificates import peer_tls
from tests.kit.launcher import WITHIN_S, java_missing, wait_until
from tests.kit.load import Load
from tests.kit.mixed import MixedEnsemble
from tests.kit.operators import Operators

pytestmark = [
    pytest.mark.realtime,
    pytest.mark.interop,
    pytest.mark.slow,
    pytest.mark.skipif(java_missing() is not None, reason=str(java_missing())),
]

PAGE = Path(__file__).parents[3] / "ops/docs/migrate.md"
SESSION_S = 30.0
GAP_S = 5.0
"""The longest allowed gap between acknowledged writes on a busy machine; on an idle one it is below 2 s."""


def commands(section: str) -> str:
    """Return the shell commands in one section of the manual page."""
    text = PAGE.read_text().split(f"\n## {section}\n", 1)[1].split("\n## ", 1)[0]
    return "\n".join(re.findall(r"^```sh\n(.*?)^```", text, re.DOTALL | re.MULTILINE))


class Held:
    """A lock that is held throughout the test, and its session."""

    def __init__(self, ensemble: MixedEnsemble) -> None:
        self.client: KazooClient = ensemble.client(timeout_s=SESSION_S)
        self.session = self.client.client_id
        self.lock = self.client.Lock("/lock", "holder")
        assert self.lock.acquire(timeout=WITHIN_S), "too slow"

    def check(self) -> None:
        wait_until("the holder is connected", lambda: self.client.connected)
        assert self.client.client_id == self.session, "the session was lost"
        assert self.client.retry(self.lock.contenders) == ["holder"]
        (node,) = self.client.retry(self.client.get_children, "/lock")
        _, stat = self.client.retry(self.client.get, f"/lock/{node}")
        assert stat.ephemeralOwner == self.session[0]


@pytest.fixture(params=[3, pytest.param(5, marks=pytest.mark.nightly)], ids=["three servers", "five servers with TLS"])
def ensemble(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[MixedEnsemble]:
    ids = range(1, request.param + 1)
    tls = ["sslQuorum=true", *peer_tls(tmp_path, *(f"127.0.0.{i}" for i in ids))] if request.param > 3 else []
    with MixedEnsemble(tmp_path, dict.fromkeys(ids, "java"), tls) as made:
        yield made


@pytest.mark.daily
def test_migration_from_zookeeper_and_back_under_load(ensemble: MixedEnsemble, is_timed: bool) -> None:
    ensemble.start().wait_serving()
    held = Held(ensemble)
    load = Load(ensemble, writers=3)
    gaps_s = []
    with Operators(ensemble) as operators, load:
        for section in ("Move an ensemble", "Roll back"):
            before = load.acknowledged
            print(operators.run(commands(section)))
            held.check()
            gaps_s.append(load.take_longest_gap_s())
            print(f"{section}: {load.acknowledged - before} writes, longest gap {gaps_s[-1]:.2f} s")
            assert set(ensemble.kinds.values()) == {"ours" if section == "Move an ensemble" else "java"}
    held.check()
    held.client.stop()
    held.client.close()
    ensemble.wait_equal()
    first, *others = ensemble.trees()
    assert all(tree == first for tree in others)
    assert load.check(first) == []
    assert sum(writer.session_losses for writer in load.writers) == 0
    if is_timed:
        assert max(gaps_s) < GAP_S, "too slow"
