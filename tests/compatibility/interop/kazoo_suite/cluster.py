"""A replacement for kazoo's server launcher module, with the same names, that starts the servers under test.

The environment variable ``SUITE_KIND`` selects the implementation: ``ours`` or ``java``.
"""

import atexit
import os
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final, cast

from tests.compatibility.interop.kazoo_suite.certificates import certificates
from tests.kit.launcher import Kind, Zookeeper, port_tables

KIND: Final = "SUITE_KIND"
TLS: Final = "SUITE_TLS"
"""If set in the environment, every client connects over TLS."""
_NETTY: Final = "serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory"


class Server(Zookeeper):
    """One peer, with the attributes and methods that kazoo's tests use."""

    def __init__(self, *arguments: Any, secure_port: int, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.client_port = secure_port if os.environ.get(TLS) else self.port
        self.address = f"127.0.0.1:{self.client_port}"
        self.secure_address = f"127.0.0.1:{secure_port}"

    @property
    def running(self) -> bool:
        return self.process is not None

    def run(self) -> None:
        if not self.running:
            self.start()

    def destroy(self) -> None:
        """Stop the server and wipe its data."""
        self.stop()
        self.wipe()

    reset = destroy

    def get_logs(self, num_lines: int = 100) -> list[str]:
        return self.output().splitlines()[-num_lines:] if self.log.exists() else []


class ZookeeperCluster:
    """An ensemble on free ports. It uses only those of kazoo's arguments that affect server behavior."""

    def __init__(
        self,
        *,
        size: int = 3,
        observer_start_id: int = -1,
        configuration_entries: Sequence[str] = (),
        java_system_properties: Sequence[str] = (),
        jaas_config: str | None = None,
        **_: Any,
    ) -> None:
        kind = cast("Kind", os.environ[KIND])
        self._folder = Path(tempfile.mkdtemp(prefix="kazoo-suite-"))
        atexit.register(shutil.rmtree, self._folder, ignore_errors=True)
        self._certificates = certificates()
        properties = dict(entry.removeprefix("-D").split("=", 1) for entry in java_system_properties)
        if jaas_config is not None:
            (self._folder / "jaas.conf").write_text(jaas_config)
            properties["java.security.auth.login.config"] = str(self._folder / "jaas.conf")
        properties |= {"readonlymode.enabled": "true", "znode.container.checkIntervalMs": "1000"}
        properties["zookeeper.authProvider.1"] = "org.apache.zookeeper.server.auth.SASLAuthenticationProvider"
        ids = range(1, size + 1)
        client, secure, quorum, election = port_tables(ids, 4)
        lines = ["tickTime=2000", "initLimit=4", "syncLimit=2", "maxClientCnxns=0", _NETTY, *configuration_entries]
        lines += self._certificates.write(self._folder)
        if os.environ.get(TLS):
            lines.append("ssl.clientAuth=none")  # A shared x509 identity would defeat the tests of `auth` ACLs.
        for i in ids:
            role = "observer" if 0 <= observer_start_id <= i else "participant"
            lines.append(f"server.{i}=127.0.0.1:{quorum[i]}:{election[i]}:{role}")
        self._servers = []
        for i in ids:
            own = [*lines, f"secureClientPort={secure[i]}", "secureClientPortAddress=127.0.0.1"]
            options = {"my_id": i, "properties": properties, "secure_port": secure[i]}
            self._servers.append(Server(kind, self._folder / f"peer{i}", client[i], own, **options))

    def __getitem__(self, index: int) -> Server:
        return self._servers[index]

    def __iter__(self) -> Iterator[Server]:
        return iter(self._servers)

    def start(self) -> None:
        for server in self._servers:
            server.run()
        for server in self._servers:
            server.wait_serving()

    def stop(self) -> None:
        for server in self._servers:
            server.stop()

    def terminate(self) -> None:
        for server in self._servers:
            server.destroy()

    reset = terminate

    def get_logs(self) -> list[str]:
        return [line for server in self._servers for line in server.get_logs()]

    def get_ssl_client_configuration(self) -> dict[str, bytes]:
        pair = self._certificates.client
        return {"client_key": pair.key, "client_cert": pair.certificate, "ca_cert": self._certificates.authority}
