"""A newcomer starts two of three new servers. Every interface says who is missing, and how to start without it."""

import subprocess
import sys

import pytest

from tests.kit.launcher import wait_until
from trioquorum.client.blocking import Client
from trioquorum.errors import ConnectFailed
from trioquorum.testing.configuration import ReservedPort

pytestmark = [pytest.mark.realtime, pytest.mark.slow]

COMMAND = [sys.executable, "-m", "trioquorum"]
LINES = {"peers.toml": "founding_wait_ms = 0", "zoo.cfg": "trioquorum.founding_wait_ms=0"}


def write_config(directory, kind, sid, ports, line):
    """Write the configuration of server ``sid`` with an extra ``line``, and return the arguments of ``serve``."""
    file = directory / kind
    if kind == "zoo.cfg":
        servers = [f"server.{n}=127.0.0.1:{quorum}:{vote};127.0.0.1:{client}" for n, (client, quorum, vote) in ports]
        (directory / "myid").write_text(str(sid))
        file.write_text(
            "\n".join(
                [
                    f"dataDir={directory}",
                    "tickTime=500",
                    "initLimit=10",
                    "syncLimit=5",
                    "admin.enableServer=false",
                    line,
                    *servers,
                ]
            )
        )
        return ["--config", file]
    table = '[[peer]]\nid = {}\nclient = "{at}:{}"\nquorum = "{at}:{}"\nelection = "{at}:{}"'
    peers = [table.format(n, *each, at="tcp://127.0.0.1") for n, each in ports]
    file.write_text("\n".join(["[ensemble]", "tick_time_ms = 500", line, *peers]))
    return ["--peers", file, "--id", str(sid), "--data-dir", directory / "data"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", LINES)
def test_two_of_three_wait_until_the_advised_line_is_added(kind, tmp_path):
    reserved = [[ReservedPort() for _ in range(3)] for _ in range(3)]
    ports = list(enumerate(([each.port for each in own] for own in reserved), 1))
    hosts = ",".join(f"127.0.0.1:{own[0]}" for _, own in ports)
    logs, servers = [tmp_path / f"{sid}.log" for sid in (1, 2)], []

    def restart(line):
        stop()
        for sid, log in enumerate(logs, 1):
            (tmp_path / str(sid)).mkdir(exist_ok=True)
            arguments = write_config(tmp_path / str(sid), kind, sid, ports, line)
            with log.open("w") as output:
                servers.append(subprocess.Popen([*COMMAND, "serve", *arguments], stdout=output, stderr=output))

    def stop():
        while servers:
            servers[-1].terminate()
            servers.pop().wait()

    try:
        restart("")
        wait_until("both reports", lambda: all("voters_without_data" in log.read_text() for log in logs))
        with pytest.raises(ConnectFailed) as failure, Client(hosts, connect_timeout_ms=2000):
            pass
        commands = [[*COMMAND, *words, "--ensemble", hosts] for words in (["status"], ["ls", "/", "--wait", "2"])]
        results = [subprocess.run(each, capture_output=True, text=True, check=False) for each in commands]
        outputs = [result.stdout + result.stderr for result in results]
        for text in (*(log.read_text() for log in logs), str(failure.value), *outputs):
            assert "[3] have not joined" in " ".join(text.split())
            assert f"`{LINES[kind]}`" in " ".join(text.split())
        assert "a majority of the servers must be running" not in outputs[1]
        restart(LINES[kind])
        with Client(hosts, connect_timeout_ms=30_000) as client:
            client.create("/first")
        wait_until("the advice", lambda: all("remove founding_wait_ms" in log.read_text() for log in logs))
    finally:
        stop()
        for port in (each for own in reserved for each in own):
            port.close()
