"""An ensemble of one kind, as real processes, and the command line of its operator."""

import itertools
import os
import socket
import sys
import threading
from contextlib import ExitStack, suppress
from functools import cache
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from typer.main import get_command
from typer.testing import CliRunner

from tests.compatibility.interop.kdc import REALM, running_kdc
from tests.kit import launcher
from tests.kit.certificates import Authority
from tests.kit.launcher import Server, checkout_variables, free_ports, peer_table, serve_command, wait_until
from trioquorum.cli import app
from trioquorum.config import load_peers_toml
from trioquorum.config.zookeeper.zoo_cfg import load_zoo_cfg
from trioquorum.tree.acl import digest_id

PROGRAM = launcher.MODULE
"""The Python arguments that run a server. A planted bug replaces them."""

ROLES = ("leader", "follower", "observer", "standalone")
BALANCER_HOST = "127.0.2.1"
SUPER_DIGEST = digest_id(b"super:secret")
JAAS = 'Server {\n org.apache.zookeeper.server.auth.DigestLoginModule required\n user_alice="secret";\n};\n'


@cache
def list_options(command):
    """Return the options that ``command`` accepts."""
    return {option for parameter in get_command(app).commands[command].params for option in parameter.opts}


class Deployment:
    """A context manager with the files of an ensemble. Server N is at 127.0.1.N, and all use the same port numbers."""

    def __init__(self, kind, folder):
        self.kind, self.folder = kind, folder
        self.port, self.tls_port, self.quorum_port, self.election_port, self.admin_port, self.master_port = free_ports(
            6
        )
        self.servers = {sid: Server(folder / f"server{sid}.log", self.port) for sid in kind.ids}
        self.members = list(kind.ids)
        self._balancer = None
        self._realm = ExitStack()
        self.token = self._write_secret("token", "an-example-token-of-enough-length")
        login = "digest:super:secret\n" + "sasl:alice:secret\n" * kind.requires_login
        self.options = {"--auth-file": self._write_secret("login", login), "--admin-token-file": self.token}
        """The options that the operator passes to every command that accepts them."""
        if kind.has_tls_port:
            authority = Authority(folder)
            authority.issue("server.pem", *map(self.host, kind.ids)).chmod(0o600)
            self.options |= {} if kind.has_plain_port else {"--tls-authority": authority.file}
        if kind.uses_websocket:
            self.options["--link-token-file"] = self.token
        for sid in kind.ids:
            self.data_dir(sid).mkdir(parents=True, mode=0o700)
            (self.data_dir(sid) / "myid").write_text(f"{sid}\n")
            self.write_config(sid)

    def __enter__(self):
        if self.kind.has_peer_kerberos:
            (directory := self.folder / "realm").mkdir()
            kdc = self._realm.enter_context(running_kdc(directory))
            for sid in self.kind.ids:
                kdc.add_keytab(f"peer{sid}", f"zookeeper/{self.host(sid)}")
        if self.kind.has_balancer:
            self._balancer = socket.create_server((BALANCER_HOST, self.port))
            threading.Thread(target=self._balance, daemon=True).start()
        return self

    def __exit__(self, *_):
        for server in self.servers.values():
            server.kill()
        self._realm.close()
        if self._balancer is not None:
            with self._balancer, suppress(OSError):
                self._balancer.shutdown(socket.SHUT_RDWR)

    # Files

    def host(self, sid):
        return f"127.0.1.{sid}"

    def data_dir(self, sid):
        return self.folder / f"server{sid}" / "data"

    def log_dir(self, sid):
        return self.data_dir(sid).with_name("logs") if self.kind.has_log_dir else self.data_dir(sid)

    def config_file(self, sid):
        return self.data_dir(sid).with_name("peers.toml" if self.kind.uses_peers_toml else "zoo.cfg")

    def load_config(self, sid):
        file = self.config_file(sid)
        return load_peers_toml(file, sid, self.data_dir(sid)) if self.kind.uses_peers_toml else load_zoo_cfg(file)[0]

    def format_server_line(self, sid, *, is_observer=None, has_clients=True):
        """Return the line of a server in the form that the manual shows, with host and ports."""
        kind, host = self.kind, self.host(sid)
        role = "observer" if (sid > kind.voters if is_observer is None else is_observer) else "participant"
        clients = (
            f";{host}:{self.port}" if kind.has_plain_port else ";"
        ) + f";{host}:{self.tls_port}" * kind.has_tls_port
        return f"server.{sid}={host}:{self.quorum_port}:{self.election_port}:{role}{clients * has_clients}"

    def write_config(self, sid, observers=None):
        """Write the configuration of one server. ``observers`` replace those of the kind."""
        if self.kind.uses_peers_toml:
            self._write_peers_toml(sid)
            return
        kind, file, host = self.kind, self.config_file(sid), self.host(sid)
        lines = [
            *("tickTime=500", "initLimit=40", "syncLimit=20", "maxSessionTimeout=60000", "preAllocSize=64"),
            *(f"dataDir={self.data_dir(sid)}", f"dataLogDir={self.log_dir(sid)}"),
            "admin.enableServer=false" if sid in kind.zookeepers else "admin.enableServer=true",
            *(f"admin.serverAddress={host}", f"admin.serverPort={self.admin_port}"),
            *("reconfigEnabled=true", f"DigestAuthenticationProvider.superDigest={SUPER_DIGEST}"),
            *kind.lines.split(),
        ]
        servers = [
            self.format_server_line(
                each, is_observer=None if observers is None else each in observers, has_clients=kind.lists_client_ports
            )
            for each in kind.ids
        ]
        if kind.has_dynamic_file:
            file.with_name("servers").write_text("\n".join(servers))
            servers = [f"dynamicConfigFile={file.with_name('servers')}"]
        lines += [] if kind.is_standalone else ["standaloneEnabled=false", *servers]
        if kind.is_standalone or not kind.lists_client_ports:
            lines += [f"clientPort={self.port}", f"clientPortAddress={host}"]
        if kind.has_tls_port:
            lines += [f"ssl.keyStore.location={self.folder / 'server.pem'}", "ssl.clientAuth=none"]
        if kind.requires_login:
            lines += ["enforce.auth.enabled=true", "enforce.auth.schemes=sasl"]
            option = f"-Djava.security.auth.login.config={self._write_secret('jaas.conf', JAAS)}"
            file.with_name("java.env").write_text(f'SERVER_JVMFLAGS="{option}"\n')
        if kind.has_peer_kerberos:
            lines += self._write_peer_kerberos(sid)
        lines += [f"observerMasterPort={self.master_port}"] * kind.has_observer_masters
        lines += [f"oraclePath={file.with_name('oracle')}"] * kind.has_tie_breaker
        lines += ["4lw.commands.whitelist=*"] * bool(kind.zookeepers)
        self._write_secret(file, "\n".join([*lines, ""]))

    def _write_peer_kerberos(self, sid):
        """Write the JAAS file and the ``java.env`` of a server, and return the lines for its ``zoo.cfg``."""
        options = (
            f'keyTab="{self.folder.as_posix()}/realm/peer{sid}.keytab" principal="zookeeper/{self.host(sid)}@{REALM}"'
        )
        section = f"{{ com.sun.security.auth.module.Krb5LoginModule required {options}; }};\n"
        jaas = self._write_secret(f"jaas{sid}.conf", f"QuorumServer {section}QuorumLearner {section}")
        option = f"-Djava.security.auth.login.config={jaas.as_posix()}"
        self.config_file(sid).with_name("java.env").write_text(f'SERVER_JVMFLAGS="{option}"\n')
        switches = (f"quorum.auth.{key}=true" for key in ("enableSasl", "learnerRequireSasl", "serverRequireSasl"))
        return [*switches, "quorum.auth.kerberos.servicePrincipal=zookeeper/_HOST"]

    def _write_peers_toml(self, sid):
        text = "[ensemble]\ntick_time_ms = 500\ninit_limit_ticks = 40\nsync_limit_ticks = 20\n"
        text += f'max_session_timeout_ms = 60000\nreconfig_enabled = true\nsuper_digest = "{SUPER_DIGEST}"\n'
        text += self.kind.peer_protection
        if self.kind.requires_login:
            text += '[auth]\nrequired_schemes = ["sasl"]\nsasl_users = {alice = "secret"}\n'
        for each in self.kind.ids:
            host = self.host(each)
            url = f"{'ws' if self.kind.uses_websocket else 'tcp'}://{host}"
            links = {"quorum": f"{url}:{self.quorum_port}", "election": f"{url}:{self.election_port}"}
            text += peer_table(
                each, **links, client=f"tcp://{host}:{self.port}", admin=f"http://{host}:{self.admin_port}"
            )
        self._write_secret(self.config_file(sid), text)

    def _write_secret(self, name, text):
        path = self.folder / name
        path.write_text(text)
        path.chmod(0o600)
        return path

    # Servers

    @property
    def running(self):
        return [sid for sid, server in self.servers.items() if server.process is not None]

    @property
    def down(self):
        return [sid for sid in self.members if sid not in self.running]

    def start(self, *ids):
        """Start servers, and wait until all that are running have a role."""
        self._decide_tie({*self.running, *ids})
        for sid in ids:
            self.servers[sid].launch(self._build_serve_command(sid), os.environ | checkout_variables())
        self.wait_serving()

    def _build_serve_command(self, sid):
        file = self.config_file(sid)
        if sid in self.kind.zookeepers:
            return [*launcher.java_command(file.parent, launcher.SERVER), str(file)]
        source = ["--config", file]
        if self.kind.uses_peers_toml:
            source = ["--peers", file, "--id", sid, "--data-dir", self.data_dir(sid)]
        if self.kind.uses_websocket:
            source += ["--link-token-file", self.token]
        return serve_command(*source, "--admin-token-file", self.token, program=PROGRAM)

    def kill(self, *ids):
        """Kill servers with SIGKILL."""
        self._decide_tie(set(self.running).difference(ids))
        for sid in ids:
            self.servers[sid].kill()

    def stop(self, *ids):
        """Stop servers with SIGTERM, as a service manager does."""
        for sid in ids:
            self.servers[sid].stop()
        self._decide_tie(self.running)

    def _decide_tie(self, running):
        for sid in self.kind.ids if self.kind.has_tie_breaker else ():
            self.config_file(sid).with_name("oracle").write_text("1" if list(running) == [sid] else "0")

    def get(self, sid, path):
        """Return the status and body of a response from a server's admin port. The status is 0 if there is none."""
        connection = HTTPConnection(self.host(sid), self.admin_port, timeout=10)
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()
        except OSError, HTTPException:
            return 0, ""
        finally:
            connection.close()

    def send_word(self, sid, word, port=None):
        """Return the response to a four-letter word in plain text, or an empty string if there is none."""
        with suppress(OSError), socket.create_connection((self.host(sid), port or self.port), 10) as link:
            link.sendall(word.encode())
            return b"".join(iter(lambda: link.recv(65536), b"")).decode(errors="replace")
        return ""

    def role(self, sid):
        """Return a server's role, or None if it has none. Unlike the commands, this uses the admin port if it can."""
        if sid in self.kind.zookeepers:
            return launcher.srvr_field(self.send_word(sid, "srvr"), "Mode")
        status, text = self.get(sid, "/ready")
        return next((role for role in ROLES if status == 200 and role[:-2] in text), None)

    def wait_serving(self):
        """Wait until the running members have one leader, and return their roles."""

        def find_roles():
            for sid in self.running:
                self.servers[sid].check_alive()
            roles = {sid: self.role(sid) for sid in self.running if sid in self.members}
            leaders = [role for role in roles.values() if role in ("leader", "standalone")]
            return all(roles.values()) and len(leaders) == 1 and roles

        return wait_until(f"all servers have a role, see {self.folder}", find_roles, 60)

    def leader(self):
        return next(sid for sid, role in self.wait_serving().items() if role in ("leader", "standalone"))

    def _balance(self):
        """Forward each connection to the next running member, as a Kubernetes Service does."""
        with suppress(OSError):
            for turn in itertools.count():
                client, _ = self._balancer.accept()
                ready = [sid for sid in self.running if sid in self.members] or self.members
                threading.Thread(target=self._relay, args=(client, ready[turn % len(ready)]), daemon=True).start()

    def _relay(self, client, sid):
        def copy(source, target):
            with suppress(OSError):
                while data := source.recv(65536):
                    target.sendall(data)
            with suppress(OSError):
                target.shutdown(socket.SHUT_WR)

        with client, suppress(OSError), socket.create_connection((self.host(sid), self.port)) as server:
            upstream = threading.Thread(target=copy, args=(client, server), daemon=True)
            upstream.start()
            copy(server, client)
            upstream.join()

    # Commands

    @property
    def hosts(self):
        """The connect string of the members, without the chroot."""
        if self.kind.has_balancer:
            return f"{BALANCER_HOST}:{self.port}"
        port = self.port if self.kind.has_plain_port else self.tls_port
        return ",".join(f"{self.host(sid)}:{port}" for sid in self.members)

    def build_arguments(self, command, *arguments, without=(), **more):
        """Return a command line with the ensemble and the operator's options, except those in ``without``."""
        options = {"--ensemble": self.hosts + self.kind.chroot, "--wait": 20} | self.options
        options |= {f"--{name}": value for name, value in more.items()}
        accepted = list_options(command).difference(without)
        words = [word for option, value in options.items() if option in accepted for word in (option, value)]
        return [command, *map(str, (*words, *arguments))]

    def run(self, command, *arguments, stdin=None, **options):
        """Run a command in this process, and return its result."""
        words = self.build_arguments(command, *arguments, **options)
        result = CliRunner().invoke(app, words, input=stdin, env={"COLUMNS": "250"})
        assert result.exception is None or isinstance(result.exception, SystemExit), result.exc_info
        return result

    def expect(self, command, *arguments, code=0, says="", **options):
        """Run a command, assert its exit code and a part of its output, and return its standard output."""
        result = self.run(command, *arguments, **options)
        outcome = f"`{command} {' '.join(map(str, arguments))}` exits with {result.exit_code}: {result.output}"
        assert result.exit_code == code, f"expected the exit code {code}, but {outcome}"
        assert says in result.output, f"expected {says!r}, but {outcome}"
        return result.stdout

    def launch(self, command, *arguments, variables=()):
        """Start a command that needs its own process, because it handles signals or runs until it is interrupted."""
        process = Server(Path(self.folder, f"{command}.log"), 0)
        words = [sys.executable, "-u", *launcher.MODULE, *self.build_arguments(command, *arguments)]
        process.launch(words, os.environ | checkout_variables() | dict(variables))
        return process
