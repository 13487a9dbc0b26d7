"""Each command works on an embedded cluster, or says what to use instead."""

import shlex
import subprocess
import sys

import pytest
from typer.testing import CliRunner

import trioquorum
from tests.kit.launcher import MODULE, Server, free_ports, wait_until
from tests.kit.schedule_states import IDLE_SCHEDULE
from trioquorum.cli.commands import SECTIONS, app

pytestmark = [pytest.mark.realtime, pytest.mark.slow]

NO_ADMIN_PORT = "is an embedded cluster, which has no admin port"
WORKS = {
    "status {at}": "leader",
    "members {login}": "participant",
    "sessions -E {loopback}": "0x",
    "ls / {login}": "kept",
    "tree / {login}": "kept",
    "get /kept {login}": "value",
    "stat /kept {login}": "version",
    "set /changed new {login}": "",
    "create /created {login}": "/created",
    "delete /deleted {login}": "",
    "acl /kept {login}": "world:anyone",
    "quota {login}": "no quota",
    "locks /held {login}": "the holder",
    "queue /jobs {login}": "1 waiting",
    "schedules /periodic {login}": "every 60 s",
    "export /kept {login}": "value",
    "import {top}/export.json --to /imported {login}": "",
    "deploy {top}/files /deployed {login}": "",
    "diff /kept file:{top}/export.json {login}": "",
    "copy /kept /copied {login}": "",
    "move /moving /moved {login}": "",
    "prompt {login}": "kept",
    "history /kept --data-dir {data}": "created",
    "backup {top}/backup --data-dir {data}": "holds the tree",
    "purge {data}": "nothing to remove",
    "log verify {data}": "good",
    "snapshot verify {data}": "good",
}
ADVISES = {
    **{f"{name} {{at}}": NO_ADMIN_PORT for name in ("handover", "watch", "explain", "top", "tasks")},
    "history /kept {login}": f"{NO_ADMIN_PORT}; use `trioquorum status`; --data-dir",
    "undo /kept --at 1s {login}": f"{NO_ADMIN_PORT}; use `trioquorum status`; --data-dir",
    "sessions {at}": "client-port",
    "members --remove 1 {login}": "members argument of cluster()",
    "backup {top}/refused {at}": "--data-dir",
}
NEED_STOPPED_INSTANCES = {"restore", "recover"}
TAKE_NO_CLUSTER = {"serve", "check", "ensemble", "run", "takeover", "simulate", "digest"}


def run(line):
    return CliRunner().invoke(app, shlex.split(line), input="ls /\n")


@pytest.fixture(scope="module")
def places(tmp_path_factory):
    top, me = tmp_path_factory.mktemp("embedded"), f"127.0.0.1:{free_ports(1)[0]}"
    (top / "login").write_text("sasl:cluster:a-secret")
    (top / "files").mkdir()
    (top / "files/limit").write_text("10")
    instance = trioquorum.cluster(me, [me], top / "data", secret="a-secret", session_timeout_ms=10_000)
    with instance as client:
        for path in ("/kept", "/changed", "/deleted", "/moving"):
            client.create(path, b"value")
        client.create("/held/x__lock__", b"the holder", ephemeral=True, sequence=True, parents=True)
        client.create("/jobs/entries/entry-100-", b"job", sequence=True, parents=True)
        client.create("/periodic/schedule", IDLE_SCHEDULE.encode(), parents=True)
        login = f"-E {me} --auth-file {top}/login"
        assert run(f"export /kept {top}/export.json {login}").exit_code == 0
        yield {"top": top, "data": top / "data", "at": f"-E {me}", "login": login, "loopback": instance.hosts}


@pytest.mark.completeness
def test_every_command_is_tried():
    tried = (
        {line.split()[0] for line in WORKS | ADVISES} | NEED_STOPPED_INSTANCES | TAKE_NO_CLUSTER | {"follow", "lock"}
    )
    assert tried == {name for names in SECTIONS.values() for name in names}


@pytest.mark.sampled(12)
@pytest.mark.parametrize("line", WORKS | ADVISES)
def test_command_works_or_says_what_to_use(line, places):
    result = run(line.format(**places))
    assert (result.exit_code == 0) == (line in WORKS), result.output
    assert (WORKS | ADVISES)[line] in result.output


def test_sessions_does_not_call_clients_of_other_members_disconnected(tmp_path):
    members = [f"127.0.0.1:{port}" for port in free_ports(2)]
    first, second = (
        trioquorum.cluster(me, members, tmp_path / name, secret="a-secret", session_timeout_ms=10_000)
        for me, name in zip(members, "ab", strict=True)
    )
    with first as one, second as other:
        for client in (one, other):
            client.retry(client.exists, "/")
        result = run(f"sessions -E {first.hosts}")
    assert "no reply" in result.stderr
    assert "not connected" not in result.stdout


def test_follow_prints_a_change(places, tmp_path):
    follower = Server(tmp_path / "output", 0)
    follower.launch([sys.executable, *MODULE, "follow", "/changed", *places["login"].split()])
    try:
        wait_until("a change", lambda: run(f"set /changed new {places['login']}") and "/changed" in follower.output())
        follower.check_alive()
    finally:
        follower.kill()


def test_lock_runs_a_command(places):
    command = [sys.executable, *MODULE, "lock", "/locked", *places["login"].split(), "--", "echo", "ran"]
    assert subprocess.check_output(command, text=True) == "ran\n"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("command", sorted(NEED_STOPPED_INSTANCES))
def test_restored_and_recovered_directories_start_a_cluster_with_a_new_secret(command, places, tmp_path):
    """The steps of ``cluster.md``."""
    members = [f"127.0.0.1:{port}" for port in free_ports(2)]
    folders = [tmp_path / name for name in "ab"]
    if command == "restore":
        assert run(f"backup {tmp_path}/backup --data-dir {places['data']}").exit_code == 0
        result = run(f"restore {tmp_path}/backup {folders[0]} {folders[1]}")
    else:
        with trioquorum.cluster(members[0], members[:1], folders[0], secret="old") as client:
            client.create("/kept", b"value")
        result = run(f"recover {folders[0]} {folders[1]} --go")
    assert result.exit_code == 0, result.output
    with (
        trioquorum.cluster(members[0], members, folders[0], secret="new"),
        trioquorum.cluster(members[1], members, folders[1], secret="new") as client,
    ):
        assert client.retry(client.get, "/kept")[0] == b"value"
