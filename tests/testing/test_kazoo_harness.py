"""The replacement for ``kazoo.testing``: injected faults, teardown, and missing packages."""

import runpy
import sys
import threading

import pytest
from kazoo.exceptions import KazooException

from trioquorum.testing import kazoo

pytestmark = [pytest.mark.realtime, pytest.mark.slow]


@pytest.fixture
def harness():
    harness = kazoo.KazooTestHarness()
    harness.setup_zookeeper()
    yield harness
    harness.teardown_zookeeper()
    kazoo._close()


@pytest.mark.parametrize(("fault", "effect"), [("lose_connection", "SUSPENDED"), ("expire_session", "LOST")])
def test_fault_returns_after_the_reconnect(harness, fault, effect):
    states = []
    harness.client.create("/mine", ephemeral=True)
    harness.client.add_listener(states.append)
    getattr(harness, fault)(threading.Event)
    assert states == [effect, "CONNECTED"]
    assert harness.client.state_listeners == {states.append}
    assert (harness.client.exists("/mine") is None) == (effect == "LOST")


def test_fault_without_effect_fails_the_test(harness, monkeypatch):
    monkeypatch.setattr(kazoo, "DETECTION_TIMEOUT_S", 0.1)
    harness.client.stop()
    with pytest.raises(AssertionError, match="the client was not SUSPENDED"):
        harness.lose_connection(threading.Event)
    assert not harness.client.state_listeners


@pytest.mark.parametrize("failing", [0, 1])
def test_teardown_closes_every_client_even_if_one_fails(harness, failing, caplog):
    clients = [harness.client, harness._get_client()]
    clients[1].start()
    stop = clients[failing].stop

    def stop_and_fail():
        stop()
        raise KazooException("planted")

    clients[failing].stop = stop_and_fail
    harness.teardown_zookeeper()
    assert [(client.connected, client._connection._write_sock) for client in clients] == [(False, None)] * 2
    assert (harness.client, harness._clients) == (None, [])
    assert "planted" in caplog.text


def test_missing_kazoo_names_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "kazoo.client", None)
    with pytest.raises(ModuleNotFoundError, match=r"pip install 'trioquorum\[testing]'"):
        runpy.run_path(kazoo.__file__)


@pytest.mark.parametrize("use", [lambda it: it.secure_servers, lambda it: it.cluster.get_ssl_client_configuration()])
def test_missing_trustme_names_the_extra(harness, monkeypatch, use):
    monkeypatch.setitem(sys.modules, "trustme", None)
    with pytest.raises(ModuleNotFoundError, match=r"pip install trustme.*trioquorum\[dev]"):
        use(harness)
    assert harness.client.exists("/")
