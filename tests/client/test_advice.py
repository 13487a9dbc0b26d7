"""Common mistakes in a client's program name the next step, and keep the type and message of their error."""

import inspect
import logging
import socket

import pytest

from trioquorum.client import Client as AsyncClient, advice, blocking, connect_tcp, recipes
from trioquorum.client.callbacks import LOGGER, call_logged
from trioquorum.config import Settings
from trioquorum.errors import Code, ConfigError, ConnectFailed, RequestFailed
from trioquorum.testing import ZooKeeper, open_ensemble
from trioquorum.wire.records import Op
from trioquorum_transports.memory import MemoryNetwork


@pytest.mark.parametrize(("client", "module"), [(blocking.Client(), blocking), (AsyncClient(None), recipes)])
def test_attribute_of_another_client_names_ours(client, module):
    for name, recipe in advice._RECIPES.items():
        assert hasattr(module, recipe)
        with pytest.raises(AttributeError, match=f"Import {recipe} from {module.__name__},"):
            getattr(client, name)
    for name in " ".join(advice._METHODS).split():
        with pytest.raises(AttributeError, match="Instead, "):
            getattr(client, name)
    assert not hasattr(client, "anything_else")


@pytest.mark.parametrize(
    ("call", "note"),
    [
        (lambda: blocking.Client(timeout=10), "Instead of timeout=, session_timeout_ms= takes milliseconds"),
        (lambda: blocking.Client("127.0.0.1", 2181), r"The parameters are \(hosts, \*, session_timeout_ms,"),
        (lambda: connect_tcp(host="127.0.0.1", port=2181), "Instead of port=, hosts= takes a string"),
        (lambda: open_ensemble(peers=3), r"The parameters are \(network, \*, peers,"),
    ],
)
def test_wrong_arguments_list_the_parameters(call, note):
    with pytest.raises(TypeError, match=note):
        call()


def test_decorated_functions_keep_their_signatures():
    assert "session_timeout_ms" in inspect.signature(blocking.Client).parameters
    assert "session_timeout_ms" in inspect.signature(connect_tcp).parameters
    assert "session_timeout_ms" in inspect.getfullargspec(blocking.Client).kwonlyargs


@pytest.mark.parametrize("hosts", [["127.0.0.1:2181"], ("127.0.0.1", 2181), 2181, None])
def test_hosts_must_be_a_string(hosts):
    with pytest.raises(ConfigError, match="hosts must be one string"):
        connect_tcp(hosts)


@pytest.mark.realtime
def test_blocking_call_lists_its_parameters_only_if_they_do_not_match():
    with ZooKeeper() as zookeeper, blocking.Client(zookeeper.hosts) as client:
        for options in ({}, {"parents": True}):
            with pytest.raises(TypeError, match="Instead of makepath=, parents=True"):
                client.create("/a/b", makepath=True, **options)
        with pytest.raises(TypeError, match="data must be bytes") as caught:
            client.create("/a", "text")
        assert not hasattr(caught.value, "__notes__")


@pytest.mark.parametrize(
    ("call", "message", "note"),
    [
        (lambda it: it.create("/x/y"), "NONODE: /x/y", "parents=True"),
        (lambda it: it.create2("/x/y"), "NONODE: /x/y", "parents=True"),
        (lambda it: it.create("/x/y", container=True), "NONODE: /x/y", "parents=True"),
        (lambda it: it.create("/a"), "NODEEXISTS: /a", r"ensure\(path\)"),
        (lambda it: it.set("/x", b""), "NONODE: /x", r"create\(path, data\)"),
        (lambda it: it.delete("/a"), "NOTEMPTY: /a", "recursive=True"),
        (lambda it: it.create("/\U0001f600"), "BADARGUMENTS: /\U0001f600", "emoji"),
        (lambda it: it.create("/x", ttl_ms=2**40), "BADARGUMENTS: /x", "ttl_ms must be between"),
    ],
)
async def test_refused_write_names_the_alternative(autojump_clock, call, message, note):
    async with open_ensemble(MemoryNetwork(), peers=1, settings=Settings(extended_types_enabled=True)) as ensemble:
        await ensemble.wait_serving()
        async with ensemble.client(1) as client:
            await client.create("/a/b", parents=True)
            with pytest.raises(RequestFailed, match=note) as caught:
                await call(client)
            assert str(caught.value) == message


@pytest.mark.parametrize("op", [Op.CREATE, Op.SET_DATA, Op.MULTI])
def test_system_error_of_a_write_names_its_usual_causes(op):
    assert "memory or disk space" in advice.add_refusal_advice(RequestFailed(Code.SYSTEMERROR), op).__notes__[0]


@pytest.mark.slow
@pytest.mark.realtime
async def test_refused_connection_suggests_starting_a_server():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(ConnectFailed, match="trioquorum serve"):
            await connect_tcp(f"127.0.0.1:{closed.getsockname()[1]}", connect_timeout_ms=300).start()


@pytest.mark.parametrize("logging_is", ["unconfigured", "configured", "turned off"])
@pytest.mark.parametrize(("callback", "is_mistake"), [(lambda: None, True), (lambda _: 1 / 0, False)])
def test_mistake_in_a_callback_is_printed_only_without_logging(monkeypatch, capsys, logging_is, callback, is_mistake):
    parent = logging.Logger("parent")  # noqa: LOG001 - pytest's handlers are on the root logger
    if logging_is == "configured":
        parent.addHandler(logging.NullHandler())
    monkeypatch.setattr(LOGGER, "parent", parent)
    monkeypatch.setattr(LOGGER, "disabled", logging_is == "turned off")
    call_logged(callback, "event")
    assert ("Traceback" in capsys.readouterr().err) == (is_mistake and logging_is == "unconfigured")
