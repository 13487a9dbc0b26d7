"""``trioquorum takeover`` on a live ensemble of trioquorum servers that is migrated back to ZooKeeper."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from typer.testing import CliRunner, Result

from tests.kit.mixed import MixedEnsemble
from trioquorum import cli

pytestmark = pytest.mark.slow


@pytest.fixture
def ensemble(tmp_path: Path) -> Iterator[MixedEnsemble]:
    with MixedEnsemble(tmp_path, {1: "ours", 2: "ours", 3: "ours"}) as made:
        made.start().wait_serving()
        yield made


def takeover(ensemble: MixedEnsemble, *options: str) -> Result:
    return CliRunner().invoke(cli.app, ["takeover", str(ensemble.folder / "server1/zoo.cfg"), *options])


@pytest.mark.daily
@pytest.mark.realtime
def test_takeover_prints_plan_and_aborts_on_failure(ensemble: MixedEnsemble) -> None:
    leader = ensemble.leader()
    last = f"3. server {leader} at 127.0.0.{leader}: systemctl stop trioquorum && systemctl start zookeeper"
    looked = takeover(ensemble, "--back")
    assert looked.exit_code == 0, looked.output
    assert "Nothing is in the way." in looked.output
    assert looked.output.splitlines()[-1] == last
    there = takeover(ensemble, "--go")
    assert there.output.splitlines()[-1] == "All that was to be replaced is trioquorum now."

    hands = ["--stop", f"echo {{id}} {{host}} >> {ensemble.folder}/asked", "--start", "true"]
    stuck = takeover(ensemble, "--back", "--go", "--only", "2", "--patience-s", "1", *hands)
    assert stuck.exit_code == 1
    assert "server 2 still runs trioquorum" in stuck.output
    assert (ensemble.folder / "asked").read_text() == "2 127.0.0.2\n"
    failing = takeover(ensemble, "--back", "--go", "--stop", "exit 3", "--start", "true")
    assert "'exit 3' ended with exit code 3" in failing.output

    ensemble.servers[2].stop()
    looked = takeover(ensemble, "--back")
    assert looked.exit_code == 1
    assert "in the way: server 2 does not answer" in looked.output


def test_invalid_options_are_rejected(tmp_path: Path) -> None:
    (tmp_path / "zoo.cfg").write_text("dataDir=/nowhere\nclientPort=1\n")
    alone = CliRunner().invoke(cli.app, ["takeover", str(tmp_path / "zoo.cfg")])
    assert alone.exit_code == 2
    assert "lists no servers" in alone.output
    half = CliRunner().invoke(cli.app, ["takeover", str(tmp_path / "zoo.cfg"), "--go", "--stop", "true"])
    assert half.exit_code == 2


@pytest.mark.realtime
def test_only_rejects_unknown_server(tmp_path: Path) -> None:
    servers = "".join(f"server.{n}=127.0.0.1:{n}:{n + 1};1\n" for n in (2, 4, 6))
    (tmp_path / "zoo.cfg").write_text(f"dataDir={tmp_path}/data\ninitLimit=5\nsyncLimit=5\n{servers}")
    wrong = CliRunner().invoke(cli.app, ["takeover", str(tmp_path / "zoo.cfg"), "--go", "--only", "3"])
    assert (wrong.exit_code, "--only 3: unknown server; choose from 2, 4, 6" in wrong.output) == (2, True)
