"""A real round trip between servers on loopback, through the program ``load_generator/relay.c``.

Many kernels lack ``tc netem``, and the relay needs no privileges. Its own wake-ups take time too, so its delay is
calibrated until the measured round trip is the requested one.
"""

import socket
import statistics
import subprocess
import time
from collections.abc import Mapping
from contextlib import closing
from functools import cache
from typing import Final

from bench.harness import generate, machine
from tests.kit.launcher import HOST

CALIBRATIONS: Final = 2
PROBES: Final = 15
"""The probes of one calibration. The fastest one counts, because a disturbance of the machine only adds time."""
PROBING_S: Final = 0.1
_TIMEOUT_S: Final = 30.0


class Relay:
    """A process that forwards each port of ``routes`` to its target, with a delay of ``delay_us`` in each direction.

    Raises:
        GeneratorFailed: the relay cannot be compiled or started.
    """

    def __init__(self, routes: Mapping[int, int], delay_us: int) -> None:
        self._echo = socket.create_server((HOST, 0))
        self._echo.settimeout(_TIMEOUT_S)
        [self._probe_port] = machine.reserve_ports(1)
        routes = {**routes, self._probe_port: self._echo.getsockname()[1]}
        command = [generate.program_path("relay"), str(delay_us), *(str(port) for it in routes.items() for port in it)]
        self._process = subprocess.Popen(command, stdout=subprocess.PIPE)
        assert self._process.stdout is not None
        with self._process.stdout as output:
            if not output.readline():
                self.close()
                raise generate.GeneratorFailed("the relay did not start")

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
        self._process.kill()
        self._process.wait()
        self._echo.close()


@cache
def calibrate_delay_us(round_trip_ms: float) -> int:
    """Return the relay's delay for a round trip. It is cached, so that all compared servers get the same delay."""
    delay_us = round(500 * round_trip_ms)
    for _ in range(CALIBRATIONS):
        with closing(Relay({}, delay_us)) as relay:
            measured_ms = min(relay.measure_round_trip_ms() for _ in range(PROBES))
        delay_us = max(0, round(delay_us + 500 * (round_trip_ms - measured_ms)))
    return delay_us
