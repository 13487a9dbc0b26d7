"""Parsing the four-letter command output of trioquorum and ZooKeeper."""

import pytest

from trioquorum.client.four_letter import ServerStatus, read_mntr, read_srvr


@pytest.mark.parametrize(
    ("answer", "said", "program"),
    [
        (
            "Zookeeper version: 3.8.0-6401e4ad, built on 2022\nZxid: 0x10\nMode: follower\n",
            ServerStatus(version=(3, 8, 0), role="follower", zxid=16),
            "ZooKeeper 3.8.0",
        ),
        (
            "Zookeeper version: 3.9.0-trioquorum-0.10.0, built on 2026\r\nZxid: 0x1\r\nMode: read-only\r\n",
            ServerStatus(version=(3, 9, 0), build="0.10.0", role="read-only", zxid=1),
            "trioquorum 0.10.0",
        ),
        ("HTTP/1.1 400\r\nZxid: -\r\n", ServerStatus(), ""),
    ],
)
def test_parse_srvr(answer: str, said: ServerStatus, program: str) -> None:
    assert read_srvr(answer) == said
    assert said.program == program


def test_parse_mntr_keeps_numeric_values_as_integers() -> None:
    answer = "zk_version\t3.8.0-6401e4ad\nzk_synced_followers\t2.0\nzk_followers\t2\nzk_server_state\tleader\n"
    assert read_mntr(answer) == {"synced_followers": 2, "followers": 2}
    assert read_mntr("mntr is not executed because it is not in the whitelist.\n") == {}
