"""A forked child that outlives its parent keeps neither the lock of the data directory nor a listening socket."""

import ctypes
import os
import subprocess
import sys

import pytest

from tests.kit.launcher import WITHIN_S, free_ports, peer_table
from trioquorum.errors import StorageError
from trioquorum.server.storage.disk import RealDisk

pytestmark = [pytest.mark.realtime, pytest.mark.slow]

SERVICE = """
import os, socket, sys, warnings, trioquorum
from trioquorum.client.blocking import Client
from trioquorum.config import load_peers_toml

def listens(fd):
    try:
        sock = socket.socket(fileno=fd)
    except OSError:
        return False
    found = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
    sock.detach()
    return found

kind, me = sys.argv[1:3]
if kind == "Server":
    client = Client(trioquorum.Server(load_peers_toml("peers.toml", 1, "data")).start().hosts).start()
elif kind == "cluster":
    client = trioquorum.cluster(me, [me], "data", session_timeout_ms=1000).start()
else:  # This worker forks on standby, and gets the lock afterwards.
    holder = trioquorum.cluster(me, [me], "data", session_timeout_ms=1000)
    holder.start()
    client = trioquorum.cluster(me, [me], "data", session_timeout_ms=1000).start()
client.retry(client.sync)
assert any(map(listens, range(256)))
warnings.simplefilter("ignore", DeprecationWarning)
if not os.fork():
    os.write(1, b"child %d\\n" % sum(map(listens, range(256))))
    os.read(0, 1)
    os._exit(0)
if kind == "standby":
    holder.close()
client.retry(client.sync)
os.write(1, b"parent\\n")
os._exit(0)
"""


@pytest.mark.daily
@pytest.mark.parametrize("kind", ["Server", "cluster", "standby"])
def test_service_restarts_while_its_forked_child_lives(kind, tmp_path):
    me, *ports = (f"127.0.0.1:{port}" for port in free_ports(4))
    addresses = {"quorum": f"tcp://{ports[0]}", "election": f"ws://{ports[1]}", "admin": f"http://{ports[2]}"}
    (tmp_path / "peers.toml").write_text(peer_table(1, client=f"tcp://{me}", **addresses))
    command = [sys.executable, "-c", SERVICE, kind, me]
    with subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as first:
        assert first.wait(WITHIN_S) == 0
        assert {first.stdout.readline(), first.stdout.readline()} == {b"child 0\n", b"parent\n"}
        again = subprocess.run(command, cwd=tmp_path, input=b"", capture_output=True, timeout=WITHIN_S, check=False)
        assert again.returncode == 0, again.stderr


def test_a_child_forked_without_hooks_does_not_release_the_lock_of_its_parent(tmp_path):
    with RealDisk(tmp_path) as disk:
        if not (child := ctypes.PyDLL(None).fork()):
            try:
                disk.close()
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        with pytest.raises(StorageError, match="is in use"):
            RealDisk(tmp_path)
