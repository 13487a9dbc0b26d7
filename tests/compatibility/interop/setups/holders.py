"""Runs other projects' clients side by side, and checks that each keeps a lock and a watch.

A *holder* is a program for one of these clients. It gets its settings from environment variables, takes a lock at the
path ``ZNODE``, and watches that znode's data. It then reads commands from standard input, and retries their calls after
a connection loss:

- ``read`` prints the id of the session that owns the lock's znode, and the id of the holder's own session.
- ``write`` changes the watched znode. The watch prints ``changed``.

Any other output is an error. A holder that fails does not stop the others, so that one run shows all affected clients.
"""

import os
import re
import select
import subprocess
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from tests.compatibility.interop.containers.commands import report, require
from tests.kit.launcher import WITHIN_S
from tests.project.docs.pages import all_blocks

SESSION_TIMEOUT_MS = 30_000
ROLLING_RESTARTS = 2
"""Curator applies a connect string from the server only when it reconnects, so it may survive the first restart."""


@dataclass(frozen=True)
class Route:
    """One way in which clients reach an ensemble, and their credentials."""

    name: str
    hosts: str
    authority: Path | None = None
    """The servers' CA, which turns on TLS."""
    certificate: Path | None = None
    """A PEM file with the client's key and certificate."""
    password: tuple[str, str] | None = None
    """A user name and its password."""
    keytab: Path | None = None
    """The keytab of the Kerberos principal that the file is named after."""

    def find_obstacle(self, client):
        """Return the reason why a client cannot use this route with any server, or None if it can."""
        if not (self.password or self.keytab):
            return None
        if client == "Go":
            return "it has no SASL"
        return "it cannot combine TLS with SASL" if client == "C" and self.authority else None

    def write_settings(self, directory):
        """Write the login files to ``directory``, and return the holders' environment variables."""
        variables = {"HOSTS": self.hosts, "TIMEOUT_MS": SESSION_TIMEOUT_MS}
        properties = {"org.slf4j.simpleLogger.showDateTime": "true"}
        if self.authority:
            properties |= _read_java_properties("tls.md")
            variables["AUTHORITY"] = properties["zookeeper.ssl.trustStore.location"] = self.authority
            if self.authority.suffix != ".pem":
                properties["zookeeper.ssl.trustStore.type"] = "PEM"  # Java cannot infer it from the name ca.crt.
        if self.certificate:
            variables["CERTIFICATE"] = properties["zookeeper.ssl.keyStore.location"] = self.certificate
        jaas = None
        if self.password:
            user, password = self.password
            (directory / "password").write_text(password)
            variables |= {"MECHANISM": "DIGEST-MD5", "SASL_USER": user, "PASSWORD_FILE": directory / "password"}
            escaped = re.sub(r'["\\]', r"\\\g<0>", password)
            jaas = _read_block("passwords.md", "DigestLoginModule")
            jaas = jaas.replace("billing", user).replace("change-this-too", escaped)
            properties |= _read_java_properties("passwords.md")
        if self.keytab:
            variables |= {"MECHANISM": "GSSAPI", "KRB5_CLIENT_KTNAME": self.keytab, "KRB5CCNAME": "MEMORY:"}
            options = f'useKeyTab=true keyTab="{self.keytab}" principal={self.keytab.stem}'
            jaas = f"Client {{ com.sun.security.auth.module.Krb5LoginModule required {options}; }};"
        if jaas:
            (directory / "jaas.conf").write_text(jaas)
            properties["java.security.auth.login.config"] = directory / "jaas.conf"
        variables["JDK_JAVA_OPTIONS"] = " ".join(f'"-D{key}={value}"' for key, value in properties.items())
        return {name: str(value) for name, value in variables.items()}


def _read_block(page, part):
    (text,) = (text for _, text in all_blocks(f"ops/docs/{page}") if part in text)
    return text


def _read_java_properties(page):
    """Return the system properties that a page of the manual gives to Java clients."""
    return dict(re.findall(r"-D(\S+?)=(\S+)", _read_block(page, "-Dzookeeper.")))


class Holder:
    """The process of one holder. ``failure`` describes its first wrong or missing reply."""

    def __init__(self, command, variables, log):
        self.failure = None
        self._log = log
        self._session = None
        with log.open("w") as errors:
            streams = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": errors}
            self._process = subprocess.Popen(command, env=os.environ | variables, bufsize=0, **streams)

    def verify_lock(self, step):
        """Check that the lock belongs to the holder's session, and that this is still its first session."""
        reply = self._request("read")
        if self._session is None and (found := re.fullmatch(r"(-?[1-9]\d*) \1", reply)):
            self._session = found[1]
        self._expect(step, reply, f"{self._session} {self._session}")

    def verify_watch(self):
        self._expect("the watch", self._request("write"), "changed")

    def close(self):
        self._process.kill()
        self._process.stdin.close()
        self._process.stdout.close()
        self._process.wait()

    def _request(self, command):
        with suppress(BrokenPipeError):  # The holder has exited, and its output has the reason.
            self._process.stdin.write(f"{command}\n".encode())
        if not select.select([self._process.stdout], [], [], WITHIN_S)[0]:
            return "no reply"
        return self._process.stdout.readline().decode().strip() or "the holder has exited"

    def _expect(self, step, reply, expected):
        if reply != expected:
            self.failure = f"{step}: {reply}"
            report(f"{self._log}: {self.failure}\n{self._log.read_text(errors='replace')[-2000:]}")


class HolderGroup:
    """The holders of one set-up. ``commands`` come from ``build_holders``, and logs go to ``directory``."""

    def __init__(self, setup, commands, directory):
        self._setup = setup
        self._commands = commands
        self._directory = directory
        self._holders = {}
        self._obstacles = {}

    def start(self, route, enter, variables=None):
        """Start every client that supports ``route``, with the command prefix ``enter``, and wait for its lock.

        ``variables`` maps the name of a client to further environment variables.
        """
        directory = self._directory / route.name
        directory.mkdir()
        settings = route.write_settings(directory)
        for client, command in self._commands.items():
            if obstacle := route.find_obstacle(client):
                self._obstacles[route.name, client] = obstacle
                continue
            own = {"ZNODE": f"/{route.name}-{client}", **(variables or {}).get(client, {})}
            self._holders[route.name, client] = Holder([*enter, *command], settings | own, directory / f"{client}.log")
        self.verify_locks(f"connecting ({route.name})")

    def verify_locks(self, step):
        for holder in self._select_intact():
            holder.verify_lock(step)
        report(f"{self._setup}: {step}: {len(self._select_intact())} of {len(self._holders)} clients hold their locks")

    def verify_restarts(self, do_rolling_restart):
        """Require every holder to keep its lock and its watch through the rolling restarts."""
        for number in range(1, ROLLING_RESTARTS + 1):
            do_rolling_restart()
            self.verify_locks(f"rolling restart {number}")
        self.verify_results()

    def verify_results(self):
        """Check the watches, report each holder's result, and require that none has failed at any step."""
        for holder in self._select_intact():
            holder.verify_watch()
        results = {key: f"FAILED at {it.failure}" if it.failure else "passed" for key, it in self._holders.items()}
        results |= {key: f"unsupported, because {reason}" for key, reason in self._obstacles.items()}
        for (route, client), result in sorted(results.items()):
            report(f"result: {self._setup}, {route}, {client}: {result}")
        require(not any(holder.failure for holder in self._holders.values()), f"{self._setup}: a client has failed")

    def close(self):
        for holder in self._holders.values():
            holder.close()

    def _select_intact(self):
        return [holder for holder in self._holders.values() if not holder.failure]
