"""Follows "Use Kerberos" in passwords.md on three machines, with a real KDC and a keytab for each host."""

import json
import re
import shutil
import sys
from contextlib import ExitStack, closing
from importlib.util import find_spec

import pytest

from tests.compatibility.interop.namespaces.network import missing
from tests.kit.launcher import peer_table, wait_until
from tests.project.docs.machines import TIMEOUT_S, Machine, Network
from tests.project.docs.pages import all_blocks, steps
from tests.project.docs.realm import start_realm

TOOLS = ("unshare", "nsenter", "openssl", "curl", "krb5kdc", "kdb5_util", "kadmin.local", "kinit")
USERS = ("admin", "billing", "reports")
TLS = """
[tls]
key_file = "/etc/trioquorum/server.pem"
trust_file = "/etc/trioquorum/clients-ca.pem"
client_auth = "want"
"""
PEER_SASL = '[peer_sasl]\nuser = "peer"\npassword = "example"\nusers = {peer = "example"}\n'
CLIENT_CERTIFICATE = """
new="openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc"
$new -subj /CN=clients -addext keyUsage=critical,keyCertSign -keyout clients-ca.key -out clients-ca.pem
$new -subj /CN=admin -addext basicConstraints=CA:FALSE -CA clients-ca.pem -CAkey clients-ca.key -keyout a.key -out a.crt
cat a.key a.crt > admin.pem
"""
CLIENT = """
import json, os, sys
from kazoo.client import KazooClient
from kazoo.exceptions import NoAuthError

allowed = {}
for user in sys.argv[1:]:
    assert os.system(f"kinit -kt {user}.keytab {user}") == 0
    for host in ("10.0.0.1", "10.0.0.2", "10.0.0.3"):
        login = {"mechanism": "GSSAPI", "service": "zookeeper"}
        client = KazooClient(f"{host}:2281", timeout=30, use_ssl=True, ca="ca.pem", sasl_options=login)
        client.start(60)
        try:
            client.set("/billing", user.encode())
            allowed.setdefault(user, []).append(True)
        except NoAuthError:
            allowed.setdefault(user, []).append(False)
        client.stop()
print(json.dumps(allowed))
"""
OPERATOR = "--tls-authority ca.pem --tls-certificate admin.pem"


def block(page, part):
    (text,) = (text for _, text in all_blocks(f"ops/docs/{page}") if part in text)
    return text


def start_servers(machines):
    """Give all machines the same ``peers.toml``, but their own keytab and certificate, and start the servers."""
    first, text = machines[0], TLS + PEER_SASL + block("passwords.md", "kerberos_keytab")
    (keytab,) = re.findall(r'kerberos_keytab = "(.*)"', text)
    for machine in machines:
        host = machine.address
        addresses = {"quorum": f"tcp://{host}:2888", "election": f"tcp://{host}:3888", "admin": f"https://{host}:8081"}
        text += peer_table(machine.id, secure_client=f"tls://{host}:2281", **addresses)
    first.run(block("tls.md", "trioquorum CA") + block("tls.md", "for ID in") + CLIENT_CERTIFICATE)
    first.run("openssl rand -hex 16 > token")
    for machine in machines:
        own = f"server{machine.id}"
        if machine is not first:
            first.copy_to(machine, "/etc/krb5.conf", "clients-ca.pem", "token", f"{own}.pem", f"{own}.keytab")
        machine.run(f"""
            mkdir -p /etc/trioquorum
            cp clients-ca.pem /etc/trioquorum; cp {own}.pem /etc/trioquorum/server.pem; cp {own}.keytab {keytab}
            ln -sf {sys.prefix}/bin/trioquorum /usr/local/bin
            export TRIOQUORUM_ENSEMBLE=/etc/trioquorum/peers.toml
        """)
        machine.write("/etc/trioquorum/peers.toml", text)
        options = f"--id {machine.id} --data-dir /var/lib/zookeeper --admin-token-file token"
        machine.run(f"trioquorum serve --peers /etc/trioquorum/peers.toml {options} >> /run/journal 2>&1 &")
    probes = "\n".join(f"curl --fail --silent --cacert ca.pem https://{it.address}:8081/ready" for it in machines)
    wait_until("all servers are ready", lambda: first.attempt(f"sleep 0.2\n{probes}").returncode == 0, TIMEOUT_S)


@pytest.mark.namespaces
@pytest.mark.realtime
@pytest.mark.long
@pytest.mark.timeout(400)
def test_kerberos_instructions_work():
    absent = [name for name in TOOLS if not shutil.which(name)]
    absent += [name for name in ("gssapi", "kerberos") if not find_spec(name)]
    if reason := missing() or (absent and f"{absent[0]} is not installed"):
        pytest.skip(reason)
    with ExitStack() as stack:
        network = stack.enter_context(closing(Network()))
        machines = [stack.enter_context(closing(Machine(number))) for number in (1, 2, 3)]
        for machine in machines:
            network.connect(machine)
        hosts = {f"server{it.id}": f"zookeeper/{it.address}" for it in machines}
        start_realm(machines[0], {user: user for user in USERS} | hosts)
        start_servers(machines)
        first = machines[0]
        for line, shown in steps(block("passwords.md", "create /billing")):
            assert first.run(line) == shown
        allowed = json.loads(first.run(f"{sys.executable} - {' '.join(USERS)}", CLIENT).splitlines()[-1])
        assert allowed == {user: [user != "reports"] * 3 for user in USERS}
        assert "require authentication" in first.attempt("trioquorum get /billing --tls-authority ca.pem").stdout

        admin = f"{OPERATOR} --admin-token-file token"
        before = json.loads(first.run(f"trioquorum stat /billing --json {OPERATOR}"))["mzxid"]
        first.run(f"trioquorum set /billing mistake {OPERATOR}")
        assert "mistake" in first.run(f"trioquorum history /billing {admin}")
        first.run(f"trioquorum undo /billing --at {before} --go --acls keep {admin}")
        assert "10.0.0.3:2281" in first.run(f"trioquorum members {OPERATOR}")
        first.run(f"trioquorum export /billing billing.json {OPERATOR}")
        first.run(f"trioquorum import billing.json --to /copy {OPERATOR}")
        assert first.run(f"trioquorum get /copy {OPERATOR}") == "billing"
