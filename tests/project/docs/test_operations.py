"""Follows the operations pages of the manual in order, from empty machines to an ensemble with TLS and passwords.

The pages' commands and files are used as written, on the machines of ``machines.py``. Steps that a page describes in
prose, such as copying a file, are spelled out here. CI follows the pages on maintenance after the ensemble is secured,
and some nightly cases before that. In both cases, ``secured.py`` then uses everything on the result.
"""

import json
import posixpath
import re
import shutil
import sys
from contextlib import ExitStack, closing

import pytest

from tests.browser.conftest import CHROMIUM
from tests.compatibility.interop.namespaces.network import missing
from tests.kit.launcher import wait_until
from tests.kit.samples import sample
from tests.project.docs import secured
from tests.project.docs.machines import TIMEOUT_S, Machine, Network
from tests.project.docs.pages import all_blocks, read, steps
from tests.project.docs.secured import PEERS_TOML, SUPERUSER

CONTENTS = read("ops/docs/index.md").partition("## Operate")[2].partition("\n## ")[0]
PAGES = [posixpath.normpath(f"ops/docs/{link}") for link in re.findall(r"\]\((\S+\.md)\)", CONTENTS)]
TOOLS = (
    "unshare",
    "nsenter",
    "bash",
    "useradd",
    "openssl",
    "curl",
    "promtool",
    "prometheus",
    "setpriv",
    "ss",
    CHROMIUM or "chromium",
)

NOT_RUN = {
    ("ops/docs/production.md", "pip install"): "compiles for minutes; the test links its own environment instead",
    ("ops/docs/restart.md", "pip install"): "the same",
    ("ops/docs/admin-port.md", "proxy_pass"): "tests/browser/test_behind_proxy.py runs it",
    ("ops/docs/admin-port.md", "--cacert ca.pem"): "templates with placeholders; tests/admin covers their routes",
    ("ops/docs/passwords.md", "kerberos_keytab"): "test_kerberos.py runs it",
    ("ops/docs/passwords.md", "create /billing"): "the same",
    ("ops/docs/credentials.md", "-revoke"): "tests/compatibility/interop/credentials runs it",
    ("ops/docs/credentials.md", "-gencrl"): "the same",
    ("ops/docs/tls.md", "certificate_file"): "the same",
    ("ops/docs/containers.md", "podman build"): "needs podman; ops/nightly containers builds and runs the image",
    ("ops/docs/containers.md", "podman-compose"): "the same",
    ("ops/docs/containers.md", "helm "): "needs Kubernetes; ops/nightly containers runs it",
    ("ops/docs/containers.md", "kubectl "): "the same",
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
        self.is_secured = False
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
        machine.run(f"ln -s {sys.prefix} /opt/trioquorum-0.8.0")
        self.run("useradd", machine, page="ops/docs/production.md")

    def add_servers(self, *numbers):
        machines = [self.boot(number) for number in numbers]
        for machine in machines:
            self.install(machine)
            self.servers[0].copy_to(machine, "/etc/trioquorum")
        if self.is_secured:
            self.install_certificates(*machines)
        self.run("peers.conf", *machines, page="ops/docs/production.md")

    def install_certificates(self, *machines):
        first, ids = self.servers[0], " ".join(str(machine.id) for machine in machines)
        first.run(self.block("for ID in", "ops/docs/tls.md").replace("1 2 3", ids))
        for machine in machines:
            if machine is not first:
                first.copy_to(machine, "ca.pem", f"server{machine.id}.pem")
        self.run("install -o", *machines, page="ops/docs/tls.md")

    def do_rolling_restart(self):
        leader = self.leader()
        for machine in sorted(self.servers, key=lambda machine: machine.id == leader):
            machine.run(f"export TRIOQUORUM_ENSEMBLE={PEERS_TOML}")
            self.run("systemctl restart", machine, page="ops/docs/restart.md")

    def restart_all(self):
        for machine in self.servers:
            machine.run("systemctl restart trioquorum")
        self.wait_until_ready()

    def wait_until_ready(self):
        curl = "curl --fail --silent " + ("--cacert ca.pem https" if self.is_secured else "http")
        probes = "\n".join(f"{curl}://{machine.address}:8081/ready" for machine in self.servers)
        wait_until("all servers are ready", lambda: self.servers[0].attempt(probes).returncode == 0, TIMEOUT_S)

    def status(self):
        return json.loads(self.servers[0].run("trioquorum status --json"))["peers"]

    def leader(self):
        return next((peer["id"] for peer in self.status() if peer["role"] == "leader"), None)

    def voters(self):
        return sorted(peer["id"] for peer in self.status() if peer["member"] == "participant")

    def read_znode(self, machine, path):
        server = f"{machine.address}:2281 {SUPERUSER}" if self.is_secured else f"{machine.address}:2181"
        return self.servers[0].run(f"trioquorum get {path} --ensemble {server}").strip()

    def check_secured(self, *machines):
        """Check that every open port of these servers uses TLS with the right certificate, and that clients log in."""
        first = self.servers[0]
        for machine in machines:
            ports = re.findall(r":(\d+) ", machine.run("ss --listening --tcp --numeric --no-header"))
            assert {"2281", "8081"} <= set(ports), machine.address
            for port in ports:
                verify = f"-CAfile ca.pem -verify_return_error -verify_ip {machine.address}"
                first.run(f"openssl s_client -connect {machine.address}:{port} {verify} -cert server1.pem")
        anonymous = first.attempt(f"trioquorum get / --ensemble {machines[-1].address}:2281 --tls-authority ca.pem")
        assert "require authentication" in anonymous.stdout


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
    reader.replay("$ trioquorum status")
    (drill,) = reader.run("trioquorum handover")
    assert "warning" not in drill
    assert reader.leader() == 1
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
    first.run(f"trioquorum set /hello changed {SUPERUSER if reader.is_secured else ''}")
    for machine in others:
        first.copy_to(machine, "/var/backups/monday")
    reader.run("systemctl stop", *reader.servers)
    reader.replay("before-restore", *reader.servers)
    reader.replay("before-restore")  # A second restore keeps both old copies, side by side.
    assert len(first.run("ls -d /var/lib/zookeeper-before-restore*/version-2").split()) == 2
    reader.run("systemctl start", *reader.servers)
    reader.wait_until_ready()
    assert reader.read_znode(first, "/hello") == "world"


def undo(reader):
    for part in ("trioquorum delete", "trioquorum history", "trioquorum get", "trioquorum undo"):
        reader.replay(part)
    assert reader.read_znode(reader.servers[0], "/shop/limit") == "5"


def hand_over(reader):
    """The page's rolling restart is part of its upgrade, which follows."""
    reader.servers[0].run(reader.block("trioquorum handover").strip() + " --tls-authority ca.pem" * reader.is_secured)
    reader.wait_until_ready()
    assert reader.leader() == 2


def upgrade(reader):
    """The page upgrades to the version that is already installed, so the link first gets another target."""
    for machine in reader.servers:
        machine.run(f"ln -sfn {sys.prefix} /opt/trioquorum")
    reader.run("ln -sfn", *reader.servers)
    reader.do_rolling_restart()


def replace(reader):
    reader.machines[3].close()
    reader.add_servers(3)
    reader.run("until")
    assert reader.read_znode(reader.machines[3], "/hello-copy") == "world"


def resize(reader):
    tables = reader.block("id = 4")
    if reader.is_secured:
        tables = re.sub(r'client = "tcp(.*):2181', r'secure_client = "tls\1:2281', tables).replace("http:", "https:")
    reader.edit_configuration(lambda text: f"{text}\n{tables}")
    reader.add_servers(4, 5)
    reader.do_rolling_restart()
    assert reader.voters() == [1, 2, 3, 4, 5]
    if reader.is_secured:
        reader.check_secured(reader.machines[4], reader.machines[5])
    reader.edit_configuration(lambda text: text.removesuffix(tables))
    reader.do_rolling_restart()
    removed = reader.machines[4]
    if reader.is_secured:
        reader.servers[0].copy_to(removed, "ca.pem")
    removed.run(reader.block("trioquorum handover").strip() + " --tls-authority ca.pem" * reader.is_secured)
    reader.wait_until_ready()
    assert reader.leader() == 1
    reader.run("systemctl disable", reader.machines[4], reader.machines[5])
    assert reader.voters() == [1, 2, 3]
    for number in (4, 5):
        reader.machines[number].close()


def turn_on_tls(reader):
    first = reader.servers[0]
    reader.run("trioquorum CA")
    reader.install_certificates(*reader.servers)
    reader.append_configuration("[tls]")
    line = reader.block("secure_client").replace("10.0.0.1", r"10.0.0.\1")
    reader.edit_configuration(lambda text: re.sub(r"id = (\d)\n", rf"\g<0>{line}", text))
    reader.do_rolling_restart()
    reader.replay("trioquorum get")
    assert reader.run_program("tls_client") == "b'world'\n"
    reader.edit_configuration(lambda text: re.sub(r"^client = .*\n", "", text, flags=re.MULTILINE))
    reader.append_configuration("[peer_tls]")
    line = reader.block('admin = "https').replace("10.0.0.1", r"10.0.0.\1")
    reader.edit_configuration(lambda text: re.sub(r'admin = "http://10.0.0.(\d).*\n', line, text))
    reader.is_secured = True
    reader.restart_all()
    first.run("trioquorum status --strict --tls-authority ca.pem")
    reader.run("--cacert")


def require_password(reader):
    reader.append_configuration("[auth.sasl_users]")
    reader.restart_all()
    reader.replay("echo sasl")
    reader.replay("trioquorum acl /hello")
    reader.run_program("private_queue")
    as_admin = "--tls-authority ca.pem --auth-file admin.login"
    assert reader.servers[0].run(f"trioquorum acl /invoices/entries {as_admin}").split() == ["sasl:billing:rwcda"]
    reader.servers[0].run(f"trioquorum delete /invoices --recursive {as_admin}")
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


SETTING_UP = [
    ("ops/docs/production.md", set_up_production),
    ("ops/docs/terminal.md", use_terminal),
    ("ops/docs/monitoring.md", monitor),
    ("ops/docs/admin-port.md", use_admin_port),
    ("ops/docs/undo.md", undo),
]
SECURING = [("ops/docs/tls.md", turn_on_tls), ("ops/docs/passwords.md", require_password)]
MAINTAINING = [
    ("ops/docs/backup.md", back_up_and_restore),
    ("ops/docs/restart.md", hand_over),
    ("ops/docs/restart.md", upgrade),
    ("ops/docs/resize.md", replace),
    ("ops/docs/resize.md", resize),
]


@pytest.mark.namespaces
@pytest.mark.realtime
@pytest.mark.timeout(900)
@pytest.mark.parametrize("rotation", sample(secured.ROTATIONS, long=[0]))
def test_operations_pages_work_in_order(rotation, tmp_path):
    is_secured_last = rotation % 2 == 1
    if reason := missing() or next((f"{tool} is not installed" for tool in TOOLS if not shutil.which(tool)), None):
        pytest.skip(reason)
    with ExitStack() as stack:
        reader = Reader(stack)
        for page, follow in SETTING_UP + (MAINTAINING + SECURING if is_secured_last else SECURING + MAINTAINING):
            reader.page = page
            follow(reader)
        first = reader.servers[0]
        if is_secured_last:
            reader.restart_all()  # The servers still report the client that the last page sent without a password.
        zxids = secured.prepare(first)
        secured.use_prometheus(first, reader.machines[3], reader.block("tls_config", "ops/docs/tls.md"))
        reader.wait_until_ready()
        reader.check_secured(*reader.servers)
        secured.use_web_page(first, tmp_path)
        reader.differences += secured.use_commands(reader.servers, zxids, rotation)
    assert not reader.differences, "\n\n".join(reader.differences)
    for page, part in NOT_RUN:
        exempt = {(page, text) for _, text in all_blocks(page) if part in text}
        assert exempt, f"{page} has no block with {part!r}"
        reader.unused -= exempt
    assert not reader.unused, "run these blocks, or list them in NOT_RUN"
