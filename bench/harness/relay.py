"""A real round trip between servers on loopback, through the program ``load_generator/relay.c``.

Many kernels lack ``tc netem``, and the relay needs no privileges. Its own wake-ups take time too, and on a virtual
machine that time changes from second to second. So its delay is calibrated before every round, until the measured round
trip is the requested one.
"""

import socket
import statistics
import subprocess
import time
from collections.abc import Mapping
from typing import Final

from bench.harness import generate, machine
from tests.kit.launcher import HOST

CALIBRATIONS: Final = 3
PROBING_S: Final = 0.1
_TIMEOUT_S: Final = 30.0


class Relay:
    """A process that forwards each port of ``routes`` to its target, with a delay of ``delay_us`` in each direction.

    Raises:
        GeneratorFailed: the relay cannot be compiled or started.
    """

    def __init__(self, routes: Mapping[int, int], delay_us: int) -> None:
        self._delay_us = delay_us
        self._echo = socket.create_server((HOST, 0))
        self._echo.settimeout(_TIMEOUT_S)
        [self._probe_port] = machine.reserve_ports(1)
        routes = {**routes, self._probe_port: self._echo.getsockname()[1]}
        command = [generate.program_path("relay"), str(delay_us), *(str(port) for it in routes.items() for port in it)]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        self._wait_for_confirmation()

    def calibrate(self, round_trip_ms: float) -> None:
        """Adjust the delay so that a round trip now takes ``round_trip_ms``."""
        assert self._process.stdin is not None
        for _ in range(CALIBRATIONS):
            self._delay_us = max(0, round(self._delay_us + 500 * (round_trip_ms - self.measure_round_trip_ms())))
            self._process.stdin.write(b"%d\n" % self._delay_us)
            self._wait_for_confirmation()

    def _wait_for_confirmation(self) -> None:
        assert self._process.stdout is not None
        if not self._process.stdout.readline():
            self.close()
            raise generate.GeneratorFailed("the relay has exited")

    def measure_round_trip_ms(self) -> float:
        """Return the median time that a byte takes through the relay and back."""
        times: list[float] = []
        with socket.create_connection((HOST, self._probe_port), _TIMEOUT_S) as near, self._echo.accept()[0] as far:
            far.settimeout(_TIMEOUT_S)
            deadline = time.perf_counter() + PROBING_S
            while (began := time.perf_counter()) < deadline or not times:
                near.sendall(b"x")
                far.sendall(far.recv(1))
                near.recv(1)
                times.append(time.perf_counter() - began)
        return 1000 * statistics.median(times)

    def close(self) -> None:
        """Stop the relay."""
        with self._process:
            self._process.kill()
        self._echo.close()
