"""Follows the operations pages of the manual in order, from empty machines to an ensemble with TLS and passwords.

The pages' commands and files are used as written, on the machines of ``machines.py``. Steps that a page describes in
prose, such as copying a file, are spelled out here.
"""

import posixpath
import re
import shutil
import sys
from contextlib import ExitStack, closing

import pytest

from tests.compatibility.interop.namespaces.network import missing
from tests.kit.launcher import wait_until
from tests.project.docs.machines import TIMEOUT_S, Machine, Network
from tests.project.docs.pages import all_blocks, read, steps

CONTENTS = read("ops/docs/index.md").partition("## Operate")[2].partition("\n## ")[0]
PAGES = [posixpath.normpath(f"ops/docs/{link}") for link in re.findall(r"\]\((\S+\.md)\)", CONTENTS)]
PEERS_TOML = "/etc/trioquorum/peers.toml"
TOOLS = ("unshare", "nsenter", "bash", "useradd", "openssl", "curl", "promtool")

NOT_RUN = {
    ("ops/docs/production.md", "pip install"): "compiles for minutes; the test links its own environment instead",
    ("ops/docs/upgrade.md", "pip install"): "the same",
    ("ops/docs/web-page.md", "proxy_pass"): "tests/browser/test_behind_proxy.py runs it",
    ("ops/docs/containers.md", "podman build"): "needs podman; ops/nightly containers builds and runs the image",
    ("ops/docs/containers.md", "podman-compose"): "the same",
    ("ops/docs/containers.md", "kubectl"): "the same",
    (
        "ops/docs/migrate.md",
        "takeover /etc/zookeeper/zoo.cfg\n",
    ): "needs ZooKeeper; the next block begins with this check",
    ("ops/docs/migrate.md", "stop zookeeper"): "tests/compatibility/interop/test_java_move.py runs it",
    ("ops/docs/migrate.md", "--back"): "the same",
    ("ops/docs/migrate.md", "trioquorum import"): "needs ZooKeeper's data; test_docs.py checks its options",
}
"""The blocks that this test does not run, each identified by its page and a part of its text."""

HEXADECIMAL = r"0x[0-9a-f]+"
VARYING = (
    (r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d{3}", "TIME"),
    (HEXADECIMAL, "HEX"),
    (r"(?<=from 10\.0\.0\.1:)\d{5}", "PORT"),
    (r"(leader|follower) +participant +\d+", "ROLE AND EPOCH"),
    (r"tcp://10\.0\.0\.\d:2888", "LEADER"),
    (r"\d+ sessions?, [\d,]+ bytes", "SIZE"),
    (r"trioquorum \d\S+", "VERSION"),
    (r"\s+", " "),
)


def normalize(output):
    for pattern, placeholder in VARYING:
        output = re.sub(pattern, placeholder, output)
    return output.strip()


class Reader:
    """An operator who follows the manual. It records which blocks it has used, and where the output differed."""

    def __init__(self, stack):
        self._stack = stack
        self._network = stack.enter_context(closing(Network()))
        self._zxids = {}
        self.machines = {}
        self.page = ""
        self.unused = {(page, text) for page in PAGES for _, text in all_blocks(page)}
        self.differences = []

    @property
    def servers(self):
        return [self.machines[number] for number in (1, 2, 3)]

    def boot(self, number):
        machine = self.machines[number] = self._stack.enter_context(closing(Machine(number)))
        self._network.connect(machine)
        return machine

    def block(self, part, page=None):
        """Return the one block of the page that contains ``part``."""
        page = page or self.page
        (text,) = (text for _, text in all_blocks(page) if part in text)
        self.unused.discard((page, text))
        return text

    def run(self, part, *machines, page=None):
        """Run a shell block on each machine, by default on the first, with its own ``ID``. Return the outputs."""
        script = self.block(part, page)
        return [
            machine.run(re.sub(r"^ID=1$", f"ID={machine.id}", script, flags=re.MULTILINE))
            for machine in machines or self.servers[:1]
        ]

    def replay(self, part, *machines):
        """Run a transcript and compare its output. A zxid in a command becomes the one that was really printed."""
        for machine in machines or self.servers[:1]:
            for line, shown in steps(self.block(part)):
                done = machine.attempt(re.sub(HEXADECIMAL, lambda zxid: self._zxids[zxid[0]], line))
                self._zxids |= zip(re.findall(HEXADECIMAL, shown), re.findall(HEXADECIMAL, done.stdout), strict=False)
                shows_error = shown.startswith("trioquorum:")
                if normalize(done.stdout) != normalize(shown) or bool(done.returncode) != shows_error:
                    self.differences.append(f"{self.page}: $ {line}\n{done.stdout}(exit code {done.returncode})")

    def run_program(self, name):
        return self.servers[0].run(f"{sys.executable} -W error -", self.block(f"# {name}.py"))

    def edit_configuration(self, edit):
        text = edit(self.servers[0].run(f"cat {PEERS_TOML}"))
        for machine in self.servers:
            machine.write(PEERS_TOML, text)

    def append_configuration(self, part):
        self.edit_configuration(lambda text: f"{text}\n{self.block(part)}")

    def install(self, machine):
        machine.run(f"ln -s {sys.prefix} /opt/trioquorum-0.1.0")
        self.run("useradd", machine, page="ops/docs/production.md")

    def add_servers(self, *numbers):
        machines = [self.boot(number) for number in numbers]
        for machine in machines:
            self.install(machine)
            self.servers[0].copy_to(machine, "/etc/trioquorum")
        self.run("peers.conf", *machines, page="ops/docs/production.md")

    def do_rolling_restart(self):
        for machine in sorted(self.servers, key=is_leader):
            machine.run(f"export TRIOQUORUM_ENSEMBLE={PEERS_TOML}")
            self.run("systemctl restart", machine, page="ops/docs/restart.md")

    def restart_all(self):
        for machine in self.servers:
            machine.run("systemctl restart trioquorum")
        self.wait_until_ready()

    def wait_until_ready(self):
        probes = "\n".join(f"curl --fail --silent http://{machine.address}:8081/ready" for machine in self.servers)
        wait_until("all servers are ready", lambda: self.servers[0].attempt(probes).returncode == 0, TIMEOUT_S)


def ask(machine, word):
    """Send a four-letter word to a machine's server, and return the response."""
    return machine.run(f"exec 3<>/dev/tcp/{machine.address}/2181; echo {word} >&3; cat <&3")


def is_leader(machine):
    return "Mode: leader" in ask(machine, "srvr")


def voters(machine):
    return re.findall(r"^server\.(\d)=.*:participant", ask(machine, "conf"), re.MULTILINE)


def read_znode(machine, path):
    return machine.run(f"trioquorum get {path} --ensemble {machine.address}:2181").strip()


def set_up_production(reader):
    first, *others = (reader.boot(number) for number in (1, 2, 3))
    for machine in reader.servers:
        reader.install(machine)
    first.write(PEERS_TOML, reader.block("[[peer]]"))
    reader.run("openssl rand")
    for machine in others:
        first.copy_to(machine, "/etc/trioquorum")
    reader.run("peers.conf", *reader.servers)
    reader.wait_until_ready()
    reader.replay("trioquorum status")
    reader.replay("/metrics")
    reader.run("trioquorum-backup.timer")
    first.run("test -s /var/lib/zookeeper-backups/*/backup.json")


def use_terminal(reader):
    reader.replay("trioquorum tree")
    reader.run("trioquorum export")


def monitor(reader):
    first = reader.servers[0]
    reader.run("status --strict")
    reader.run("/ready")
    first.run("cp ops/monitoring/alerts.yaml /etc/trioquorum/admin-token /etc/prometheus")
    first.write("/etc/prometheus/prometheus.yml", reader.block("scrape_configs"))
    first.run("promtool check config /etc/prometheus/prometheus.yml")
    reader.run("trioquorum top")
    reader.run("trioquorum explain")


def use_admin_port(reader):
    assert "znode_count" in reader.run("/commands/monitor")[0]


def back_up_and_restore(reader):
    first, *others = reader.servers
    reader.replay("trioquorum backup")
    first.run("trioquorum set /hello changed")
    for machine in others:
        first.copy_to(machine, "/var/backups/monday")
    reader.run("systemctl stop", *reader.servers)
    reader.replay("before-restore", *reader.servers)
    reader.replay("before-restore")  # A second restore keeps both old copies, side by side.
    assert len(first.run("ls -d /var/lib/zookeeper-before-restore*/version-2").split()) == 2
    reader.run("systemctl start", *reader.servers)
    reader.wait_until_ready()
    assert read_znode(first, "/hello") == "world"


def undo(reader):
    for part in ("trioquorum delete", "trioquorum history", "trioquorum get", "trioquorum undo"):
        reader.replay(part)
    assert read_znode(reader.servers[0], "/shop/limit") == "5"


def hand_over(reader):
    """The page's rolling restart is part of the upgrade, which follows."""
    reader.run("trioquorum handover")
    reader.wait_until_ready()
    assert is_leader(reader.machines[2])


def upgrade(reader):
    for machine in reader.servers:
        machine.run(f"ln -s {sys.prefix} /opt/trioquorum-0.2.0")
    reader.run("ln -sfn", *reader.servers)
    reader.do_rolling_restart()


def replace(reader):
    reader.machines[3].close()
    reader.add_servers(3)
    reader.run("until")
    assert read_znode(reader.machines[3], "/hello-copy") == "world"


def resize(reader):
    first = reader.servers[0]
    reader.append_configuration("id = 4")
    reader.add_servers(4, 5)
    reader.do_rolling_restart()
    assert voters(first) == ["1", "2", "3", "4", "5"]
    reader.edit_configuration(lambda text: text.removesuffix(reader.block("id = 4")))
    reader.do_rolling_restart()
    reader.run("systemctl disable", reader.machines[4], reader.machines[5])
    assert voters(first) == ["1", "2", "3"]


def turn_on_tls(reader):
    first, *others = reader.servers
    reader.run("openssl req")
    for machine in others:
        first.copy_to(machine, "ca.pem", f"server{machine.id}.pem")
    reader.run("install -o", *reader.servers)
    reader.append_configuration("[tls]")
    line = reader.block("secure_client").replace("10.0.0.1", r"10.0.0.\1")
    reader.edit_configuration(lambda text: re.sub(r"id = (\d)\n", rf"\g<0>{line}", text))
    reader.do_rolling_restart()
    reader.replay("--tls-authority")
    assert reader.run_program("tls_client") == "b'world'\n"
    reader.edit_configuration(lambda text: re.sub(r"^client = .*\n", "", text, flags=re.MULTILINE))
    reader.append_configuration("[peer_tls]")
    reader.restart_all()
    first.run("trioquorum status --strict --tls-authority ca.pem")


def require_password(reader):
    reader.append_configuration("[auth]")
    reader.restart_all()
    reader.replay("echo sasl")
    reader.replay("trioquorum acl /hello")
    reader.replay("trioquorum acl / ")
    use_restricted_znode(reader.servers[0])
    assert reader.run_program("login_client") == "b'world'\n"
    reader.servers[0].run("systemctl start trioquorum-backup.service")


def use_restricted_znode(machine):
    """Check that the page's read-only user cannot delete, and that history and undo work with the page's logins."""
    machine.run("echo sasl:reports:and-this > reports.login")
    reports, admin = (f"--tls-authority ca.pem --auth-file {user}.login" for user in ("reports", "admin"))
    token = "--admin-token-file /etc/trioquorum/admin-token"
    assert "not allowed" in machine.attempt(f"trioquorum delete /hello {reports}").stdout
    assert "--admin-token-file must name" in machine.attempt(f"trioquorum history /hello {admin}").stdout
    machine.run(f"trioquorum set /hello mistake {admin}")
    changes = machine.run(f"trioquorum history /hello --last 2 {token} {reports}")
    _, before = re.findall(rf"({HEXADECIMAL})  /hello", changes)
    machine.run(f"trioquorum undo /hello --at {before} --go {token} {admin}")
    assert machine.run(f"trioquorum get /hello {reports}").strip() == "world"


WALKTHROUGH = {
    "ops/docs/production.md": set_up_production,
    "ops/docs/terminal.md": use_terminal,
    "ops/docs/monitoring.md": monitor,
    "ops/docs/web-page.md": use_admin_port,
    "ops/docs/undo.md": undo,
    "ops/docs/backup.md": back_up_and_restore,
    "ops/docs/restart.md": hand_over,
    "ops/docs/upgrade.md": upgrade,
    "ops/docs/replace.md": replace,
    "ops/docs/resize.md": resize,
    "ops/docs/tls.md": turn_on_tls,
    "ops/docs/passwords.md": require_password,
}


@pytest.mark.long
@pytest.mark.namespaces
@pytest.mark.realtime
@pytest.mark.timeout(600)
def test_operations_pages_work_in_order():
    if reason := missing() or next((f"{tool} is not installed" for tool in TOOLS if not shutil.which(tool)), None):
        pytest.skip(reason)
    with ExitStack() as stack:
        reader = Reader(stack)
        for page, follow in WALKTHROUGH.items():
            reader.page = page
            follow(reader)
    assert not reader.differences, "\n\n".join(reader.differences)
    for page, part in NOT_RUN:
        reader.block(part, page)
    assert not reader.unused, "run these blocks, or list them in NOT_RUN"
