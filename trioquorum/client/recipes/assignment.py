"""Assigns the items of a ``Partition`` to its members. Pure.

``rebalance`` keeps every item with its previous owner, if that member is still present and lists it. Each other item
goes to the least loaded member that lists it. Items then move, one at a time, from the most loaded member to one that
lists them and has at least two fewer. Each move lowers the sum of the squared loads, so the moves end.

Members with equal lists therefore end within one item of each other. If all lists are equal, no balanced assignment is
closer to the previous one.

When a running member changes its list, only the items that it adds may move for balance, so no other is interrupted.
"""

from collections import defaultdict
from collections.abc import Collection, Container, Mapping, Sequence

Assignment = Mapping[str, Collection[str]]
"""The items of each member."""

_Listers = int
"""The members that list an item, as a bit mask of their positions."""


def rebalance(
    lists: Mapping[str, frozenset[str]], previous: Assignment, movable: Container[str] | None = None
) -> dict[str, list[str]]:
    """Give each item in the members' ``lists`` to one member that lists it, and change ``previous`` only as needed.

    With ``movable``, no other item is taken from an owner that still lists it, even if the loads stay uneven.
    """
    members = sorted(lists)
    unowned = _find_listers([lists[member] for member in members])
    loads = _Loads(len(members))
    for position, member in enumerate(members):
        for item in sorted(lists[member].intersection(previous.get(member, ()))):
            if listers := unowned.pop(item, 0):
                loads.add(position, listers if movable is None or item in movable else 1 << position, item)

    groups: defaultdict[_Listers, list[str]] = defaultdict(list)
    for item in sorted(unowned):
        groups[unowned[item]].append(item)
    for listers in sorted(groups, key=int.bit_count):  # Items with the fewest possible owners come first.
        candidates = [position for position in range(len(members)) if listers >> position & 1]
        for item in groups[listers]:
            loads.add(min(candidates, key=loads.sizes.__getitem__), listers, item)

    while loads.move_one():
        pass
    return {member: loads.items_of(position) for position, member in enumerate(members)}


def round_robin(member: str, members: Collection[str], items: Sequence[str]) -> Sequence[str]:
    """Return the share of ``member`` in its sorted ``items``, as kazoo computes it.

    The members are the names of znodes, and are ordered by the part that follows the first dash.
    """
    order = sorted(members, key=lambda node: (node.partition("-")[2], node))
    return items[order.index(member) :: len(order)]


def _find_listers(lists: Sequence[frozenset[str]]) -> dict[str, _Listers]:
    by_list: defaultdict[frozenset[str], _Listers] = defaultdict(int)
    for position, items in enumerate(lists):
        by_list[items] |= 1 << position
    listers: dict[str, _Listers] = {}
    for items, mask in by_list.items():
        for item in items:
            listers[item] = listers.get(item, 0) | mask
    return listers


class _Loads:
    """The items of each member, grouped by the members that list them, so that a move searches no single items."""

    def __init__(self, members: int) -> None:
        self.sizes = [0] * members
        self._groups: list[dict[_Listers, list[str]]] = [{} for _ in range(members)]

    def add(self, position: int, listers: _Listers, item: str) -> None:
        self._groups[position].setdefault(listers, []).append(item)
        self.sizes[position] += 1

    def items_of(self, position: int) -> list[str]:
        return sorted(item for group in self._groups[position].values() for item in group)

    def move_one(self) -> bool:
        """Move an item to a member that has at least two fewer than its owner; return False if there is none."""
        ascending = sorted(range(len(self.sizes)), key=self.sizes.__getitem__)
        for donor in reversed(ascending):
            for receiver in ascending:
                if self.sizes[donor] - self.sizes[receiver] < 2:
                    break
                for listers, group in reversed(self._groups[donor].items()):  # The donor's newest items move first.
                    if group and listers >> receiver & 1:
                        self.sizes[donor] -= 1
                        self.add(receiver, listers, group.pop())
                        return True
        return False
