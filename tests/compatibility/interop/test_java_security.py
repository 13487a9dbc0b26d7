"""TLS and SASL between trioquorum and ZooKeeper peers: enabled from the start, and enabled in a live ensemble."""

from itertools import product
from pathlib import Path

import pytest

from tests.kit.certificates import peer_sasl, peer_tls
from tests.kit.launcher import Kind, java_missing
from tests.kit.load import Load
from tests.kit.mixed import MixedEnsemble
from tests.kit.samples import sample

pytestmark = [pytest.mark.realtime, pytest.mark.interop, pytest.mark.slow]

# ----------------------------------------------------------------------------------------------------------------------
# Peers of both kinds that speak TLS to each other, and prove who they are by SASL.

ADDRESSES = ("127.0.0.1", "127.0.0.2", "127.0.0.3")
SASL = ["quorum.auth.enableSasl=true", "quorum.auth.learnerRequireSasl=true", "quorum.auth.serverRequireSasl=true"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("protections", "other"),
    sample(product(("tls", "sasl", "tls+sasl"), ("ours", "java")), long=[("tls+sasl", "ours"), ("tls+sasl", "java")]),
)
def test_secured_mixed_ensemble_follows_and_leads(tmp_path: Path, protections: str, other: Kind) -> None:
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


# ----------------------------------------------------------------------------------------------------------------------
# A live ensemble of both kinds begins to speak TLS and to prove passwords, step by step, while clients write.

needs_java = pytest.mark.skipif(java_missing() is not None, reason=str(java_missing()))
STEPS = [
    ["portUnification=true", *SASL[:1]],
    ["portUnification=true", "sslQuorum=true", *SASL[:2]],
    ["sslQuorum=true", *SASL],
]
GAP_S = 5.0
"""Allows for one election on a machine that is also starting a JVM."""


@needs_java
@pytest.mark.nightly
def test_rolling_upgrade_to_tls_and_sasl_under_load(tmp_path: Path) -> None:
    common = ["fips-mode=false", *peer_tls(tmp_path, *ADDRESSES)]
    kinds: dict[int, Kind] = {1: "ours", 2: "java", 3: "ours"}
    with MixedEnsemble(tmp_path, kinds, common, properties=peer_sasl(tmp_path)) as ensemble:
        ensemble.start().wait_serving()
        load = Load(ensemble, writers=2)
        with load:
            for step in STEPS:
                for i in kinds:
                    ensemble.restart(i, [*common, *step])
                    ensemble.wait_serving()
                gap_s = load.take_longest_gap_s()
                print(f"{step}: longest gap {gap_s:.2f} s")
                assert gap_s < GAP_S, "too slow"
        ensemble.wait_equal()
        trees = ensemble.trees()
        assert trees[0] == trees[1] == trees[2]
        assert load.check(trees[0]) == []


@pytest.mark.daily
@needs_java
def test_observer_with_lowest_id_joins_when_sasl_is_required(tmp_path: Path) -> None:
    """ZooKeeper up to 3.8.4 and 3.9.3 does not authenticate when it connects to an observer (ZOOKEEPER-4886)."""
    lines = ["fips-mode=false", *SASL]
    kinds: dict[int, Kind] = {1: "ours", 2: "java", 3: "java"}
    with MixedEnsemble(tmp_path, kinds, lines, observers=[1], properties=peer_sasl(tmp_path)) as ensemble:
        ensemble.start(2, 3).wait_serving()
        ensemble.start(1)
        assert ensemble.wait_serving(1) == {1: "observer"}
