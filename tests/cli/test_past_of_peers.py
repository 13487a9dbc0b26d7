"""On a real ensemble, a peer with incomplete history reports that, and the commands query another peer."""

import pytest
from typer.testing import CliRunner

from tests.kit.launcher import wait_until
from tests.server.admin.servers import Administered
from trioquorum.cli import app
from trioquorum.server.past.moments import format_time
from trioquorum.system.clocks import wall_clock_ms

pytestmark = [pytest.mark.realtime, pytest.mark.long]


def run(*words):
    return CliRunner().invoke(app, list(map(str, words)))


@pytest.mark.nightly
def test_a_lost_write_and_a_gap_are_never_taken_for_the_past(tmp_path):
    with Administered(tmp_path) as ensemble:
        ensemble.config.write_text(ensemble.config.read_text() + "\n[limits]\ncommitted_log_txns_max = 10\n")
        ensemble.start().wait_serving()
        old, others = ensemble.leader(), ensemble.followers()
        admins = [word for i in (old, *others) for word in ("--admin", f"http://127.0.0.1:{ensemble.admin[i]}")]
        client = ensemble.client(old)
        client.create("/app/config", b"stale", makepath=True)
        wait_until("the peer knows it", lambda: "+stale" in run("history", "/app/config", *admins[:2]).stdout)
        for i in others:
            ensemble.pause(i)
        client.set_async("/app/config", b"never committed")
        wait_until("the leader steps down", lambda: ensemble.modes().get(old) != "leader")
        alone = run("history", "/app/config", *admins[:2])
        assert ("+stale" in alone.stdout, "never committed" in alone.stdout) == (True, False)
        assert "not in a quorum" in alone.stderr
        assert run("get", "/app/config", "--at", "now", *admins[:2]).exit_code == 2
        for i in ensemble.ids:
            ensemble.kill(i)
        client.stop()
        client.close()

        ensemble.start(*others).wait_serving()
        client = ensemble.client(others[0])
        client.set("/app/config", b"good")
        client.create("/app/customer", b"precious")
        moment = format_time(wall_clock_ms())
        client.create("/busy")
        for each in [client.set_async("/busy", b"x" * 100) for _ in range(300)]:
            each.get()
        ensemble.start(old).wait_serving()
        client.set("/app/config", b"oops")

        refused = run("undo", "/app", "--at", moment, "--go", *admins[:2])
        assert (refused.exit_code, "has a gap between" in refused.stderr) == (2, True), refused.output
        partial, complete = run("history", "/app/config", *admins[:2]), run("history", "/app/config", *admins)
        assert ("seen in a snapshot" in partial.stdout, "has a gap" in partial.stderr) == (True, True)
        assert "seen in a snapshot" not in complete.stdout
        assert "never committed" not in partial.stdout + complete.stdout
        # Only the peer with the gap is named; the others are found through it.
        assert run("undo", "/app", "--at", moment, "--go", "-E", ensemble.host(old)).exit_code == 0
        client.sync("/")
        assert [client.get(f"/app/{name}")[0] for name in ("config", "customer")] == [b"good", b"precious"]
        client.stop()
        client.close()
