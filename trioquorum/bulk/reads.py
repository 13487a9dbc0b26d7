"""Reads the current state of znodes from an ensemble, as the input of a plan."""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from msgspec.structs import replace

from trioquorum.bulk.types import SEQUENCE_SUFFIX, UNFINISHED, CurrentZnode, TargetZnode
from trioquorum.client.walk import call_for_each, join
from trioquorum.errors import Code, RequestFailed
from trioquorum.tree.paths import SYSTEM, parent_of
from trioquorum.wire.records import Acl

if TYPE_CHECKING:
    from trioquorum.client.client import Client


async def read_subtree(
    client: "Client",
    top: str,
    unreadable: set[str] | None = None,
    *,
    admit: Callable[[str], bool] = lambda _: True,
    on_read: Callable[[CurrentZnode], object] = lambda _: None,
    values: bool = True,
    acls: bool = True,
) -> dict[str, CurrentZnode]:
    """Read ``top`` and those descendants that ``admit`` accepts, parents first, without the servers' own znodes.

    ``unreadable``, ``on_read``, ``values`` and ``acls`` are as for ``read_znodes``.
    """
    found: dict[str, CurrentZnode] = {}
    level = [top]
    while level:
        nodes = await read_znodes(client, level, unreadable, on_read=on_read, values=values, acls=acls)
        found |= nodes
        parents = [path for path, node in nodes.items() if node.stat.num_children]
        level = [
            path
            for parent, names in zip(parents, await call_for_each(client.get_children, parents), strict=True)
            for name in sorted(names or ())
            if client.chroot + (path := join(parent, name)) != SYSTEM and admit(path)
        ]
    return found


async def read_znodes(
    client: "Client",
    paths: Sequence[str],
    unreadable: set[str] | None = None,
    *,
    on_read: Callable[[CurrentZnode], object] = lambda _: None,
    values: bool = True,
    acls: bool = True,
) -> dict[str, CurrentZnode]:
    """Read the data, stat and ACL of those ``paths`` that exist. ``on_read`` receives each znode, and may raise.

    Without ``values``, no data is kept, and only a znode with children must be readable. Without ``acls``, every
    ACL is empty, which saves half of the requests.

    Raises:
        RequestFailed: NOAUTH: a znode is not readable. If ``unreadable`` is given, the path is added to it instead.
    """

    async def read(path: str) -> CurrentZnode | None:
        acl: list[Acl] = []
        try:
            if acls:
                acl, acl_stat = await client.get_acl(path)
                data, stat = await client.get(path) if values or acl_stat.num_children else (None, acl_stat)
                stat = replace(stat, aversion=acl_stat.aversion)
            else:
                data, stat = await client.get(path)
        except RequestFailed as error:
            if error.code is not Code.NOAUTH or unreadable is None or UNFINISHED in acl:
                raise
            unreadable.add(path)
            return None
        node = CurrentZnode(path=path, data=data if values else None, stat=stat, acl=acl)
        on_read(node)
        return node

    return {node.path: node for node in await call_for_each(read, paths) if node is not None}


async def with_parent(
    client: "Client", top: str, wanted: Mapping[str, TargetZnode], found: Mapping[str, CurrentZnode]
) -> tuple[dict[str, TargetZnode], dict[str, CurrentZnode]]:
    """If the sequential znode ``top`` is to be created, add its parent unchanged, so that its counter is advanced."""
    parent = parent_of(top)
    if top in wanted and top not in found and SEQUENCE_SUFFIX.search(top) and (stat := await client.exists(parent)):
        wanted = {parent: TargetZnode(path=parent, data=None, acl=None, keeps_acl=True), **wanted}
        found = {parent: CurrentZnode(path=parent, data=None, stat=stat, acl=[]), **found}
    return dict(wanted), dict(found)
