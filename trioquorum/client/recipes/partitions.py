"""The division of items among the members of a group.

| znode                  | content                                                                        |
|------------------------|--------------------------------------------------------------------------------|
| ``PATH/party/MEMBER``  | ephemeral; the member's list of items                                          |
| ``PATH/assignment``    | for each member of the party, the positions of its items in its own list       |
| ``PATH/locks/ITEM``    | the lock that the item's owner holds                                           |

Every member works on the items that the stored assignment gives it. When that assignment names other members than the
party has, the first member computes the next one. The others do so after a delay, in case the first one is dead.

The assignment is read before the party, and replaced only if its version is unchanged. So no member can replace it with
one for an older party. Only the locks exclude a second owner, whatever the assignment says.

kazoo's ``SetPartitioner`` and earlier releases share the party and the locks. They publish no items and compute their
own share, so while one of them is present, the stored assignment follows their rule.
"""

import math
import zlib
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Final, TypeVar

import anyio
import msgspec

from trioquorum.client.client import Client
from trioquorum.client.recipes.assignment import rebalance, round_robin
from trioquorum.client.recipes.locks import Lock
from trioquorum.client.recipes.members import Membership
from trioquorum.client.recipes.retry import ensure, retry_across_sessions, retry_call, watch_for_change
from trioquorum.client.recipes.stoppable import Stoppable
from trioquorum.client.recipes.waiters import describe
from trioquorum.client.tasks import cancel_scope, task_group
from trioquorum.errors import Code

T = TypeVar("T")

PUBLISHER: Final = "__items__"
"""Marks the znode of a member that publishes its items. It precedes the first dash, so kazoo ignores it."""

TAKEOVER_S: Final = 0.5
"""How long a member waits for each member before it to replace an outdated assignment."""

Shares = dict[str, list[int]]
"""A stored assignment: for each member, the positions of its items in its published list."""


def collect_items(items: Iterable[str]) -> tuple[str, ...]:
    """Return the items of a ``Partition``."""
    if isinstance(items, str):
        raise TypeError(f"Partition needs a list of items, not the string {items!r}")
    return tuple(items)


class Partition(Stoppable):
    """Divides ``items`` among the current members, and rebalances when they change. Each item has one owner at a time.

    Items are strings, such as the names of shards: ``await Partition(client, "/shards", ["a", "b", "c"]).run(work)``.
    The znodes at ``path`` stay until you delete them.

    The members may pass different ``items``. Each item goes to one of the members that list it, and members with equal
    lists get the same number of items, to within one. When a member joins or leaves, only the items that must move are
    interrupted. Each member stores its list in one znode, so the compressed list must fit into a request, which is
    enough for about 40,000 random UUIDs.

    kazoo's ``SetPartitioner`` and members of trioquorum 0.10.0 can share the path. While one of them is present, all
    members deal out their own sorted lists in turn. The lists must then be equal, and any change can move most items.
    """

    def __init__(self, client: Client, path: str, items: Iterable[str], *, name: str = "") -> None:
        if "/" in name:
            raise ValueError(f"a member's name is part of a znode name, so it cannot contain a slash: {name!r}")
        super().__init__()
        self._client = client
        self._path = path
        self._items = sorted(set(collect_items(items)))
        self._name = name

    async def run(self, work: Callable[[str], Awaitable[object]]) -> None:
        """Join the group, and run ``work(item)`` concurrently for every item of this member, until ``stop`` is called.

        ``work`` is your async function that processes one item. When the item is reassigned to another member, that
        call is cancelled, and the new owner starts only after it has ended. Inside the function, ``current_lock()``
        returns a handle with the item's fencing token.

        If your function returns, this member keeps the item assigned, but does not call the function for it again
        unless the item is reassigned and later comes back. If the function raises, its calls for the other items are
        cancelled, and ``run`` raises the exception.
        """
        with self._running(), self._cancelled_by_stop():
            if not self._stopping:
                await self._take_part(work)

    def stop(self) -> None:
        """Cancel the work on all items, and make this object's ``run`` calls return. If none is running, stop the next.

        ``run`` returns once the work has ended, and the member has left the group.
        """
        super().stop()

    async def _take_part(self, work: Callable[[str], Awaitable[object]]) -> None:
        suffix = f"{PUBLISHER}-{self._name or self._client.unique_name()}"
        member = Membership(self._client, f"{self._path}/party", suffix, _encode([f"{it}" for it in self._items]))
        owned: dict[str, anyio.CancelScope] = {}
        # After an expiry, no znode makes an item's next call wait for the cleanup of its previous one.
        turns: defaultdict[str, anyio.Lock] = defaultdict(partial(anyio.Lock, fast_acquire=True))

        async def hold(item: str, session: Client) -> None:
            async with turns[item], Lock(session, f"{self._path}/locks/{item}").held(self._name.encode()):
                await work(item)

        async def process(item: str, scope: anyio.CancelScope) -> None:
            with anyio.CancelScope(shield=True), scope:  # On asyncio, the task group would cancel every ``await``.
                await retry_across_sessions(self._client, partial(hold, item))

        def own(shares: Shares) -> None:
            assigned = dict.fromkeys(_select(self._items, shares.get(member.node, ())))
            for item in [item for item in owned if item not in assigned]:
                owned.pop(item).cancel()
            for item in assigned:
                if item not in owned:
                    owned[item] = cancel_scope()
                    tasks.start_soon(process, item, owned[item])

        async with member._running_during_block(wait=True), task_group() as tasks:
            try:
                await retry_across_sessions(self._client, partial(_Assigner(self._path, member).follow, own))
            finally:
                for scope in owned.values():
                    scope.cancel()


class _Assigner:
    """Follows the stored assignment for one member, and replaces it when it is outdated."""

    def __init__(self, path: str, member: Membership) -> None:
        self._party = f"{path}/party"
        self._assignment = f"{path}/assignment"
        self._member = member
        self._lists: dict[str, _ItemList] = {}  # A member's list never changes, so it is read once.

    async def follow(self, on_shares: Callable[[Shares], None], session: Client) -> None:
        """Pass each stored assignment to ``on_shares``, until the session ends."""
        while True:
            with watch_for_change(session, self._assignment, self._party) as change:
                stored = await retry_call(partial(session.get, self._assignment, change.seen), Code.NONODE)
                members = await retry_call(partial(session.get_children, self._party, change.seen), Code.NONODE)
                if stored is None or members is None:
                    await ensure(session, self._assignment if stored is None else self._party)
                    continue
                if shares := _decode(stored[0], Shares) or {}:
                    on_shares(shares)
                with anyio.move_on_after(self._delay_s(shares, members)) as delay:
                    await change.wait()
                if delay.cancelled_caught and await self._read_lists(session, members):
                    data = _encode(self._assign(shares, members))
                    write = partial(session.set, self._assignment, data, stored[1].version)
                    await retry_call(write, Code.BADVERSION, Code.NONODE)

    def _delay_s(self, shares: Shares, members: list[str]) -> float:
        """Return the time after which this member replaces the assignment, unless something changes before."""
        if shares.keys() == set(members) or self._member.node not in members:
            return math.inf
        return TAKEOVER_S * sum(_is_publisher(each) and each < self._member.node for each in members)

    async def _read_lists(self, session: Client, members: list[str]) -> bool:
        """Update the lists of the members that publish one; return False if one of them has left meanwhile."""
        publishers = list(filter(_is_publisher, members))
        self._lists = {node: self._lists[node] for node in publishers if node in self._lists}
        by_data = {each.data: each for each in self._lists.values()}  # Members with equal lists share one object.
        for node in await describe(session, self._party, [each for each in publishers if each not in self._lists]):
            if node.data not in by_data:
                by_data[node.data] = _ItemList(node.data)
            self._lists[str(node)] = by_data[node.data]
        return len(self._lists) == len(publishers)

    def _assign(self, previous: Shares, members: list[str]) -> Shares:
        lists = self._lists
        if len(lists) < len(members):
            owned = {node: list(round_robin(node, members, each.items)) for node, each in lists.items()}
        else:
            before = {node: _select(each.items, previous.get(node, ())) for node, each in lists.items()}
            owned = rebalance({node: each.as_set for node, each in lists.items()}, before)
        return {node: [lists[node].positions[item] for item in owned.get(node, ())] for node in sorted(members)}


class _ItemList:
    """The list that a member has published in ``data``."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.items = _decode(data, list[str]) or []
        self.as_set = frozenset(self.items)
        self.positions = {item: position for position, item in enumerate(self.items)}


def _is_publisher(node: str) -> bool:
    return node.partition("-")[0].endswith(PUBLISHER)


def _select(items: Sequence[str], positions: Iterable[int]) -> list[str]:
    return [items[position] for position in positions if 0 <= position < len(items)]


def _encode(value: object) -> bytes:
    return zlib.compress(msgspec.json.encode(value))


def _decode(data: bytes | None, kind: type[T]) -> T | None:
    """Return the value in a znode's data, or None if the znode is empty or was overwritten with something else."""
    try:
        return msgspec.json.decode(zlib.decompress(data or b""), type=kind)
    except zlib.error, msgspec.DecodeError:
        return None
