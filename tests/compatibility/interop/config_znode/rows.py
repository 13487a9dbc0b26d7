"""The set-ups, built from the manual's files and the rendered manifests, and the outcome that each must have."""

import json
import re
import subprocess
from typing import NamedTuple

import yaml

from ops.docgen import chart
from tests.project.docs.pages import ROOT, blocks

KEEPS, ERROR = "keeps", "error"
"""Curator keeps its connect string, or reports an unhandled error. Other outcomes count the adopted servers."""

KEY_FILE = "server.pem"
HOSTS = "127.0.0.1 localhost\n" + "".join(
    f"10.0.0.{sid} zoo{sid} zookeeper-{sid - 1}.zookeeper-peers\n" for sid in (1, 2, 3)
)


class Row(NamedTuple):
    """A set-up, a client's address, and Curator's outcomes with the stored text and with the reply to its own read."""

    kind: str
    """``peers.toml``, ``zoo.cfg``, ``cluster()`` or ``test ensemble``."""
    text: str
    with_stored: str | int
    required: str | int
    address: str = "10.0.0.1:2181"
    uses_tls: bool = False


def build_rows():
    return _build_manual_rows() | _build_zoo_cfg_rows() | _build_container_rows()


def _build_manual_rows():
    (local,) = blocks("ops/docs/three-servers.md", "toml")
    (edit,) = re.findall(r"(?m)^sed -E '(.*)' peers\.toml", "".join(blocks("ops/docs/three-servers.md", "sh")))
    websocket = subprocess.check_output(["sed", "-E", edit], input=local, text=True)
    plain = blocks("ops/docs/production.md", "toml")[0].replace("PEER_PASSWORD", "example")
    tls_table, tls_line, *_ = blocks("ops/docs/tls.md", "toml")
    both = re.sub(r"(?m)^id = (\d)\n", lambda found: found[0] + tls_line.replace("0.1:", f"0.{found[1]}:"), plain)
    both += "\n" + re.sub(r"/etc/\S+\.pem", KEY_FILE, tls_table)
    tls_only = re.sub(r"(?m)^client = .*\n", "", both)
    with_workers = plain.replace("[ensemble]\n", "[ensemble]\nclient_processes = 1\n")
    on_tls_port = {"address": "10.0.0.1:2281", "uses_tls": True}
    toml = "peers.toml"
    return {
        "three-servers.md": Row(toml, local, 3, 3, "127.0.0.1:2181"),
        "three-servers.md, WebSocket": Row(toml, websocket, ERROR, KEEPS, "127.0.0.1:2181"),
        "production.md": Row(toml, plain, 3, 3),
        "tls.md, unencrypted client": Row(toml, both, ERROR, KEEPS),
        "tls.md, TLS client": Row(toml, both, ERROR, KEEPS, **on_tls_port),
        "tls.md, TLS only": Row(toml, tls_only, ERROR, KEEPS, **on_tls_port),
        "separate election host, I/O workers": Row(toml, with_workers.replace("0.3:3888", "0.13:3888"), ERROR, KEEPS),
        "cluster()": Row("cluster()", "", ERROR, KEEPS),
        "test ensemble": Row("test ensemble", "", ERROR, KEEPS),
    }


def _build_zoo_cfg_rows():
    def line(sid, client=True, role="participant"):
        return f"server.{sid}=10.0.0.{sid}:2888:3888:{role}" + f";10.0.0.{sid}:2181" * client

    def row(lines, *outcomes, **client):
        return Row("zoo.cfg", "\n".join(lines), *outcomes, **client)

    plain = [line(1), line(2), line(3)]
    bare = ["clientPort=2181", line(1, client=False), line(2, client=False), line(3, client=False)]
    key = [f"ssl.keyStore.location={KEY_FILE}", "ssl.clientAuth=none"]
    secure = [*plain, *key, "secureClientPort=2281"]
    single = ["standaloneEnabled=false"]
    (image_default,) = re.findall(r'ZOO_SERVERS:-"(.*?)"', (ROOT / "ops/container/entrypoint").read_text())
    ipv6 = [f"server.{sid}=[fd00::{sid}]:2888:3888;[fd00::{sid}]:2181" for sid in (1, 2, 3)]
    return {
        "standalone": row(["clientPort=2181"], KEEPS, KEEPS),
        "clientPort only": row(bare, KEEPS, KEEPS),
        "observers": row([*single, line(1), line(2, role="observer"), line(3, role="observer")], 3, 3),
        "groups": row([*plain, "group.1=1:2:3", "weight.1=2"], 3, 3),
        "IPv6": row(ipv6, 3, 3, address="[fd00::1]:2181"),
        "unified port, TLS client": row([*plain, *key, "client.portUnification=true"], 3, 3, uses_tls=True),
        "one member without a client address": row(["clientPort=2181", *plain[:2], bare[3]], 2, 2),
        "secureClientPort, unencrypted client": row(secure, 3, 3),
        "secureClientPort, TLS client": row(secure, 3, KEEPS, address="10.0.0.1:2281", uses_tls=True),
        "a|b": row([*plain[:2], "server.3=10.0.0.3:2888:3888|10.0.0.13:2888:3888;10.0.0.3:2181"], ERROR, KEEPS),
        "localhost, remote client": row([*single, image_default], 1, KEEPS),
        "localhost, local client": row([*single, image_default], 1, 1, address="127.0.0.1:2181"),
        "0.0.0.0, remote client": row([*single, "server.1=0.0.0.0:2888:3888;2181"], 1, KEEPS),
        "client address only on an added line": row([*bare, line(4)], 1, KEEPS),
    }


def _build_container_rows():
    def row(variables, **client):
        words = " ".join(variables.get(name, "") for name in ("ZOO_SERVERS", "CLIENT_PORTS", "ZOO_CFG_EXTRA")).split()
        text = "\n".join(words).replace("/credentials/client-tls.pem", KEY_FILE)
        return Row("zoo.cfg", text, KEEPS, KEEPS, **client)

    def read_variables(manifest):
        (servers,) = (each for each in yaml.safe_load_all(manifest) if each and each["kind"] == "StatefulSet")
        return {each["name"]: each["value"] for each in servers["spec"]["template"]["spec"]["containers"][0]["env"]}

    def render(values):
        command = [chart.HELM, "template", "zookeeper", chart.CHART, "--values=-"]
        return read_variables(subprocess.check_output(command, input=json.dumps(values), text=True))

    compose = yaml.safe_load((ROOT / "ops/container/compose.yaml").read_text())
    secured = {"secret": "client-tls", "keepPlainPort": True}
    return {
        "compose.yaml": row(compose["services"]["zoo1"]["environment"]),
        "kubernetes.yaml": row(read_variables((ROOT / "ops/container/kubernetes.yaml").read_text())),
        "chart": row(render({})),
        "chart, both ports": row(render({"clientTls": secured})),
        "chart, TLS only": row(render({"clientTls": {"secret": "client-tls"}}), address="10.0.0.1:2281", uses_tls=True),
    }
