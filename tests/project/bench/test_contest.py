"""Server comparisons: the workloads, the race to the first write, and the command line end to end."""

import os
import re
import time
from pathlib import Path

import msgspec
import pytest
import trio
from typer.testing import CliRunner

from bench.__main__ import app
from bench.harness import generate, wire
from bench.harness.race import Runner, first_write
from bench.harness.results import FIGURES, Lines, read
from bench.harness.workload import Workload, chosen, suites
from bench.scenarios.contest import Contest, left_out, setting_of
from bench.servers import comparators, etcd, java, syncobj
from bench.servers.base import Servers, Trioquorum, ports_of, trioquorum_of
from tests.project.bench.kit import fake_server, reply
from tests.transports.plug_ins import install

pytestmark = pytest.mark.realtime

# ----------------------------------------------------------------------------------------------------------------------
# Workloads and their suites.

EVERYTHING = {name: workload for suite in suites().values() for name, workload in suite.items()}


def test_workload_names_are_unique() -> None:
    assert len(EVERYTHING) == sum(map(len, suites().values())) > 15


@pytest.mark.parametrize("name", EVERYTHING)
def test_goal_targets_are_stricter_than_bounds(name: str) -> None:
    workload = EVERYTHING[name]
    for figure, goal in [*workload.goals.items(), *workload.floor_goals.items(), *workload.own_goals.items()]:
        better = FIGURES[figure].better
        assert better
        assert goal.aim * better > goal.bound * better


@pytest.mark.parametrize(("name", "reason"), [("unxi", "installed transports: memory, tcp"), ("memory", "one process")])
def test_unusable_transport_is_refused(tmp_path: Path, name: str, reason: str) -> None:
    own = tmp_path / "own.toml"
    own.write_text(f'[small]\ntransport = "{name}"\n')
    with pytest.raises(msgspec.ValidationError, match=reason):
        chosen([str(own)])


def test_servers_use_an_installed_plug_in(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install(tmp_path, "sockets", "tests.transports.plug_ins:SocketTransport")
    monkeypatch.syspath_prepend(tmp_path)
    contest = Contest({"trioquorum": Trioquorum}, 1, 0.0, tmp_path, lines=None)
    with contest._make("trioquorum", tmp_path / "servers", Workload(transport="sockets")) as servers:
        assert servers.peers_file(1).read_text().count("sockets://") == 6


def test_selection_combines_suites_names_and_files(tmp_path: Path) -> None:
    own = tmp_path / "own.toml"
    own.write_text("[small]\nmix = { get = 1 }\nclients = 2\n")
    found = chosen(["latency", "set-16x64", str(own)])
    assert list(found) == [*suites()["latency"], "set-16x64", "small"]
    assert found["small"].clients == 2


def test_goals_selects_workloads_with_goals() -> None:
    found = chosen(["goals"])
    assert {"set-16x64", "shared-set", "waits"} <= found.keys()
    assert all(workload.has_goals for workload in found.values())
    settings = [setting_of(workload) for workload in found.values() if setting_of(workload) is not None]
    assert len(set(settings)) == 1


def test_unknown_workload_raises_key_error() -> None:
    with pytest.raises(KeyError, match="set-17x64"):
        chosen(["set-17x64"])


@pytest.mark.parametrize(
    "text",
    [
        "mix = { delete = 1 }",
        "mix = { set = 0 }",
        "clients = 0",
        "seconds = 0.0",
        "interval_ms = 0.0",
        "measure = 'guess'",
        "sizes = 1",
        "znodes = 17",
        "goals = { rate_per_s = [1] }",
    ],
)
def test_invalid_workload_is_rejected(text: str) -> None:
    with pytest.raises(msgspec.ValidationError):
        msgspec.toml.decode(f"[it]\n{text}\n", type=dict[str, Workload])


def test_compatible_workloads_share_servers() -> None:
    assert setting_of(Workload(clients=8)) == setting_of(Workload(mix={"get": 1}, measure="half"))
    assert setting_of(Workload(peers=5)) != setting_of(Workload())
    assert setting_of(Workload(znodes=160)) != setting_of(Workload())
    assert setting_of(Workload(measure="failover")) is None


# ----------------------------------------------------------------------------------------------------------------------
# One server under one workload.


def nothing() -> None:
    """Do nothing; stands in for the check that the servers are alive."""


async def race(*ports: int) -> float:
    return await trio.to_thread.run_sync(first_write, [Runner(port, "t") for port in ports], nothing, 5.0)


async def test_first_write_skips_unreachable_server() -> None:
    absent = ports_of(1)[0].client
    async with fake_server() as port:
        assert await race(absent, port) > 0


async def test_rejected_first_write_is_retried_with_new_path() -> None:
    bodies: list[bytes] = []

    def refuse_twice(xid: int, op: int, good: bytes) -> bytes | None:
        bodies.append(good)
        return [None, reply(xid, -4), good][min(len(bodies), 3) - 1]

    async with fake_server(refuse_twice) as port:
        await race(port)
    assert len(set(bodies)) == len(bodies) == 3


async def test_first_write_times_out_without_servers() -> None:
    absent = ports_of(1)[0].client
    with pytest.raises(TimeoutError, match="no write was acknowledged"):
        await trio.to_thread.run_sync(first_write, [Runner(absent, "t")], nothing, 0.05)


async def test_first_write_abandons_unresponsive_connection() -> None:
    accepted = 0

    async def silent(stream: trio.SocketStream) -> None:
        nonlocal accepted
        accepted += 1
        if accepted > 2:
            await stream.receive_some()
            await stream.send_all(wire.frame(bytes(4) + (9).to_bytes(4, "big") + (7).to_bytes(8, "big") + bytes(4)))
            await stream.receive_some()
            await stream.send_all(reply(1, 0, b"\x00\x00\x00\x02/a"))
        await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        nursery.start_soon(trio.serve_listeners, silent, listeners)
        await race(listeners[0].socket.getsockname()[1])
        assert accepted == 3
        nursery.cancel_scope.cancel()


def test_missing_java_gives_one_line_skip_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    why = java.why_missing()
    assert why is not None
    assert "\n" not in why
    assert "skipped" in why


# ----------------------------------------------------------------------------------------------------------------------
# The command line from end to end, with two small servers.

needs_compiler = pytest.mark.skipif(generate.compiler() is None, reason="no C compiler")

SMALL = """\
[small-set]
mix = { set = 1 }
clients = 2
depth = 4
peers = 1
seconds = 1.0

[small-half]
measure = "half"
mix = { get = 1 }
clients = 2
depth = 4
peers = 1
seconds = 1.0
"""


@pytest.mark.slow
@needs_compiler
def test_contestant_order_alternates_between_rounds(tmp_path: Path) -> None:
    kinds = {name: trioquorum_of(name, Trioquorum.checkout) for name in ("a", "b")}
    contest = Contest(kinds, 3, 0.0, tmp_path / "servers", Lines(tmp_path / "lines"))
    done = []
    contest.done = lambda: done.append(1)
    workloads = {"it": Workload(clients=2, depth=2, peers=1, seconds=0.1)}
    found = contest.run(workloads)
    assert [(run.contestant, run.round) for run in found.runs] == [
        ("a", 0),
        ("b", 0),
        ("b", 1),
        ("a", 1),
        ("a", 2),
        ("b", 2),
    ]
    assert len(done) == contest.total(workloads) == 6
    assert read([tmp_path / "lines"]).runs == found.runs


@pytest.mark.slow
@needs_compiler
def test_run_prints_and_records_figures(tmp_path: Path) -> None:
    own, out = tmp_path / "own.toml", tmp_path / "r.jsonl"
    own.write_text(SMALL)
    ran = CliRunner().invoke(app, ["run", str(own), "--rounds", "1", "--out", str(out), "--folder", str(tmp_path)])
    assert ran.exit_code == 0, ran.output
    assert "| small-set " in ran.output
    found = read([out])
    assert len(found.machines) == 1
    small, half = found.runs
    small.figures.pop("writes_per_fsync", None)  # there is none of a disk that is stuck for a second
    assert {"rate_per_s", "p99_ms", "cpu_s_per_100k", "ping_p99_ms", "rss_mib"} <= small.figures.keys()
    assert half.figures.keys() - small.figures.keys() == {"max_per_s"}
    assert sorted(path.name for path in tmp_path.iterdir()) == ["own.toml", "r.jsonl"]


@needs_compiler
@pytest.mark.parametrize("is_terminal", [True, False], ids=["terminal", "pipe"])
def test_run_prints_json_lines_except_on_a_terminal(tmp_path, capsys, monkeypatch, is_terminal) -> None:
    monkeypatch.setattr("sys.stdout.isatty", lambda: is_terminal)
    app(["run", "set-1x1", "--rounds", "1", "--seconds", "0.2", "--folder", str(tmp_path)], standalone_mode=False)
    output = capsys.readouterr().out
    assert "| set-1x1 " in output
    assert sum(line.startswith("{") for line in output.splitlines()) == (0 if is_terminal else 2)


@needs_compiler
@pytest.mark.parametrize("share", [0.0, 0.5])
def test_run_ends_with_its_table_and_warns_there_if_the_machine_was_busy(tmp_path, monkeypatch, share):
    monkeypatch.setattr("bench.harness.machine.others_cpu_s", lambda: share * os.cpu_count() * time.monotonic())
    ran = CliRunner().invoke(app, ["run", "set-1x1", "--rounds", "1", "--seconds", "0.2", "--folder", str(tmp_path)])
    warning = "warning: the machine was busy.*\n\n" if share else ""
    assert re.fullmatch(rf"(\{{.*\n){{2}}{warning}(\|.*\n)+", ran.stdout), ran.output


def test_unsupported_workloads_are_skipped() -> None:
    workloads = {
        "sets": Workload(),
        "gets": Workload(mix={"get": 1}),
        "mixed": Workload(mix={"get": 4, "set": 1}),
        "half": Workload(measure="half"),
        "idle": Workload(idle_sessions=10),
        "failover": Workload(measure="failover"),
    }
    kinds: list[type[Servers]] = [Trioquorum, java.JavaZooKeeper, etcd.Etcd, syncobj.PySyncObj]
    assert left_out({kind.name: kind for kind in kinds}, workloads) == [
        "pysyncobj (not durable) is left out of gets, mixed: a get is a look-up in the caller's own memory",
        "pysyncobj (not durable) is left out of half, failover: only loads are asked of PySyncObj",
        "etcd is left out of idle: etcd has no sessions",
        "pysyncobj (not durable) is left out of idle: callers write a key of their own each, and have no sessions",
        "etcd is left out of failover: only loads are asked of etcd",
    ]


@pytest.mark.nightly
@pytest.mark.slow
@needs_compiler
def test_missing_comparator_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Missing(etcd.Etcd):
        pass

    comparator = comparators.Comparator(Missing, lambda: "no etcd here", dict)
    monkeypatch.setitem(comparators.COMPARATORS, comparators.Name.ETCD, comparator)
    own = tmp_path / "own.toml"
    own.write_text(SMALL)
    arguments = ["compare", str(own), "--against", "etcd", "--rounds", "1", "--seconds", "0.2", "--heat-up-s", "0"]
    ran = CliRunner().invoke(app, [*arguments, "--out", str(tmp_path / "r.jsonl"), "--folder", str(tmp_path)])
    assert ran.exit_code == 0, ran.output
    assert "no etcd here" in ran.output
    assert read([tmp_path / "r.jsonl"]).contestants() == ["trioquorum"]


def test_missing_comparator_has_install_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    assert "apt-get install etcd-server" in (etcd.why_missing() or "")
    assert "apt-get install zookeeper" in (java.why_missing() or "")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["run", "nothing"], "python -m bench list"),
        (["run", "missing.toml"], "missing.toml"),
        (["compare", "--against", "consul"], "pysyncobj"),
        (["profile", "failover"], "failover is no load"),
    ],
)
def test_invalid_arguments_are_reported(arguments: list[str], message: str) -> None:
    ran = CliRunner().invoke(app, arguments)
    assert ran.exit_code == 2
    assert message in ran.output


def test_every_workload_is_listed() -> None:
    ran = CliRunner().invoke(app, ["list"])
    assert ran.exit_code == 0
    assert "| set-16x64 " in ran.output
