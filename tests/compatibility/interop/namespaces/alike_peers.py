"""An ensemble of only trioquorum or only ZooKeeper servers, with equal ticks and limits and otherwise defaults."""

from pathlib import Path
from typing import Final, Self

from tests.compatibility.interop.namespaces.network import CLIENT_PORT, Network, run
from tests.compatibility.interop.namespaces.peers import Peers
from tests.kit.launcher import SERVER, java_command, write_zoo_cfg

TICK_TIME_MS: Final = 500
INIT_LIMIT_TICKS: Final = 10
SYNC_LIMIT_TICKS: Final = 5
ADMIN_PORT: Final = 8081
TOKEN: Final = "half-sick"


class AlikePeers(Peers):
    """Peers whose disks can hang; none has a small disk. trioquorum peers have admin ports that require ``TOKEN``."""

    def __init__(self, folder: Path, network: Network, ids: list[int], *, java: bool) -> None:
        super().__init__(folder, network, ids)
        self._java = java
        self._library = folder / "held_flushes.so"
        (folder / "token").touch(0o600)
        (folder / "token").write_text(TOKEN)
        for i in ids:
            self._data_dir(i).mkdir()
            if java:
                write_zoo_cfg(self.config(i), self._data_dir(i), self._zoo_cfg(), i)
            else:
                self.config(i).write_text(self._peers_toml())

    def __enter__(self) -> Self:
        run("gcc", "-shared", "-fPIC", "-o", str(self._library), str(Path(__file__).with_name("held_flushes.c")))
        return self

    def __exit__(self, *_: object) -> None:
        self.kill(*self.ids)

    def config(self, i: int) -> Path:
        """Return the path of a peer's configuration file."""
        return self._folder / f"zoo{i}.cfg" if self._java else self._config(i)

    def disk_hangs(self, i: int) -> Path:
        """Return the path of the file that blocks the peer's flushes while it exists."""
        return self._folder / f"hangs{i}"

    def _zoo_cfg(self) -> list[str]:
        members = (f"server.{i}={self._network.address(i)}:2888:3888;{CLIENT_PORT}" for i in self.ids)
        times = (f"tickTime={TICK_TIME_MS}", f"initLimit={INIT_LIMIT_TICKS}", f"syncLimit={SYNC_LIMIT_TICKS}")
        return ["admin.enableServer=false", *times, *members]

    def _peers_toml(self) -> str:
        tables = (f'{self._table(i)}admin = "http://{self._network.address(i)}:{ADMIN_PORT}"\n' for i in self.ids)
        return (
            f"[ensemble]\ntick_time_ms = {TICK_TIME_MS}\n"
            f"init_limit_ticks = {INIT_LIMIT_TICKS}\nsync_limit_ticks = {SYNC_LIMIT_TICKS}\n{''.join(tables)}"
        )

    def _program(self, i: int) -> list[str]:
        preloaded = ["env", f"LD_PRELOAD={self._library}", f"HELD_FLUSHES={self.disk_hangs(i)}"]
        if self._java:
            return [*preloaded, *java_command(self._data_dir(i), SERVER), str(self.config(i))]
        return [*preloaded, *super()._program(i), "--admin-token-file", str(self._folder / "token")]
