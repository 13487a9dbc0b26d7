"""With ``--admin`` and a named ensemble, no command acts on a different ensemble or znode than the others."""

from functools import partial

import pytest
import trio
from typer.main import get_command
from typer.testing import CliRunner

from tests.bulk.scene import open_scene
from trioquorum import Server
from trioquorum.cli import app
from trioquorum.system.trio_thread import TrioThread

pytestmark = pytest.mark.realtime

PARAMETERS = {name: {each.name for each in command.params} for name, command in get_command(app).commands.items()}
WITH_PATH = sorted(name for name, names in PARAMETERS.items() if {"admin", "path"} <= names)
PAST = [["history"], *([name, "--at", "now"] for name in WITH_PATH if "at" in PARAMETERS[name])]
PRESENT = [name for name in WITH_PATH if name not in ("history", "undo")]


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    with open_scene(tmp_path_factory.mktemp("own")) as scene:
        assert scene.run("create", "-p", "/jail/inner/child", "value").exit_code == 0
        yield scene


@pytest.fixture(scope="module")
def foreign(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("foreign"), "127.0.0.1:0") as server:
        yield server.hosts


def run(scene, environment, *words, last=()):
    admin = ["--admin", f"http://127.0.0.1:{scene.admin_port}"]
    return CliRunner().invoke(app, [*words, *admin, *last], env={"TRIOQUORUM_ENSEMBLE": environment})


@pytest.mark.sampled(3)
@pytest.mark.slow
@pytest.mark.parametrize("words", PAST, ids=" ".join)
def test_past_uses_the_chroot_of_the_environment_only_in_its_own_ensemble(scene, foreign, words):
    own = run(scene, f"{scene.hosts}/jail", *words, "/inner")
    assert (own.exit_code, "did not exist" in own.output, "/jail" in own.output) == (0, False, False), own.output
    other = run(scene, f"{foreign}/jail", *words, "/inner")
    assert (other.exit_code, "another ensemble" in other.stderr) == (2, True), other.output


@pytest.mark.parametrize("name", PRESENT)
def test_present_never_escapes_the_chroot_of_the_environment(scene, name, tmp_path):
    (tmp_path / "flag").touch()
    first = [str(tmp_path)] if name == "deploy" else []
    last = {"lock": ["--", "true"], "copy": ["/new"], "move": ["/new"]}.get(name, [])
    result = run(scene, f"{scene.hosts}/jail", name, *first, "/inner", last=last)
    assert (result.exit_code, "ambiguous" in result.stderr) == (2, True), result.output


@pytest.mark.slow
def test_admin_option_overrides_an_environment_without_a_chroot(scene, foreign):
    assert run(scene, foreign, "get", "/jail/inner/child").stdout == "value"
    assert run(scene, foreign, "get", "/jail/inner/child", "--at", "now").stdout == "value"
    assert run(scene, foreign, "prompt").exit_code == 0


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", ["explain", "tasks", "top"])
def test_report_names_an_admin_port_of_another_ensemble(scene, foreign, name):
    assert run(scene, None, name, "-E", scene.hosts).exit_code == 0
    result = run(scene, None, name, "-E", foreign)
    assert (result.exit_code, "cannot verify" in result.output) == (3, True)


def test_forwarded_admin_port_never_leads_to_another_servers_client_port(scene, tmp_path):
    async def copy(source, target):
        async for data in source:
            await target.send_all(data)
        await target.send_eof()

    async def forward(inbound):
        async with await trio.open_tcp_stream("127.0.0.1", scene.admin_port) as outbound, trio.open_nursery() as tasks:
            tasks.start_soon(copy, inbound, outbound)
            tasks.start_soon(copy, outbound, inbound)

    tunnel = TrioThread("tunnel")
    tunnel.start(partial(trio.serve_tcp, forward, scene.admin_port, host="127.0.0.2"))
    try:
        with Server(tmp_path, scene.hosts.replace("127.0.0.1", "127.0.0.2")) as local:
            result = CliRunner().invoke(app, ["create", "/stray", "--admin", f"http://127.0.0.2:{scene.admin_port}"])
            assert (result.exit_code, "the same server" in result.stderr) == (4, True), result.output
            assert CliRunner().invoke(app, ["stat", "/stray", "-E", local.hosts]).exit_code == 5
    finally:
        tunnel.stop()
