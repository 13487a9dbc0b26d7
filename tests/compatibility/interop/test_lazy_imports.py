"""The short commands give the same output and exit code with and without lazy imports, also with TLS and Kerberos."""

import subprocess
import sys
from types import SimpleNamespace

import pytest

from tests.compatibility.interop.kdc import CLIENT, SERVER, needs_kdc
from tests.kit.certificates import Authority
from tests.kit.launcher import HOST, WITHIN_S, Zookeeper, free_ports
from tests.kit.samples import sample
from trioquorum.cli.entry import _SHORT_COMMANDS
from trioquorum.client import Acl, Perm
from trioquorum.client.blocking import Client

pytestmark = [pytest.mark.realtime, pytest.mark.interop, pytest.mark.long, needs_kdc]

LAZY = "from trioquorum.cli import main; main()"
EAGER = f"import sys; sys.set_lazy_imports = lambda mode: None; {LAZY}"

CONNECTIONS = {
    "plain": "-E {plain}",
    "secure": "-E {secure} --tls-authority ca.pem --tls-certificate client.pem --auth-file kerberos",
}
SUCCESSES = ["ls /a", "get /a", "stat /a --json", "tree /a --data", "set /b new", "delete -r /b"]
FAILURES = {
    "ls a": 1,
    "get /none": 5,
    "stat /none": 5,
    "tree /none": 5,
    "set /b 1 --version 9": 7,
    "delete /locked/a": 6,
}
CASES = {
    f"{command} {options}": code
    for options in CONNECTIONS.values()
    for command, code in (dict.fromkeys(SUCCESSES, 0) | FAILURES).items()
} | {
    "get /kerberos -E {plain} --auth-file kerberos": 0,
    "get /kerberos -E {plain}": 6,
    "get /a -E {plain} --auth-file unknown-service": None,
    "get /a -E {plain} --auth-file password": None,
    "get /a -E {secure} --tls-authority other.pem --wait 2": None,
    "get /a -E {secure} --tls-authority kerberos": 2,
    "get /a -E {secure} --tls-authority ca.pem --tls-certificate ca.pem": 2,
    "get /a -E {closed} --wait 1": 4,
    "get /a -E zoo.cfg": 0,
    "get /a -E {plain} --at 0x4 --data-dir {data}": 0,
    "get /a -E {plain} --at 0x4": None,
    "get /a -E {secure} --tls-authority ca.pem --tls-certificate client.pem": 0,
    "get /a -E dns-srv://": None,
    "set /b -E {plain} --file password": 0,
    "delete -r /b -E {plain} --dry-run": 0,
    "tree /a -E {plain} --json": 0,
    "ls --help": 0,
    "ls --unknown": 2,
}
"""Each command line with its exit code. None stands for any failure."""


@pytest.fixture(scope="module")
def place(kdc, tmp_path_factory):
    directory = tmp_path_factory.mktemp("lazy")
    plain, secure, closed = free_ports(3)
    authority = Authority(directory)
    Authority(directory, "other")
    authority.issue("client.pem")
    (directory / "jaas.conf").write_text(f"Server {{ {kdc.format_login_module('server', SERVER)} }};")
    (directory / "kerberos").write_text("kerberos:zookeeper")
    (directory / "unknown-service").write_text("kerberos:unknown")
    (directory / "password").write_text("sasl:ann:wrong")
    (directory / "zoo.cfg").write_text(f"dataDir=/nowhere\nclientPort={plain}\nclientPortAddress={HOST}")
    lines = [
        "4lw.commands.whitelist=*",
        "authProvider.1=org.apache.zookeeper.server.auth.SASLAuthenticationProvider",
        f"secureClientPort={secure}",
        f"secureClientPortAddress={HOST}",
        f"ssl.keyStore.location={authority.issue('server.pem')}",
        f"ssl.trustStore.location={authority.file}",
    ]
    (directory / "server").mkdir()
    properties = {"java.security.auth.login.config": str(directory / "jaas.conf")}
    server = Zookeeper("ours", directory / "server", plain, lines, properties=properties)
    kdc.kinit()
    server.start()
    try:
        server.wait_serving()
        with Client(f"{HOST}:{plain}") as client:
            client.create("/a", "välue".encode())
            client.create("/a/child", b"\xff")
            client.create("/kerberos", b"secret", acl=[Acl(Perm.READ, "sasl", CLIENT)])
            client.create("/locked/a", parents=True)
            client.set_acl("/locked", [Acl(Perm.READ, "world", "anyone")])
            names = {"plain": f"{HOST}:{plain}", "secure": f"{HOST}:{secure}", "closed": f"{HOST}:{closed}"}
            names["data"] = next(directory.rglob("version-2")).parent
            yield SimpleNamespace(directory=directory, client=client, names=names)
    finally:
        server.stop()


def run(place, program, line):
    """Return the exit code, the output and the errors of a command, and the data that it has left in ``/b``."""
    place.client.delete("/b", recursive=True)
    place.client.ensure("/b/child")
    command = [sys.executable, "-c", program, *line.format(**place.names).split()]
    done = subprocess.run(command, capture_output=True, cwd=place.directory, timeout=WITHIN_S, check=False)
    return done.returncode, done.stdout, done.stderr, place.client.exists("/b") and place.client.get("/b")[0]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("line", sample(list(CASES), long=[f"get /a {CONNECTIONS['secure']}", "ls --unknown"]))
def test_lazy_imports_change_no_result(place, line):
    lazy = run(place, LAZY, line)
    assert lazy == run(place, EAGER, line)
    assert lazy[0] != 0 if CASES[line] is None else lazy[0] == CASES[line], lazy
    assert b"Traceback" not in lazy[2]


def test_ls_imports_fewer_modules(place):
    report = "import atexit, sys; atexit.register(lambda: print(len(sys.modules))); "
    lazy, eager = (int(run(place, report + each, "ls /a -E {plain}")[1].split()[-1]) for each in (LAZY, EAGER))
    assert lazy < 0.8 * eager


def test_every_short_command_is_compared():
    assert {line.split()[0] for line in SUCCESSES} == set(_SHORT_COMMANDS)
