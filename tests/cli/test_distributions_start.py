"""Configuration files as container images, charts and operators write them start servers that behave as expected."""

import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.request import urlopen

import pytest
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_der_private_key
from kazoo.client import KazooClient
from kazoo.security import CREATOR_ALL_ACL

from tests.kit.certificates import peer_sasl, peer_tls
from tests.kit.launcher import (
    WITHIN_S,
    Server,
    ServerGroup,
    four_letter,
    free_ports,
    port_tables,
    serve_command,
    write_zoo_cfg,
)
from tests.kit.processes import Served
from trioquorum.server.tls import key_stores

pytestmark = pytest.mark.realtime

STORES = Path(__file__).parents[1] / "server/tls/stores"
COMMON = "tickTime=500\ninitLimit=10\nsyncLimit=5\n4lw.commands.whitelist=srvr, mntr, ruok\n"
IMAGE = (
    "autopurge.snapRetainCount=3\nautopurge.purgeInterval=0\nmaxClientCnxns=60\n"
    "standaloneEnabled=true\nadmin.enableServer=true\n"
)
PROMETHEUS = "metricsProvider.className=org.apache.zookeeper.metrics.prometheus.PrometheusMetricsProvider\n"


class Distribution(ServerGroup[Server], Served):
    """``count`` servers, each with a ``zoo.cfg``, a data directory and free ports."""

    def __init__(self, folder: Path, count: int) -> None:
        self.folder = folder
        ports, self.quorum, self.election, self.admin, self.metrics = port_tables(range(1, count + 1), 5)
        super().__init__({i: Server(folder / f"{i}/log", port) for i, port in ports.items()})

    def line(self, i: int, host: str = "127.0.0.1", client: str = "") -> str:
        return f"server.{i}={host}:{self.quorum[i]}:{self.election[i]};{client}{self.ports[i]}\n"

    def start(self, text: Callable[[int], str]) -> None:
        for i in self.ids:
            data = self.folder / str(i)
            data.mkdir(exist_ok=True)  # text() may write files into it.
            write_zoo_cfg(data / "zoo.cfg", data, [f"admin.serverPort={self.admin[i]}", COMMON + text(i)], i)
            self.servers[i].launch(serve_command("--config", data / "zoo.cfg"))
        self.wait_serving()

    def written_and_read(self) -> None:
        """Write through the first server and check the value through the last."""
        writer, reader = self.client(1), self.client(self.ids[-1])
        writer.create("/a", b"1")
        reader.sync("/")
        assert reader.get("/a")[0] == b"1"
        for client in (writer, reader):
            client.stop()
            client.close()


@pytest.fixture
def distribution(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Distribution]:
    with Distribution(tmp_path, request.param) as found:
        yield found


def get(port: int, path: str) -> str:
    with urlopen(f"http://127.0.0.1:{port}{path}", timeout=WITHIN_S) as answer:
        text: str = answer.read().decode()
        return text


@pytest.mark.slow
@pytest.mark.parametrize("distribution", [1], indirect=True)
def test_official_image_standalone_config(distribution: Distribution) -> None:
    distribution.start(lambda i: IMAGE + distribution.line(i, "localhost"))
    distribution.written_and_read()
    assert json.loads(get(distribution.admin[1], "/commands/ruok"))["error"] is None


@pytest.mark.long
@pytest.mark.parametrize("distribution", [3], indirect=True)
def test_official_image_ensemble_config_with_wildcard_address(distribution: Distribution) -> None:
    ids = distribution.ids
    distribution.start(
        lambda me: IMAGE + "".join(distribution.line(i, "0.0.0.0" if i == me else "127.0.0.1") for i in ids)
    )
    distribution.written_and_read()


@pytest.mark.slow
@pytest.mark.parametrize("distribution", [1], indirect=True)
def test_helm_chart_config_with_prometheus(distribution: Distribution) -> None:
    port = distribution.metrics[1]
    distribution.start(lambda i: f"clientPort={distribution.ports[i]}\n{PROMETHEUS}metricsProvider.httpPort={port}\n")
    assert re.search(r"^znode_count \d+$", get(port, "/metrics"), re.MULTILINE)
    assert "zk_server_state\tstandalone" in four_letter(distribution.ports[1], "mntr")


@pytest.mark.long
@pytest.mark.parametrize("distribution", [3], indirect=True)
def test_operator_config_with_dynamic_file_groups_and_prometheus(distribution: Distribution) -> None:
    ids, ports = distribution.ids, distribution.metrics

    def text(me: int) -> str:
        members = distribution.folder / str(me) / "zoo.cfg.dynamic"
        groups = "group.1=1:2:3\n" + "".join(f"weight.{i}=1\n" for i in ids)
        members.write_text("".join(distribution.line(i, client="127.0.0.1:") for i in ids) + groups)
        more = f"reconfigEnabled=true\nstandaloneEnabled=false\nskipACL=yes\ndynamicConfigFile={members}\n"
        return f"{more}{PROMETHEUS}metricsProvider.httpPort={ports[me]}\nmetricsProvider.exportJvmInfo=true\n"

    distribution.start(text)
    distribution.written_and_read()
    assert all('trioquorum_role{role="' in get(ports[i], "/metrics") for i in ids)


@pytest.mark.long
@pytest.mark.parametrize("distribution", [3], indirect=True)
def test_charm_config_with_quorum_sasl(distribution: Distribution) -> None:
    jaas = "".join(f"{name}={value}\n" for name, value in peer_sasl(distribution.folder).items())
    quorum = "".join(f"quorum.auth.{key}=true\n" for key in ("enableSasl", "learnerRequireSasl", "serverRequireSasl"))
    distribution.start(lambda me: jaas + quorum + "".join(map(distribution.line, distribution.ids)))
    distribution.written_and_read()


@pytest.mark.long
@pytest.mark.parametrize("distribution", [3], indirect=True)
def test_operator_config_with_quorum_tls(distribution: Distribution) -> None:
    tls = "\n".join(["sslQuorum=true", *peer_tls(distribution.folder, "127.0.0.1"), ""])
    distribution.start(lambda me: tls + "".join(map(distribution.line, distribution.ids)))
    distribution.written_and_read()


HADOOP = """
autopurge.purgeInterval=24
autopurge.snapRetainCount=5
maxClientCnxns=60
leaderServes=yes
serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory
authProvider.x509=org.apache.zookeeper.server.auth.X509AuthenticationProvider
ssl.clientAuth=need
"""


def java_stores(prefix: str, kind: str) -> str:
    """Return the configuration lines for Java's key store and trust store."""
    files = {"keyStore": f"key.{kind}", "trustStore": f"trust.{kind}"}
    return "".join(
        f"{prefix}.{store}.location={STORES / file}\n{prefix}.{store}.password=secret\n{prefix}.{store}.type={kind}\n"
        for store, file in files.items()
    )


def pem_of_java_stores(folder: Path, kind: str) -> dict[str, str]:
    """Export the key stores as the PEM files that kazoo needs to present and trust the certificate."""
    key, trust = (
        key_stores.read(name, (STORES / f"{name}.{kind}").read_bytes(), "secret") for name in ("key", "trust")
    )
    (entry,) = key.keys
    private = load_der_private_key(entry.decrypt(), None)
    texts = {
        "keyfile": private.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode(),
        "certfile": key_stores.to_pem(entry.chain),
        "ca": key_stores.to_pem(trust.trusted),
    }
    for name, text in texts.items():
        (folder / name).write_text(text)
    return {name: str(folder / name) for name in texts}


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("distribution", "kind"),
    [(1, "jks"), (1, "p12"), pytest.param(3, "jks", marks=pytest.mark.long)],
    indirect=["distribution"],
)
def test_hadoop_config_with_java_key_stores(distribution: Distribution, kind: str) -> None:
    """Clients use TLS, and so do the servers if there are several."""
    secure = dict(zip(distribution.ids, free_ports(len(distribution.ids)), strict=True))
    text = f"{HADOOP}{java_stores('ssl', kind)}"
    if len(distribution.ids) > 1:
        text += f"sslQuorum=true\nssl.quorum.hostnameVerification=false\n{java_stores('ssl.quorum', kind)}"
    text += "".join(map(distribution.line, distribution.ids))
    distribution.start(lambda i: f"{text}secureClientPort={secure[i]}\n")
    for i, port in secure.items():
        client = KazooClient(f"127.0.0.1:{port}", use_ssl=True, **pem_of_java_stores(distribution.folder, kind))
        client.start(timeout=30)
        client.create(f"/mine-{i}", acl=CREATOR_ALL_ACL)
        assert client.get_acls(f"/mine-{i}")[0][0].id == ("x509", "CN=server.test")
        client.stop()
        client.close()
