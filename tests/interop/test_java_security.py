"""Peers of both kinds that speak TLS to each other, and prove who they are by SASL."""

from pathlib import Path

import pytest

from tests.kit.certificates import peer_sasl, peer_tls
from tests.kit.mixed import MixedEnsemble
from tests.kit.zookeepers import Kind, java_missing

pytestmark = [pytest.mark.interop, pytest.mark.slow]

ADDRESSES = ("127.0.0.1", "127.0.0.2", "127.0.0.3")
SASL = ["quorum.auth.enableSasl=true", "quorum.auth.learnerRequireSasl=true", "quorum.auth.serverRequireSasl=true"]


@pytest.mark.parametrize("other", [pytest.param("ours", id="alone"), pytest.param("java", id="with java")])
@pytest.mark.parametrize("protections", [("tls",), ("sasl",), ("tls", "sasl")], ids="+".join)
def test_follow_and_lead(tmp_path: Path, protections: tuple[str, ...], other: Kind) -> None:
    if other == "java" and java_missing():
        pytest.skip(str(java_missing()))
    lines = ["fips-mode=false"]  # Later versions of Java refuse DIGEST-MD5 otherwise.
    if "tls" in protections:
        lines += ["sslQuorum=true", *peer_tls(tmp_path, *ADDRESSES)]
    if "sasl" in protections:
        lines += SASL
    properties = peer_sasl(tmp_path) if "sasl" in protections else None
    with MixedEnsemble(tmp_path, {1: other, 2: "ours", 3: other}, lines, properties=properties) as ensemble:
        ensemble.start(1, 2).wait_serving()
        assert ensemble.leader() == 2
        ensemble.start(3).wait_serving()
        client = ensemble.client()
        client.create("/led", b"by ours")
        ensemble.servers[2].stop()
        ensemble.leader()
        ensemble.start(2)
        assert ensemble.wait_serving()[2] == "follower"
        client.retry(client.create, "/followed", b"by ours")
        ensemble.wait_equal()
        trees = ensemble.trees()
        assert trees[0] == trees[1] == trees[2]
        client.stop()
        client.close()
