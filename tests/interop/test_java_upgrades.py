"""A live ensemble of both kinds begins to speak TLS and to prove passwords, step by step, while clients write."""

from pathlib import Path

import pytest

from tests.interop.test_java_traps import ADDRESSES, SASL
from tests.kit.certificates import peer_sasl, peer_tls
from tests.kit.load import Load
from tests.kit.mixed import MixedEnsemble
from tests.kit.zookeepers import Kind, java_missing

pytestmark = [
    pytest.mark.interop,
    pytest.mark.slow,
    pytest.mark.skipif(java_missing() is not None, reason=str(java_missing())),
]

STEPS = [
    ["portUnification=true", *SASL[:1]],
    ["portUnification=true", "sslQuorum=true", *SASL[:2]],
    ["sslQuorum=true", *SASL],
]
GAP_S = 5.0
"""One election, with a machine that starts a JVM beside it."""


def test_to_tls_and_sasl_under_load(tmp_path: Path) -> None:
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
                assert gap_s < GAP_S
        ensemble.wait_equal()
        trees = ensemble.trees()
        assert trees[0] == trees[1] == trees[2]
        assert load.check(trees[0]) == []


def test_an_observer_with_the_smallest_id_where_sasl_is_required(tmp_path: Path) -> None:
    """Java up to 3.8.4 and 3.9.3 proves nothing when it dials an observer (ZOOKEEPER-4886)."""
    lines = ["fips-mode=false", *SASL]
    kinds: dict[int, Kind] = {1: "ours", 2: "java", 3: "java"}
    with MixedEnsemble(tmp_path, kinds, lines, observers=[1], properties=peer_sasl(tmp_path)) as ensemble:
        ensemble.start(2, 3).wait_serving()
        ensemble.start(1)
        assert ensemble.wait_serving(1) == {1: "observer"}
