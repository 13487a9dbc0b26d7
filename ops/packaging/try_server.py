"""Smoke test of an installation: start a server from the command line, write, read, and query its admin port."""

import re
import signal
import socket
import subprocess
import sys
import tempfile
import urllib.request

import trio

from trioquorum.client import connect_tcp


async def write_and_read(address: str, admin: str) -> None:
    """Write a value and read it back, then fetch the metrics."""
    with trio.fail_after(60):
        async with connect_tcp(address) as client:
            await client.create("/tried", b"a value")
            assert (await client.get("/tried"))[0] == b"a value"
        with await trio.to_thread.run_sync(urllib.request.urlopen, f"{admin}/metrics") as answer:
            assert b"znode_count" in answer.read()


def main(command: str) -> None:
    """Start a server with ``command``, test it, and stop it."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        admin = f"http://127.0.0.1:{free.getsockname()[1]}"
    with tempfile.TemporaryDirectory() as folder:
        options = ["--port", "0", "--data-dir", folder, "--admin", admin]
        server = subprocess.Popen([command, "serve", *options], stderr=subprocess.PIPE, text=True)
        assert server.stderr is not None
        for line in server.stderr:
            print(line, end="")
            if ready := re.search(r"ready, clients connect to (\S+)", line):
                trio.run(write_and_read, ready[1], admin)
                server.send_signal(signal.SIGTERM)
        assert server.wait(60) == 0, "the server did not start, or did not end in order"
    print("it works")


main(sys.argv[1])
