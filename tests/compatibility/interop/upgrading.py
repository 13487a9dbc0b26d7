"""An ensemble of real processes in which some peers run an earlier version."""

from pathlib import Path

from tests.kit.processes import Ensemble

START = "import sys; sys.path[:0] = {paths!r}; from trioquorum.cli import main; main()"


class Upgrading(Ensemble):
    """Peers in ``old`` run the earlier version."""

    def __init__(self, folder: Path, earlier: Path, tick_time_ms: int = 500) -> None:
        super().__init__(folder, tick_time_ms=tick_time_ms)
        self.old = set(self.ids)
        self._paths = [str(earlier), str(earlier / "transports")]

    def program(self, i: int) -> list[str]:
        return ["-c", START.format(paths=self._paths)] if i in self.old else super().program(i)
