"""Ensembles whose servers log in to each other with Kerberos, and a login at their peer ports."""

import subprocess
import sys
from contextlib import aclosing

import trio

from tests.compatibility.interop.kdc import REALM
from tests.kit.certificates import peer_tls
from tests.kit.launcher import MODULE, WITHIN_S
from tests.kit.mixed import MixedEnsemble
from trioquorum.config.security import PeerKerberosSettings
from trioquorum.errors import CallRefused
from trioquorum.server.peer.links.kerberos import PeerKerberos
from trioquorum.server.peer.links.sasl import PeerAuthenticator
from trioquorum.transport import Address, Transports
from trioquorum.wire.election import encode_java_hello

SWITCHES = [f"quorum.auth.{key}=true" for key in ("enableSasl", "learnerRequireSasl", "serverRequireSasl")]
"""The lines that the three rolling restarts add."""

JAAS_FILE = "java.security.auth.login.config"
UNLISTED_ID = 9


def name_principal(i):
    return f"zookeeper/127.0.0.{i}@{REALM}"


class KerberosEnsemble(MixedEnsemble):
    """Each server has a principal, a keytab and a JAAS section of its own. ``steps`` counts the ``SWITCHES`` in use."""

    def __init__(self, kdc, folder, kinds, lines=(), *, steps=3, has_tls=False, **options):
        kinds = dict(enumerate(kinds, 1))
        self.jaas_file = folder / "jaas.conf"
        self.keytabs, sections, own_lines = {}, [], {}
        for i in kinds:
            self.keytabs[i] = kdc.add_keytab(f"{folder.name}-{i}", name_principal(i))
            sections.append(f"Peer{i} {{ {kdc.format_login_module(self.keytabs[i].stem, name_principal(i))} }};\n")
            own_lines[i] = [f"quorum.auth.{side}.saslLoginContext=Peer{i}" for side in ("server", "learner")]
        self.jaas_file.write_text("".join(sections))
        self.lines = ["quorum.auth.kerberos.servicePrincipal=zookeeper/_HOST", *lines]
        """The lines of every ``zoo.cfg``, without the ``SWITCHES``."""
        if has_tls:
            self.lines += ["sslQuorum=true", *peer_tls(folder, *(f"127.0.0.{i}" for i in kinds))]
        properties = {JAAS_FILE: str(self.jaas_file), "java.security.krb5.conf": kdc.variables["KRB5_CONFIG"]}
        super().__init__(
            folder, kinds, [*self.lines, *SWITCHES[:steps]], own_lines=own_lines, properties=properties, **options
        )

    def config_file(self, i):
        return self.folder / f"server{i}/zoo.cfg"

    def is_admitted(self, keytab, principal, i, port):
        """Return whether the ``election`` or ``quorum`` port of server ``i`` accepts a login as ``principal``."""
        ports = self.election_ports if port == "election" else self.quorum_ports
        address = Address("tcp", f"127.0.0.{i}", ports[i])
        settings = PeerKerberosSettings(
            users={},
            user="",
            password="",
            server_keytab=str(keytab),
            server_principal=principal,
            learner_keytab=str(keytab),
            learner_principal=principal,
            service=name_principal(i),
        )
        kerberos = PeerKerberos(settings, self.folder, lambda: [address.host])
        return trio.run(_log_in, PeerAuthenticator(settings, str, votes=False, kerberos=kerberos), address, port)

    def take_over(self, to):
        """Run ``takeover --go``, and replace each server when the command asks for it. Return their ids in order."""
        for i in self.ids:
            self.config_file(i).with_name("java.env").write_text(f"SERVER_JVMFLAGS=-D{JAAS_FILE}={self.jaas_file}\n")
        command = [sys.executable, "-u", *MODULE, "takeover", "--go", *map(self.config_file, self.ids)]
        command += [] if to == "ours" else ["--back"]
        replaced, output = [], []
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
            try:
                for line in process.stdout:
                    output.append(line)
                    if " is next, " in line:
                        replaced.append(int(line.split()[1]))
                        self.become(replaced[-1], to)
                assert process.wait(WITHIN_S) == 0, "".join(output)
            finally:
                process.kill()
        return replaced


async def _log_in(authenticator, address, port):
    with trio.fail_after(WITHIN_S):
        async with aclosing(await Transports()["tcp"].connect(address, frame_bytes_max=1 << 20)) as link:
            if port == "election":
                await link.write(encode_java_hello(UNLISTED_ID, ["0.0.0.0:0"]))
            try:
                await authenticator.prove(link, address.host)
            except CallRefused as error:
                if "rejects the Kerberos ticket" not in str(error):
                    raise AssertionError(f"too slow, or there is no ticket: {error}") from None
                return False
    return True
