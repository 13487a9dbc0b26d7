"""Every command works on every kind of ensemble, while it is healthy and with as many servers down as it tolerates."""

import itertools
import sys

import pytest
from msgspec.structs import asdict
from typer.main import get_command

from tests.cli.kinds.cases import CASES, PROBES, WITHOUT_ENSEMBLE
from tests.cli.kinds.deployment import Deployment
from tests.cli.kinds.kinds import KINDS, SAME_SHAPE
from tests.cli.kinds.runner import run_cases
from tests.compatibility.interop.kdc import kdc_missing
from tests.kit.launcher import java_missing
from tests.kit.samples import sample
from trioquorum.cli import app
from trioquorum.config import PeerSpec, ServerConfig

pytestmark = [
    pytest.mark.realtime,
    pytest.mark.skipif(sys.platform != "linux", reason="127.0.1.1 is a loopback address only on Linux"),
]

ENSEMBLES = [(name, state) for name, kind in KINDS.items() for state in ("healthy", "degraded")[: 1 + bool(kind.down)]]
IN_CI = [("tie-breaker", "degraded"), ("leader-serves-no", "degraded"), ("websocket-token", "healthy")]


@pytest.mark.parametrize(("name", "state"), sample(ENSEMBLES, long=IN_CI))
def test_every_command(name, state, tmp_path):
    if KINDS[name].zookeepers and (missing := java_missing()):
        pytest.skip(missing)
    if KINDS[name].has_peer_kerberos and (missing := kdc_missing()):
        pytest.skip(missing)
    run_cases(name, state, tmp_path)


@pytest.mark.completeness
def test_every_command_has_a_case():
    assert sorted([*CASES, *WITHOUT_ENSEMBLE]) == sorted([*get_command(app).commands, *PROBES])


@pytest.fixture(scope="module")
def configs(tmp_path_factory):
    """The configuration of server 1 of each kind, with the same ports and directory names."""
    found = {}
    for name, kind in KINDS.items():
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("tests.cli.kinds.deployment.free_ports", lambda count: range(2000, 2000 + count))
            found[name] = Deployment(kind, tmp_path_factory.mktemp(name)).load_config(1)
    return found


@pytest.mark.completeness
def test_every_setting_has_a_kind_or_leaves_the_shape_alone(configs):
    """Add a kind that uses the new setting, or list the setting in ``SAME_SHAPE``."""
    varied = set()
    for structs in (list(configs.values()), [spec for config in configs.values() for spec in config.peers]):
        first, *others = map(asdict, structs)
        varied |= {name for other in others for name, value in other.items() if value != first[name]}
    fields = {*ServerConfig.__struct_fields__, *PeerSpec.__struct_fields__}
    exempt = set(" ".join(SAME_SHAPE.values()).split())
    assert (fields - varied - exempt, exempt - fields) == (set(), set())


@pytest.mark.completeness
@pytest.mark.parametrize("name", [name for name, kind in KINDS.items() if not kind.is_standalone])
def test_as_many_voters_are_down_as_the_kind_tolerates(name, configs):
    config, kind = configs[name].quorum_config(), KINDS[name]

    def is_quorum(voters):
        return config.contains_quorum(voters) or (kind.has_tie_breaker and bool(voters))

    up = config.voters.difference(kind.down)
    assert is_quorum(up)
    assert not any(map(is_quorum, itertools.combinations(config.voters, len(up) - 1)))
