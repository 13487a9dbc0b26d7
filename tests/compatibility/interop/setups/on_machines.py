"""The manual's set-ups without containers. Each follows its pages on empty machines; another one runs the clients."""

import re
import shlex
import sys
from contextlib import closing

from tests.compatibility.interop.containers.images import read_manual_file
from tests.compatibility.interop.setups.holders import HolderGroup, Route
from tests.compatibility.interop.setups.programs import JVM
from tests.kit.launcher import SERVER, java_command, wait_until
from tests.project.docs.pages import read
from tests.project.docs.reader import Reader
from tests.project.docs.realm import KRB5_CONF, start_realm

CLIENT_MACHINE = 9
BILLING = ("billing", "change-this-too")
"""A user of passwords.md."""
HOSTS_FILE = "127.0.0.1 localhost\n" + "".join(f"10.0.0.{number} server{number}.example.org\n" for number in (1, 2, 3))


def list_hosts(port, host="10.0.0.{}"):
    return ",".join(f"{host.format(number)}:{port}" for number in (1, 2, 3))


UNENCRYPTED = Route("unencrypted", list_hosts(2181))


class Site:
    """The machines and the clients of one set-up. All machines can use the files in ``directory``."""

    def __init__(self, name, commands, directory, stack):
        self.directory = directory
        self.reader = Reader(stack)
        self.client_machine = self.reader.boot(CLIENT_MACHINE)
        self.client_machine.write("/etc/hosts", HOSTS_FILE)  # Java then expects these names in the certificates.
        self.holders = stack.enter_context(closing(HolderGroup(name, commands, directory)))

    def connect(self, route, variables=None):
        self.holders.start(route, self.client_machine.enter, variables)

    def verify_restarts(self):
        self.holders.verify_restarts(self.reader.do_rolling_restart)

    def fetch(self, name):
        """Copy a file from the first server's working directory to ``directory``, and return its new path."""
        self.reader.servers[0].run(f"cp {name} {self.directory}")
        return self.directory / name

    def issue_client_certificate(self):
        """Create a second CA with the commands of tls.md. Return its file, and a client's key and certificate."""
        script = "".join(self.reader.block(part, "ops/docs/tls.md") for part in ("trioquorum CA", "for ID in"))
        script = script.replace("trioquorum CA", "client CA").replace("server$ID", "client")
        directory = self.directory / "client-ca"
        directory.mkdir()
        self.client_machine.run(f"cd {directory}\n{script.replace('1 2 3', str(CLIENT_MACHINE))}")
        return directory / "ca.pem", directory / "client.pem"

    def ask_for_certificates(self, client_auth):
        """Set ``client_auth`` with a CA for clients, as tls.md describes. Return a client's key and certificate."""
        authority, certificate = self.issue_client_certificate()
        for machine in self.reader.servers:
            machine.write("/etc/trioquorum/clients-ca.pem", authority.read_text())
        lines = f'client_auth = "{client_auth}"\ntrust_file = "/etc/trioquorum/clients-ca.pem"'
        self.reader.edit_configuration(lambda text: text.replace('client_auth = "none"', lines))
        return certificate

    def save_journals(self):
        for number, machine in self.reader.machines.items():
            (self.directory / f"machine{number}.log").write_text(machine.run("cat /run/journal"))


def tcp(site):
    """The three servers of production.md."""
    site.reader.prepare_servers()
    site.reader.start_servers()
    site.connect(UNENCRYPTED)
    site.verify_restarts()


def websocket(site):
    """The servers of production.md, with the WebSocket links and the token of three-servers.md."""
    reader = site.reader
    reader.prepare_servers()
    first = reader.servers[0]
    convert = reader.block("> ws.toml", "ops/docs/three-servers.md")
    first.run(f"cd /etc/trioquorum\n{convert}mv ws.toml peers.toml")
    script = reader.block("peers.conf", "ops/docs/production.md")
    script = script.replace(" serve ", " serve --link-token-file /etc/trioquorum/token ")
    for machine in reader.servers:
        first.copy_to(machine, "/etc/trioquorum")
    for machine in reader.servers:
        machine.run(script.replace("ID=1", f"ID={machine.id}"))
    reader.wait_until_ready()
    assert "ws://" in first.run("grep link_up /run/journal")
    site.connect(UNENCRYPTED)
    site.verify_restarts()


def tls(site):
    """The first step of tls.md. Some clients run before it and keep the unencrypted port, and others use TLS."""
    reader = site.reader
    reader.prepare_servers()
    reader.start_servers()
    site.connect(Route("connected-before", list_hosts(2181)))
    reader.add_tls_ports()
    reader.do_rolling_restart()
    site.connect(UNENCRYPTED)
    _, certificate = site.issue_client_certificate()  # The C client needs one, although the servers do not ask for it.
    site.connect(Route("tls", list_hosts(2281), site.fetch("ca.pem")), {"C": {"CERTIFICATE": str(certificate)}})
    site.verify_restarts()


def tls_only(site):
    """The end of tls.md: TLS on all ports, and client certificates."""
    reader = site.reader
    reader.prepare_servers()
    reader.add_tls_ports()
    reader.require_tls()
    certificate = site.ask_for_certificates("need")
    reader.status_options = f"--tls-certificate {certificate}"
    reader.start_servers()
    site.connect(Route("tls", list_hosts(2281), site.fetch("ca.pem"), certificate))
    site.verify_restarts()


def passwords(site):
    """The users of passwords.md. The unencrypted port stays open, because the C client can log in only there."""
    reader = site.reader
    reader.prepare_servers()
    reader.add_tls_ports()
    reader.page = "ops/docs/passwords.md"
    reader.append_configuration("[auth.sasl_users]")
    reader.start_servers()
    site.connect(Route("unencrypted", list_hosts(2181), password=BILLING))
    site.connect(Route("tls", list_hosts(2281), site.fetch("ca.pem"), password=BILLING))
    site.verify_restarts()


def kerberos(site):
    """The Kerberos settings of passwords.md, with host names, and with both client ports."""
    reader, host = site.reader, "server{}.example.org"
    reader.prepare_servers()
    first = reader.servers[0]
    principals = {f"server{number}": f"zookeeper/{host.format(number)}" for number in reader.server_ids}
    start_realm(first, principals | {"billing": "billing"})
    for machine in reader.machines.values():
        machine.write("/etc/krb5.conf", KRB5_CONF)
        machine.write("/etc/hosts", HOSTS_FILE)
    for machine in reader.servers:
        machine.run(f"cp {site.fetch(f'server{machine.id}.keytab')} /etc/trioquorum/server.keytab")
    reader.certified_name = f"DNS:{host.format('$ID')}"
    reader.add_tls_ports()
    site.ask_for_certificates("want")
    reader.edit_configuration(
        lambda text: re.sub(r'(client = "\w+://)10\.0\.0\.(\d)', r"\1" + host.format(r"\2"), text)
    )
    reader.page = "ops/docs/passwords.md"
    reader.append_configuration("kerberos_keytab")
    reader.start_servers()
    with_reverse_dns = site.directory / "krb5.conf"
    with_reverse_dns.write_text(re.sub(r"(dns_canonicalize_hostname|rdns) = false", r"\1 = true", KRB5_CONF))
    keytab = site.fetch("billing.keytab")
    site.connect(
        Route("unencrypted", list_hosts(2181, host), keytab=keytab), {"C": {"KRB5_CONFIG": str(with_reverse_dns)}}
    )
    site.connect(Route("tls", list_hosts(2281, host), site.fetch("ca.pem"), keytab=keytab))
    site.verify_restarts()


def cluster(site):
    """Three instances of the ``service.py`` of cluster.md. Clients log in at the members' addresses."""
    members, secret = list_hosts(2888), "example"
    machines = [site.reader.boot(number) for number in site.reader.server_ids]

    def start(machine):
        variables = f"MEMBERS={members} ME={machine.address}:2888 SECRET={secret}"
        _start_unit(machine, "app", f"env {variables} {sys.executable} service.py")

    def wait_until_healthy():
        status = f"{sys.prefix}/bin/trioquorum status --strict --ensemble {members}"
        site.client_machine.run(f"until {status}; do sleep 1; done")

    def do_rolling_restart():
        for machine in machines:
            machine.run("systemctl stop app")
            start(machine)
            wait_until_healthy()

    for machine in machines:
        machine.write("service.py", read_manual_file("cluster.md", "service.py"))
        start(machine)
    wait_until_healthy()
    site.connect(Route("members", members, password=("cluster", secret)))
    site.holders.verify_restarts(do_rolling_restart)


def added_member(site):
    """A fourth server joins with ``members --add``, as in resize.md, while the clients hold their locks."""
    reader = site.reader
    reader.prepare_servers()
    users = re.sub(r"required_schemes.*\n", "", reader.block("[auth.sasl_users]", "ops/docs/passwords.md"))
    reader.edit_configuration(
        lambda text: text.replace("[ensemble]\n", "[ensemble]\nreconfig_enabled = true\n") + users
    )
    reader.start_servers()
    site.connect(Route("connected-before", list_hosts(2181)))
    table, _ = reader.block("id = 4", "ops/docs/resize.md").split("\n\n")
    reader.edit_configuration(lambda text: f"{text}\n{table}\n")
    reader.add_servers(4)
    reader.server_ids.append(4)
    line = re.search(r"server\.4=\S+:2181", read("ops/docs/commands.md"))[0]
    first = reader.servers[0]
    first.run(f"export TRIOQUORUM_ENSEMBLE={reader.ensemble}; umask 077; echo sasl:admin:change-this > admin.login")
    first.run(f"trioquorum members --add '{line}' --auth-file admin.login")
    wait_until("the fourth server votes", lambda: reader.voters() == reader.server_ids)
    site.connect(Route("unencrypted", f"{list_hosts(2181)},10.0.0.4:2181"))

    def restart_and_write():
        """Apply the remedy of limits.md for the C client, which tries only two of four servers."""
        reader.do_rolling_restart()
        first.run("trioquorum set / written")

    site.holders.verify_restarts(restart_and_write)


def takeover(site):
    """The clients take their locks on Apache ZooKeeper, which the command of migrate.md then replaces."""
    reader = site.reader
    reader.ensemble = "/etc/zookeeper/zoo.cfg"
    settings = ["tickTime=2000", "initLimit=10", "syncLimit=5", "dataDir=/var/lib/zookeeper"]
    settings += [f"server.{number}=10.0.0.{number}:2888:3888;2181" for number in reader.server_ids]
    java = shlex.join([*java_command(site.directory, SERVER, jvm=JVM), reader.ensemble])
    for number in reader.server_ids:
        machine = reader.boot(number)
        reader.install(machine)
        machine.write(reader.ensemble, "\n".join(settings) + "\n")
        machine.run(f"""
            cp ops/systemd/trioquorum.service /etc/systemd/system
            echo {number} > /var/lib/zookeeper/myid
            chown -R zookeeper /var/lib/zookeeper
        """)
        _start_unit(machine, "zookeeper", f"setpriv --reuid=zookeeper --regid=zookeeper --clear-groups {java}")
    _install_ssh(reader.servers, site.directory)
    reader.servers[0].run(f"until trioquorum status --strict --ensemble {reader.ensemble}; do sleep 1; done")
    site.connect(Route("connected-before", list_hosts(2181)))
    reader.run("stop zookeeper", page="ops/docs/migrate.md")
    site.connect(UNENCRYPTED)
    site.verify_restarts()


def _start_unit(machine, name, command):
    """Start a command in the background, so that ``systemctl stop NAME`` stops it."""
    machine.run(f"{command} >> /run/journal 2>&1 &\necho $! > /run/{name}.service.pid")


def _install_ssh(machines, directory):
    """Give the machines a stand-in for ``ssh``, which passes the command and its exit code through named pipes."""
    for machine in machines:
        pipe = directory / machine.address
        machine.write(
            "/usr/local/bin/ssh", f'#!/bin/sh\npipe={directory}/$1; shift\necho "$*" > $pipe\nexit $(cat $pipe.code)\n'
        )
        machine.run(f"chmod +x /usr/local/bin/ssh; mkfifo {pipe} {pipe}.code")
        _start_unit(machine, "ssh", f"sh -c 'while :; do sh {pipe}; echo $? > {pipe}.code; done'")


SETUPS = {
    setup.__name__.replace("_", "-"): setup
    for setup in (tcp, websocket, tls, tls_only, passwords, kerberos, cluster, added_member, takeover)
}
