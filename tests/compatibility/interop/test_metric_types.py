"""Every value of ``mntr`` and ``/commands/monitor`` has one type, which is ZooKeeper's if ZooKeeper reports it.

InfluxDB drops a whole point if one field differs in type from the stored ones, which may stem from ZooKeeper.
"""

import json
from collections import defaultdict
from contextlib import suppress
from urllib.request import urlopen

import pytest
from kazoo.client import KazooClient

from tests.kit.launcher import (
    WITHIN_S,
    Zookeeper,
    ZookeeperGroup,
    four_letter,
    free_ports,
    java_missing,
    mode,
    wait_until,
)
from tests.kit.mixed import MixedEnsemble

pytestmark = [
    pytest.mark.realtime,
    pytest.mark.interop,
    pytest.mark.long,
    pytest.mark.skipif(java_missing() is not None, reason=str(java_missing())),
]


def parse_type(text):
    for number in (int, float):
        with suppress(ValueError):
            return type(number(text))
    return str


def admin_lines(port):
    return ["admin.enableServer=true", "admin.serverAddress=127.0.0.1", f"admin.serverPort={port}"]


class Scraper:
    """Collects the ``types`` of each value, by its source and name, and the ``roles`` that it has scraped."""

    def __init__(self):
        self.types, self.roles = defaultdict(set), set()

    def scrape(self, port, admin_port):
        def read_monitor():
            with suppress(OSError), urlopen(f"http://127.0.0.1:{admin_port}/commands/monitor", timeout=30) as response:
                return json.load(response)

        fields = wait_until("the admin port responds", read_monitor)
        self.roles.add(fields["server_state"])
        for name, value in fields.items():
            self.types["monitor", name].add(type(value))
        for line in four_letter(port, "mntr", 30).splitlines():
            name, _, text = line.partition("\t")
            self.types["mntr", name].add(parse_type(text))

    def scrape_fresh_and_busy(self, ports):
        """Scrape the servers before and after each has handled requests. ``ports`` maps client to admin ports."""
        for port, admin_port in ports.items():
            self.scrape(port, admin_port)
        for port, admin_port in ports.items():
            client = KazooClient(f"127.0.0.1:{port}")
            client.start(WITHIN_S)
            requests = [(client.set_async("/", b"x"), client.get_async("/")) for _ in range(20)]
            assert [read.get(WITHIN_S)[0] for _, read in requests] == [b"x"] * 20
            self.scrape(port, admin_port)
            client.stop()
            client.close()


def scrape_standalone(scraper, kind, folder):
    port, admin_port = free_ports(2)
    server = Zookeeper(kind, folder, port, ["4lw.commands.whitelist=*", *admin_lines(admin_port)])
    with ZookeeperGroup({1: server}) as group:
        group.start().wait_serving()
        scraper.scrape_fresh_and_busy({port: admin_port})


def scrape_ensemble(scraper, kind, folder):
    admin_ports = dict(enumerate(free_ports(3), 1))
    own_lines = {i: admin_lines(port) for i, port in admin_ports.items()}
    options = {"observers": [3], "own_lines": own_lines, "properties": {"readonlymode.enabled": "true"}}
    with MixedEnsemble(folder, dict.fromkeys(admin_ports, kind), **options) as ensemble:
        ensemble.start()
        wait_until("every role", lambda: set(ensemble.modes().values()) == {"leader", "follower", "observer"})
        scraper.scrape_fresh_and_busy({ensemble.ports[i]: port for i, port in admin_ports.items()})
        ensemble.kill(2)
        wait_until("read-only mode", lambda: mode(ensemble.ports[1]) == "read-only")
        scraper.scrape(ensemble.ports[1], admin_ports[1])


def scrape_every_role(kind, folder):
    scraper = Scraper()
    scrape_standalone(scraper, kind, folder / "standalone")
    scrape_ensemble(scraper, kind, folder / "ensemble")
    assert scraper.roles == {"standalone", "leader", "follower", "observer", "read-only"}
    return scraper.types


@pytest.mark.daily
def test_every_value_has_one_type_which_is_zookeepers(tmp_path):
    ours, theirs = (scrape_every_role(kind, tmp_path / kind) for kind in ("ours", "java"))
    assert {name: types for name, types in ours.items() if len(types) > 1} == {}
    shared = ours.keys() & theirs.keys()
    assert {("mntr", "zk_p50_updatelatency"), ("monitor", "avg_latency")} <= shared
    assert {name: (ours[name], theirs[name]) for name in shared if ours[name] != theirs[name]} == {}
