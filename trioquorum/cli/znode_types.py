"""Finds out which znodes are containers or have a TTL, for ``export``, ``import`` and ``acl``.

ZooKeeper's protocol does not show a znode's type. A trioquorum server reveals it through an extension of getACL
(``wire/znode_type.py``), and an older one only on its admin port.
"""

from functools import partial

import trio
from msgspec.structs import replace

from trioquorum.bulk.preflight import exists
from trioquorum.bulk.undo import CurrentZnode
from trioquorum.cli.connection import DEFAULT_HOSTS, ConnectionOptions
from trioquorum.cli.past import NoSource, PastSource, warn
from trioquorum.cli.shared import counted
from trioquorum.client import Client
from trioquorum.client.walk import call_for_each
from trioquorum.errors import ConfigError, ConnectFailed, StorageError
from trioquorum.offline.json_format import Json, describe_kind
from trioquorum.tools.monitor.admin_client import NotAllowed
from trioquorum.tools.monitor.discovery import read_instance
from trioquorum.tree.paths import parent_of
from trioquorum.wire.records import Op, PathRequest
from trioquorum.wire.znode_type import TYPE_QUERY, decode_stored_owner
from trioquorum.wire.zxid import hexadecimal


async def read_types(
    client: Client, options: ConnectionOptions, found: dict[str, CurrentZnode]
) -> dict[str, CurrentZnode]:
    """Return ``found``, whose first znode is the top, with their types, and without those deleted meanwhile.

    Types that this caller has no way to learn remain unknown, with a warning.

    Raises:
        ConfigError: an admin port should know the types, but has failed.
    """
    top = next(iter(found))
    if not await supports_type_queries(client, top):
        present, obstacle = await _read_present(client, options, top)
    else:
        owners = zip(found, await call_for_each(partial(_query_owner, client), list(found)), strict=True)
        present, obstacle = {path: describe_kind(owner) for path, owner in owners if owner is not None}, ""
    typed: dict[str, CurrentZnode] = {}
    for path, node in found.items():
        if path != top and parent_of(path) in found and parent_of(path) not in typed:
            continue
        if (now := present.get(path)) is not None and now["kind"] != "ephemeral":
            typed[path] = replace(node, kind=now["kind"], ttl_ms=now.get("ttl_ms"))
        elif obstacle or path == top or await exists(client, path):
            typed[path] = node
    if unknown := count_unknown_types(typed):
        warn(
            f"the type (persistent, container or TTL) of {counted(unknown, 'znode', grouped=True)} is unknown: "
            f"{obstacle or 'it changed meanwhile'}"
        )
    return typed


def count_unknown_types(nodes: dict[str, CurrentZnode]) -> int:
    """Return the number of znodes whose type ``read_types`` could not determine."""
    return sum(node.kind is None and not node.stat.ephemeral_owner for node in nodes.values())


async def supports_type_queries(client: Client, path: str) -> bool:
    """Return whether the client's server reveals the type of the existing znode ``path``."""
    return await _query_owner(client, path) is not None


async def query_kind(client: Client, path: str) -> str | None:
    """Return the type of a znode, as ``describe_kind`` names it, or None if the server does not reveal it."""
    owner = await _query_owner(client, path)
    return None if owner is None else str(describe_kind(owner)["kind"])


async def _query_owner(client: Client, path: str) -> int | None:
    """Return the stored owner of a znode, or None if the server does not support type queries."""
    request = PathRequest((client.chroot + path).rstrip("/") or "/").encode() + TYPE_QUERY
    return await client.call(Op.GET_ACL, request, decode_stored_owner)


async def _read_present(client: Client, options: ConnectionOptions, top: str) -> tuple[dict[str, Json], str]:
    """Return the current subtree as an admin port describes it, and the reason if that is incomplete."""
    if not options.admin and options.names() == (None, None):  # Do not fall back to the default admin port.
        options = replace(options, ensemble=DEFAULT_HOSTS)
    try:
        urls, _ = await trio.to_thread.run_sync(options.admin_ports, abandon_on_cancel=True)
    except (ConfigError, ConnectFailed):
        if options.admin or options.admin_token_file:
            raise
        urls = []
    # A file may list ports that this machine cannot reach.
    if not options.admin and not any([await read_instance(url, options.probe_tls()) for url in urls]):
        return {}, "this server does not reveal it, and no admin port of a trioquorum server was found"
    if not options.admin and options.uses_tls and not all(url.startswith("https:") for url in urls):
        options = replace(options, auth_file=None)  # HTTP would expose the password that TLS protects.
    hosts = f"{DEFAULT_HOSTS}{client.chroot}"  # With explicit admin ports, only the chroot is used.
    named = replace(options, ensemble=hosts, hosts=None, peers=None, config=None, admin=urls)
    try:
        await client.sync()
        await client.exists("/zookeeper")  # The reply to a read carries the server's last zxid.
        nodes, trailer = await PastSource(named, None, None).verified_tree(client, top, hexadecimal(client.last_zxid))
    except NotAllowed as error:
        return {}, f"{error}; specify --admin URL, with --admin-token-file or --auth-file"
    except (ConfigError, StorageError, NoSource) as error:
        raise ConfigError(
            f"cannot read which znodes are containers or have a TTL: {error}; --no-types treats all as persistent"
        ) from None
    hidden = "the admin port hides it from you; specify --admin URL and --auth-file" if trailer["hidden"] else ""
    return {node["path"]: node for node in nodes}, hidden
