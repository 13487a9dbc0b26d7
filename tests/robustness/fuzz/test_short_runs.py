"""Short runs of the fuzzers in this folder."""

from pathlib import Path

import pytest

from tests.robustness.fuzz.decoder import run as run_decoders
from tests.robustness.fuzz.live import run as run_live

# ----------------------------------------------------------------------------------------------------------------------
# The decoders of a client's frames under hostile bytes; ``python -m tests.robustness.fuzz.decoder`` is the long run.


@pytest.mark.slow
def test_decoders_raise_only_documented_errors() -> None:
    run_decoders(50_000, 3)


# ----------------------------------------------------------------------------------------------------------------------
# A bounded attack on the port of a real server; ``python -m tests.robustness.fuzz.live`` is the long one.


@pytest.mark.realtime
@pytest.mark.interop
@pytest.mark.slow
@pytest.mark.timeout(240)
@pytest.mark.long
def test_server_survives_fuzzed_connections(tmp_path: Path) -> None:
    run_live(tmp_path, 500, 7)
