"""The client without ``async``, for threads: scripts, notebooks, Django, Celery.

::

    with Client("127.0.0.1:2181") as client:
        client.create("/app", b"1")
        with Lock(client, "/locks/app", timeout=5) as handle:
            print(handle.fencing_token)

Each client runs the async client in a separate thread, and has every call and recipe under the same name and with the
same arguments. Any thread may use it. ``threads.py`` has the machinery.

Watchers run one after another in a second thread, and state listeners in a third. So they may block and make calls,
while the first thread keeps the session alive.

A thread cannot be cancelled. Where the async client would cancel a block because its lock is lost, a block here
continues, and ``handle.lost`` is true. From then on, every client call inside the block raises SESSIONEXPIRED, and so
does the end of the block. The client never deletes the lock's znode before the thread has left the block. After a bare
``acquire``, only calls on the lock's own client raise, and only if the znode is gone.

In a forked child, the first call opens a new session, and caches follow the tree again. Locks and candidacies remain
the parent's: in the child ``lost`` is true and ``is_leader`` is false.
"""

from trioquorum.runtime import green_threads as _green_threads

try:
    from trioquorum.client.blocking.client import Client, Reads, Transaction
except Exception:  # Trio cannot even be imported once gevent has patched the standard library.
    _green_threads.refuse_green_threads("the blocking client")
    raise

from trioquorum.client.blocking.caches import CachedCounter, ChildrenCache, Counter, NodeCache, Tree, TreeCache
from trioquorum.client.blocking.coordination import (
    Barrier,
    DoubleBarrier,
    Members,
    Partition,
    PartitionItem,
    Queue,
    TimedLease,
)
from trioquorum.client.blocking.elections import Candidacy, Election
from trioquorum.client.blocking.locks import Lock, MultiLock, ReadWriteLock, Semaphore
from trioquorum.client.core import State as State
from trioquorum.client.recipes.handles import LockHandle, current_lock
from trioquorum.errors import Code as Code, RequestFailed as RequestFailed, TimedOut as TimedOut

__all__ = [
    "Barrier",
    "CachedCounter",
    "Candidacy",
    "ChildrenCache",
    "Client",
    "Counter",
    "DoubleBarrier",
    "Election",
    "Holding",
    "KeptCounter",
    "Lock",
    "LockHandle",
    "Members",
    "MultiLock",
    "NodeCache",
    "Partition",
    "PartitionItem",
    "Queue",
    "ReadWriteLock",
    "Reads",
    "Semaphore",
    "TimedLease",
    "Transaction",
    "Tree",
    "TreeCache",
    "current_lock",
    "current_place",
]


# The names of earlier releases.
Holding = LockHandle
KeptCounter = CachedCounter
current_place = current_lock
