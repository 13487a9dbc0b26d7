"""Processes import only the code that they use, and a server imports nothing once it is running.

A late import blocks the event loop, fails without free file descriptors, and mixes versions after a package upgrade.
"""

import re
import subprocess
import sys

import pytest

from tests.kit.launcher import four_letter, free_ports
from tests.kit.processes import Ensemble
from trioquorum.config import FOUR_LETTER_WORDS

pytestmark = pytest.mark.realtime

NEVER = (
    r"pydantic|rich|pygments|kazoo|greenlet|structlog|asyncio|dns|importlib\.metadata|trioquorum\.(simulator|testing)"
)
TLS = r"cryptography|trioquorum\.(server|peer)\.(tls\w*|key_stores|certificate_checks)"
XML = r"javaproperties|xml"
ADMIN = r"h11|trioquorum\.(admin\.(?!settings)\w+|monitor|backup)"
WEBSOCKET = r"trio_websocket|wsproto|trioquorum_transports\.websocket"
NOT_IN_A_PLAIN_PEER = rf"{NEVER}|{XML}|{TLS}|{ADMIN}|{WEBSOCKET}|trioquorum\.config\.zookeeper"

REPORT_AT_EXIT = "import atexit, sys; atexit.register(lambda: print('modules:', *sys.modules))\n"
MAIN = "from trioquorum.cli import main; main()"
REPORT_IMPORTS = """
import os, sys
class Finder:
    def find_spec(name, *_):
        if name not in sys.builtin_module_names:
            os.write(1, f"importing {name}\\n".encode())
sys.meta_path.insert(0, Finder)
"""


def loaded(output: str, pattern: str) -> list[str]:
    """Return the modules that a process reported at its exit, and that are or belong to a match of ``pattern``."""
    (line,) = re.findall(r"^modules: (.*)", output, re.MULTILINE)
    return [name for name in line.split() if re.match(rf"({pattern})(\.|$)", name)]


def run(program: str, *words: str) -> str:
    command = [sys.executable, "-c", REPORT_AT_EXIT + program, *words]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=60).stdout


class ReportingEnsemble(Ensemble):
    def program(self, i: int) -> list[str]:
        return ["-c", REPORT_AT_EXIT + REPORT_IMPORTS + MAIN]


@pytest.mark.slow
def test_served_peers_and_ls_import_only_what_they_use(tmp_path):
    with ReportingEnsemble(tmp_path).start() as ensemble:
        ensemble.wait_serving()  # Two peers can elect a leader while the third is still importing.
        leader = ensemble.leader()
        started = {i: ensemble.log(i).stat().st_size for i in ensemble.ids}
        listed = run(MAIN, "ls", "/", "--hosts", ensemble.hosts)
        assert "zk_version" in "".join(four_letter(ensemble.ports[leader], word, 5) for word in FOUR_LETTER_WORDS)
        ensemble.stop(leader)
        ensemble.leader()
        for i in list(ensemble.processes):
            ensemble.stop(i)
    assert listed.startswith("zookeeper\n")
    unused = r"trioquorum\.(peer|server|pipeline|storage|admin|config|monitor|client\.recipes|cli\.(past|prompt))"
    assert loaded(listed, f"{NEVER}|{unused}") == []
    for i, offset in started.items():
        assert re.findall(rb"importing (.*)", ensemble.log(i).read_bytes()[offset:]) == []
        assert loaded(ensemble.log(i).read_text(), rf"{NOT_IN_A_PLAIN_PEER}|anyio|trioquorum\.client") == []


def test_help_imports_no_properties_parser():
    assert loaded(run(MAIN, "--help"), XML) == []


@pytest.mark.parametrize("peer", ["Server(sys.argv[1])", "cluster(sys.argv[2], sys.argv[2:], sys.argv[1])"])
@pytest.mark.slow
def test_embedded_peer_imports_only_what_it_uses(peer, tmp_path):
    output = run(f"import trioquorum\nwith trioquorum.{peer}: pass", str(tmp_path), f"127.0.0.1:{free_ports(1)[0]}")
    assert loaded(output, r"trioquorum\.peer\.run")
    assert loaded(output, r"encodings\.utf_16"), "a request with a surrogate pair would import the codec"
    assert loaded(output, rf"{NOT_IN_A_PLAIN_PEER}|typer|trioquorum\.cli") == []
