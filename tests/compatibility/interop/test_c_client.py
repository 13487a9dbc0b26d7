"""ZooKeeper's C client gets the same results as from Apache ZooKeeper, for every call that reaches a server."""

from pathlib import Path

import pytest

from tests.compatibility.interop.c_client.play import RECORDED, compile_client, ensemble, missing, play

pytestmark = pytest.mark.realtime


@pytest.mark.interop
@pytest.mark.slow
@pytest.mark.skipif(missing() is not None, reason=str(missing()))
def test_transcript_matches_zookeeper_recording(tmp_path: Path) -> None:
    program = compile_client(tmp_path)
    with ensemble("ours", tmp_path) as servers:
        assert play(program, servers).splitlines() == RECORDED.read_text(encoding="utf-8").splitlines()
