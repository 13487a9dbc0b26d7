"""``keep_connections`` is on in a real server and in our own tests, and off by default in our users' test servers."""

import pytest

from trioquorum.config import ServerConfig, Settings
from trioquorum.testing import open_ensemble
from trioquorum.testing.configuration import build_configs
from trioquorum_transports.memory import MemoryNetwork


async def test_our_own_ensembles_keep_connections():
    async with open_ensemble(MemoryNetwork(), start=False) as ensemble:
        assert ensemble.peers[1].config.keep_connections
    assert build_configs(None, (1, 2, 3), (), voters=3)[0].keep_connections


@pytest.mark.usefixtures("public_defaults")
@pytest.mark.parametrize("given", [{}, {"tick_time_ms": 500}, {"keep_connections": True}, {"keep_connections": False}])
async def test_default_depends_on_the_kind_of_server(given, tmp_path):
    real = ServerConfig(my_id=0, peers=(), client_addresses=(), data_dir=tmp_path, data_log_dir=tmp_path, **given)
    assert real.keep_connections is given.get("keep_connections", True)
    configs = [build_configs(each, (1, 2, 3), (), voters=3)[0] for each in (given or None, Settings(**given))]
    async with open_ensemble(MemoryNetwork(), settings=Settings(**given) if given else None, start=False) as ensemble:
        configs.append(ensemble.peers[1].config)
    assert [each.keep_connections for each in configs] == [given.get("keep_connections", False)] * 3
