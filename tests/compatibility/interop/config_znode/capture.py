"""Starts the servers of each row in turn, and records how clients read ``/zookeeper/config`` from the first one.

This program runs in network and mount namespaces of its own, where the manual's addresses and the containers' names
belong to the loopback interface. All servers run in this process, because a process for each would take minutes.
It reads ``rows.json`` and writes ``captures.json`` in its working directory.
"""

import json
import re
import subprocess
from contextlib import asynccontextmanager
from pathlib import Path

import trio
from kazoo.client import KazooClient

import trioquorum
from tests.compatibility.interop.config_znode.rows import KEY_FILE, Row
from tests.kit.certificates import Authority, peer_transports
from tests.kit.launcher import WITHIN_S
from trioquorum.client import connect_tcp
from trioquorum.client.recipes import NodeCache
from trioquorum.config import load_peers_toml
from trioquorum.config.zookeeper.zoo_cfg import load_zoo_cfg
from trioquorum.events import Established, Events
from trioquorum.server.peer.run import Surroundings, serve
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.testing import ZooKeeper
from trioquorum.transport import Transports

PATH = "/zookeeper/config"
NETWORK = """
mount --bind hosts /etc/hosts
ip link set lo up
ip address add 10.0.0.1/24 dev lo
for id in 1 2 3; do ip address add fd00::$id/128 dev lo nodad; done
"""


def load_config(row, sid):
    """Return the configuration of one server of the row."""
    file = Path(row.kind)
    if row.kind == "peers.toml":
        file.write_text(row.text if sid == 1 else row.text.replace("client_processes = 1", ""))
        return load_peers_toml(file, sid, "data")
    # The servers share one machine, so they cannot all listen on the wildcard address.
    lines = ["dataDir=data", "initLimit=10", "syncLimit=5", row.text.replace("quorumListenOnAllIPs=true", "")]
    lines += [f"{key}Address=10.0.0.{sid}" for key in re.findall(r"(?m)^((?:secureC|c)lientPort)=", row.text)]
    file.write_text("\n".join(lines))
    return load_zoo_cfg(file, my_id=sid, environment={})[0]


@asynccontextmanager
async def run_servers(row):
    """Run the row's servers, and yield the address to which clients connect."""
    if row.kind == "test ensemble":
        with ZooKeeper(3) as ensemble:
            yield ensemble.address(1)
    elif row.kind == "cluster()":
        async with trioquorum.cluster("127.0.0.1:2891", ["127.0.0.1:2891"], "cluster-data") as client:
            await client.retry(client.sync)
            yield f"127.0.0.1:{int(await trio.Path('cluster-data/client-port').read_text())}"
    else:
        ids = [int(sid) for sid in re.findall(r"(?m)^(?:id = |server\.)(\d+)", row.text)]
        established = trio.Event()

        def notice(event):
            if isinstance(event, Established):
                established.set()

        async with trio.open_nursery() as nursery:
            for sid in ids or [1]:
                transports = peer_transports(token="t" * 32) if "ws://" in row.text else Transports()
                disk = MemoryDisk()
                env = Surroundings(transports=transports, disks=(disk, disk))
                await nursery.start(serve, load_config(row, sid), Events(notice) if sid == 1 else Events(), env)
            await established.wait()  # Clients that come earlier would wait before their next attempt.
            yield row.address
            nursery.cancel_scope.cancel()


def read_with_kazoo(address, uses_tls):
    """Return the replies to getData without and with a watch, which kazoo passes on unchanged."""
    client = KazooClient(address, use_ssl=uses_tls, ca="ca.pem")
    client.start(WITHIN_S)
    try:
        (unwatched, stat), (watched, watched_stat) = client.get(PATH), client.get(PATH, lambda _: None)
    finally:
        client.stop()
        client.close()
    assert watched_stat == stat
    return {"unwatched": unwatched.decode(), "watched": watched.decode(), "stored length": stat.dataLength}


async def read_with_our_client(address, tls):
    """Return the data that each kind of read gives to a user of our client."""

    def watch(_):
        pass

    async with connect_tcp(address, tls=tls) as client, connect_tcp(f"{address}/zookeeper", tls=tls) as chrooted:
        async with NodeCache(client, PATH).kept() as cache:
            cached = cache.get(PATH).data
        reads = {
            "get": (await client.get(PATH))[0],
            "get with a watch": (await client.get(PATH, watch))[0],
            "get below a chroot": (await chrooted.get("/config", watch))[0],
            "get_config with a watch": (await chrooted.get_config(watch))[0].encode(),
            "multi-read": (await client.reads().get(PATH).fetch())[0][0],
            "cache": cached,
        }
    return {name: data.decode() for name, data in reads.items()}


async def capture(row, authority):
    with trio.fail_after(WITHIN_S):
        async with run_servers(row) as address:
            ours = await read_with_our_client(address, authority.client() if row.uses_tls else None)
            return {"ours": ours} | await trio.to_thread.run_sync(read_with_kazoo, address, row.uses_tls)


def main():
    subprocess.run(["sh", "-ec", NETWORK], check=True)
    authority = Authority(Path())
    authority.issue(KEY_FILE, "10.0.0.1")
    captures = {}
    for name, fields in json.loads(Path("rows.json").read_text()).items():
        print("capturing", name, flush=True)
        captures[name] = trio.run(capture, Row(*fields), authority)
    Path("captures.json").write_text(json.dumps(captures))


if __name__ == "__main__":
    main()
