"""Factories for each kind of lock recipe, for tests that cover all kinds."""

from contextlib import suppress
from itertools import product

from trioquorum.client import TimedOut, blocking

LOCKS = {
    "lock": lambda r, client, path, **options: r.Lock(client, path, **options),
    "multilock": lambda r, client, path, **options: r.MultiLock(client, [f"{path}/a", f"{path}/b"], **options),
    "writer": lambda r, client, path, **options: r.ReadWriteLock(client, path, **options).write_lock,
    "semaphore": lambda r, client, path, **options: r.Semaphore(client, path, 1, **options),
}

LIMITS = {"lock": 1, "leader": 1, "writer": 1, "reader": 1, "one lease": 1, "two leases": 2, "three leases": 3}

OURS = list(product(LIMITS, ("kazoo", "curator")))


def block(module, client, path, kind, names, timeout=0):
    """Return a block that holds one of our recipes; ``module`` selects the async or the blocking client."""
    if "lease" in kind:
        return module.Semaphore(client, path, LIMITS[kind], names=names, timeout=timeout)
    if kind == "leader":
        return module.Election(client, path, names=names).leading(timeout=timeout)
    if kind == "lock":
        return module.Lock(client, path, names=names, timeout=timeout)
    lock = module.ReadWriteLock(client, path, names=names, timeout=timeout)
    return lock.read_lock if kind == "reader" else lock.write_lock


def admitted_beside(client, path):
    """Return those of our recipes that can be acquired at ``path`` now."""
    admitted = []
    for each in OURS:
        with suppress(TimedOut, ValueError), block(blocking, client, path, *each):
            admitted.append(each)
    return admitted
