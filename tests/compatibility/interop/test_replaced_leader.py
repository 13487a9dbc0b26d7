"""Clients of a trioquorum server that still follows a ZooKeeper leader, which was replaced without noticing."""

import socket
import struct
from contextlib import suppress

import pytest

from tests.kit.launcher import HOST, WITHIN_S, four_letter, java_missing, wait_until
from tests.kit.mixed import MixedEnsemble
from tests.kit.raw_clients import connect_frame, exists, request, text
from trioquorum.wire.records import Op

pytestmark = [
    pytest.mark.realtime,
    pytest.mark.interop,
    pytest.mark.nightly,
    pytest.mark.skipif(java_missing() is not None, reason=str(java_missing())),
]

OBSERVER = 4
TIMEOUT_MS = 60_000
SYNC = request(1, Op.SYNC, text("/"))


def receive(sock):
    """Return the next frame, which is empty if the server has closed the connection."""
    with suppress(ConnectionError):
        size = int.from_bytes(sock.recv(4, socket.MSG_WAITALL))
        return sock.recv(size, socket.MSG_WAITALL)
    return b""


@pytest.mark.parametrize("reconnects", [False, True], ids=["sync", "reconnect"])
def test_read_does_not_miss_a_write_of_the_next_leader(tmp_path, reconnects):
    def dial():
        sock = socket.create_connection((HOST, ensemble.ports[OBSERVER]), WITHIN_S)
        sock.settimeout(None)  # MSG_WAITALL needs a blocking socket.
        return sock

    kinds = {1: "ours", 2: "ours", 3: "java", OBSERVER: "ours"}
    options = {"observers": [OBSERVER], "own_lines": {3: ["tickTime=4000"], OBSERVER: ["syncLimit=100"]}}
    with MixedEnsemble(tmp_path, kinds, [f"maxSessionTimeout={TIMEOUT_MS}"], **options) as ensemble:
        ensemble.start(3)
        wait_until("ZooKeeper", lambda: four_letter(ensemble.ports[3], "ruok"))
        ensemble.start(1, 2, OBSERVER).wait_serving()
        assert ensemble.leader() == 3
        with dial() as first, dial() as second:
            first.sendall(connect_frame(TIMEOUT_MS))
            session, password = struct.unpack_from(">q4x16s", receive(first), 8)
            resume = connect_frame(TIMEOUT_MS, session, password)
            second.sendall(resume + SYNC)
            assert receive(second)
            assert receive(second).endswith(text("/"))

            ensemble.pause(3)
            wait_until("the next leader", lambda: {ensemble.mode(1), ensemble.mode(2)} == {"leader", "follower"})
            writer = ensemble.client(1)
            writer.create("/new")
            writer.stop()
            writer.close()
            with dial() if reconnects else second as reader:
                reader.sendall((resume if reconnects else SYNC) + exists(2, "/new"))
                ensemble.resume(3)
                assert [receive(reader), receive(reader)] == [b"", b""]
