"""With default timeouts, a frozen leader of real servers costs no lock: over each transport, and beside 0.3.0."""

import pytest
import trio

from tests.compatibility.interop.tls_ensemble import TlsEnsemble
from tests.compatibility.interop.upgrading import Upgrading
from tests.kit.earlier_versions import extract_source
from tests.kit.frozen_leader import FROZEN_S, measure
from tests.kit.processes import Ensemble
from trioquorum.config import Settings

pytestmark = [pytest.mark.realtime, pytest.mark.interop, pytest.mark.timeout(180)]

TICK_MS = Settings().tick_time_ms


@pytest.mark.nightly
@pytest.mark.parametrize("scheme", ["tcp", "ws"])
def test_no_lock_is_lost(scheme, tmp_path):
    with Ensemble(tmp_path, tick_time_ms=TICK_MS, scheme=scheme).start() as ensemble:
        ensemble.wait_serving()
        _, lost = trio.run(measure, ensemble)
        assert lost == 0


def test_no_lock_is_lost_over_tls(tmp_path):
    with TlsEnsemble(tmp_path, tick_time_ms=TICK_MS).start() as ensemble:
        ensemble.wait_serving()
        _, lost = trio.run(measure, ensemble, ensemble.secure_ports, ensemble.client_context)
        assert lost == 0


@pytest.mark.nightly
@pytest.mark.parametrize("old_followers", [0, 1])
def test_leader_of_0_3_0_is_replaced(old_followers, tmp_path, tmp_path_factory):
    """A follower of 0.3.0 waits for syncLimit, so locks are kept only if the election does not need its vote."""
    earlier = extract_source("0.3.0", tmp_path_factory.mktemp("earlier"))
    with Upgrading(tmp_path, earlier, tick_time_ms=TICK_MS).start() as ensemble:
        ensemble.wait_serving()
        for peer in ensemble.followers()[old_followers:]:
            assert ensemble.stop(peer) == 0
            ensemble.old.remove(peer)
            ensemble.start(peer).wait_serving()
        assert ensemble.leader() in ensemble.old
        pause_s, lost = trio.run(measure, ensemble)
        assert pause_s < FROZEN_S, "too slow: no write was acknowledged without the old leader"
        assert old_followers or lost == 0
        ensemble.wait_equal()
