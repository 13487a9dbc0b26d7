"""The reconnects of one service that wait for their ``Barrier`` (``zab/parking.py``; quorum-protocol §29).

Each waits independently, so that one session's unflushed write delays no other session.
"""

from collections.abc import Callable

from trioquorum.tree.data_tree import DataTree
from trioquorum.zab.parking import Barrier


class Barriers:
    """Runs callbacks at the end of the wake-up in which their barrier is reached.

    There is at most one for each key, which is a connection or a link, so the limits on those bound this queue. The
    service sets ``confirmed_round``, and calls ``release`` while ``pending`` is true.
    """

    def __init__(self, tree: DataTree) -> None:
        self.pending = False
        self.confirmed_round = 0
        self._tree = tree
        self._waiting: dict[object, tuple[Barrier, Callable[[], None]]] = {}
        self._due: dict[object, Callable[[], None]] = {}
        self._checked_round = self._checked_zxid = 0

    def is_reached(self, barrier: Barrier) -> bool:
        """Return whether this server has reached ``barrier``."""
        return barrier.is_reached(self.confirmed_round, self._tree.last_zxid)

    def add(self, key: object, barrier: Barrier, call: Callable[[], None]) -> None:
        """Schedule ``call`` for ``barrier``, in place of any other callback for ``key``."""
        self.remove(key)
        self.pending = True
        if self.is_reached(barrier):
            self._due[key] = call
        else:
            self._waiting[key] = barrier, call

    def remove(self, key: object) -> None:
        """Cancel the callback for ``key``, if there is one."""
        self._waiting.pop(key, None)
        self._due.pop(key, None)

    def release(self) -> None:
        """Run the callbacks whose barriers are reached."""
        if self._checked_round != self.confirmed_round or self._checked_zxid != self._tree.last_zxid:
            self._checked_round, self._checked_zxid = self.confirmed_round, self._tree.last_zxid
            for key in [key for key, entry in self._waiting.items() if self.is_reached(entry[0])]:
                self._due[key] = self._waiting.pop(key)[1]
        for key in list(self._due):
            call = self._due.pop(key, None)  # An earlier callback may have cancelled it.
            if call is not None:
                call()
        self.pending = bool(self._waiting or self._due)
