"""Real ``trioquorum serve`` processes, each in a namespace of its own; one of them keeps its data on a small disk."""

import contextlib
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, Self

import trio

from tests.compatibility.interop.namespaces.network import CLIENT_PORT, Network, run
from tests.kit.launcher import Server, peer_table, serve_command, srvr_field

TICK_TIME_MS: Final = 250
SYNC_LIMIT_S: Final = 5 * TICK_TIME_MS / 1000
SESSION_TIMEOUT_MAX_S: Final = 20 * TICK_TIME_MS / 1000
SMALL_DISK_BYTES: Final = 16 << 20
DATA_FOLDER: Final = "version-2"


class Peers:
    """The peers ``ids`` of ``network``. As a context manager, it kills the processes and unmounts the disk on exit.

    Peer ``small`` has the small disk, and is the only one that purges old files, so every acknowledged write stays in
    the other peers' logs. Files are below ``folder``.
    """

    def __init__(self, folder: Path, network: Network, ids: list[int]) -> None:
        self.ids = ids
        self.small = ids[-1]
        self._servers = {i: Server(folder / f"peer{i}.log", CLIENT_PORT) for i in ids}
        self._ended: list[tuple[int, int]] = []
        self._folder = folder
        self._network = network
        for i in ids:
            self._config(i).write_text(_settings(purge=i == self.small) + "".join(self._table(j) for j in ids))

    def _config(self, i: int) -> Path:
        return self._folder / f"peer{i}.toml"

    def _table(self, i: int) -> str:
        host = self._network.address(i)
        return peer_table(
            i, quorum=f"tcp://{host}:2888", election=f"tcp://{host}:3888", client=f"tcp://{host}:{CLIENT_PORT}"
        )

    def __enter__(self) -> Self:
        disk = self._data_dir(self.small)
        disk.mkdir()
        run("mount", "-t", "tmpfs", "-o", f"size={SMALL_DISK_BYTES}", self._network.name, str(disk))
        return self

    def __exit__(self, *_: object) -> None:
        self.kill(*self.ids)
        run("umount", str(self._data_dir(self.small)))

    def _data_dir(self, i: int) -> Path:
        return self._folder / f"peer{i}"

    @property
    def data_folders(self) -> dict[int, Path]:
        """Return the directory of each peer's logs and snapshots."""
        return {i: self._data_dir(i) / DATA_FOLDER for i in self.ids}

    def log(self, i: int) -> Path:
        """Return the path of a peer's log output, which spans all its restarts."""
        return self._servers[i].log

    def events(self, i: int, *names: str) -> Iterator[dict[str, Any]]:
        """Yield the named events from a peer's log, oldest first."""
        return self._servers[i].events(*names)

    # Power

    def start(self, *ids: int) -> None:
        """Start those of ``ids`` that are not running."""
        for i in ids:
            if self.runs(i):
                continue
            # The kernel kills it with us, so that not even a killed test leaves it behind.
            command = ["ip", "netns", "exec", self._network.namespace(i), "setpriv", "--pdeathsig", "KILL"]
            self._servers[i].launch([*command, *self._program(i)])

    def _program(self, i: int) -> list[str]:
        return serve_command("--id", i, "--peers", self._config(i), "--data-dir", self._data_dir(i), "--log-json")

    def kill(self, *ids: int) -> None:
        """Send SIGKILL to those of ``ids`` that are running."""
        for i in ids:
            if self.runs(i):
                self._servers[i].kill()

    def pause(self, *ids: int) -> None:
        """Send SIGSTOP to those of ``ids`` that are running."""
        self._signal(signal.SIGSTOP, ids)

    def resume(self, *ids: int) -> None:
        """Send SIGCONT to those of ``ids`` that are running."""
        self._signal(signal.SIGCONT, ids)

    def _signal(self, number: signal.Signals, ids: tuple[int, ...]) -> None:
        for i in ids:
            if self.runs(i):
                self._servers[i].signal(number, wait=False)  # Waiting would also stall the clients.

    def runs(self, i: int) -> bool:
        """Return whether the process of peer ``i`` is running."""
        server = self._servers[i]
        if server.process is not None and (code := server.process.poll()) is not None:
            self._ended.append((i, code))
            server.kill()
        return server.process is not None

    def take_ended(self) -> list[tuple[int, int]]:
        """Return the peers that exited on their own since the last call, with their exit codes."""
        for i in self.ids:
            self.runs(i)
        ended, self._ended = self._ended, []
        return ended

    def last_words(self, i: int) -> str:
        """Return the tail of a peer's log."""
        return self._servers[i].output()[-3000:]

    # The small disk

    def fill_disk(self) -> None:
        """Fill the small disk completely."""
        with self._ballast.open("ab", buffering=0) as file:
            for size in (1 << 16, 1 << 12, 1):
                with contextlib.suppress(OSError):  # ENOSPC: that is what we want
                    while True:
                        file.write(bytes(size))

    def free_disk(self) -> None:
        self._ballast.unlink(missing_ok=True)

    @property
    def _ballast(self) -> Path:
        return self._data_dir(self.small) / "ballast"

    # What they say

    async def modes(self) -> dict[int, str | None]:
        """Return each peer's mode from ``srvr``, or None for a peer that is not serving or does not respond."""
        return {i: srvr_field(answer, "Mode") for i, answer in (await self._ask("srvr")).items()}

    async def zxids(self) -> set[str | None]:
        """Return the set of the peers' last zxids, with None for a peer that reports none."""
        return {srvr_field(answer, "Zxid") for answer in (await self._ask("srvr")).values()}

    async def _ask(self, word: str) -> dict[int, str]:
        answers: dict[int, str] = {}

        async def ask(i: int) -> None:
            answers[i] = await self._network.four_letter(i, word)

        async with trio.open_nursery() as nursery:
            for i in self.ids:
                nursery.start_soon(ask, i)
        return answers

    def one_leads(self, modes: dict[int, str | None]) -> bool:
        """Return whether all peers serve and exactly one is the leader."""
        return sorted(str(mode) for mode in modes.values()) == ["follower"] * (len(self.ids) - 1) + ["leader"]


def _settings(*, purge: bool) -> str:
    # Small numbers, so that snapshots, new logs and joining by SNAP happen during a run.
    return f"""
[ensemble]
tick_time_ms = {TICK_TIME_MS}
log_preallocate_bytes = 8192
disk_reserve_bytes = 0
purge_enabled = {str(purge).lower()}

[limits]
snap_count = 1000
committed_log_txns_max = 100
connections_per_ip_max = 0
"""
