"""Adds entries to a queue exactly once, in one request.

After a lost reply, the entries cannot show whether the request was executed, because a consumer may have deleted them.
So the same transaction also creates a *receipt*, a znode beside the entries, or increments the version of one that an
earlier put has left. A retry fails at that operation if the first attempt succeeded. Receipts are persistent,
because a put outlasts its session.

A process that exits without closing its client, as a forked worker does, leaves its receipts behind. So a put deletes
its receipt at once, unless it continues a series of puts. The receipts of a series are deleted when it has ended.
"""

from __future__ import annotations

from functools import partial
from typing import Final, NamedTuple

import anyio

from trioquorum.client.client import Client
from trioquorum.client.failures import Backoff
from trioquorum.client.leases.record import is_fence_failure
from trioquorum.client.recipes.retry import (
    ensure,
    remove,
    remove_by_prefix,
    retry_call,
    wait_writable,
    wait_writable_unless_ready,
)
from trioquorum.client.walk import call_for_each
from trioquorum.errors import Code, RequestFailed, TransactionFailed

RECEIPT_IDLE_S: Final = 0.25
"""A client deletes its receipts for a queue after one or two such intervals without a put."""

PUTS_BEFORE_REUSE: Final = 10
"""The number of puts at the start of a series that do not keep their receipts."""

_UNUSABLE_RECEIPT: Final = (Code.NONODE, Code.BADVERSION, Code.NOAUTH)


class _Receipt(NamedTuple):
    name: str
    version: int | None
    """None until the znode is created."""


def new_entry_prefix(client: Client, priority: int) -> str:
    """Return a unique prefix for the names of new entries."""
    # kazoo sorts by the whole name, so the name continues with the last zxid, which increases with every put.
    return f"entry-{priority:03d}-{client.last_zxid:016x}{client.unique_name()}-"


async def put_once(client: Client, path: str, values: list[bytes], priority: int) -> None:
    """Add ``values`` to the queue at ``path``. After a failure or a cancellation, remove those that were added."""
    await wait_writable_unless_ready(client)
    prefix = new_entry_prefix(client, priority)
    receipt = _SpareReceipts.take(client, path)

    async def withdraw() -> None:
        await remove_by_prefix(client, f"{path}/entries", prefix)
        await _remove_receipt(client, path, receipt.name)

    try:
        while not await _create_entries(client, path, prefix, values, receipt):
            await _remove_receipt(client, path, receipt.name)
            receipt = _new_receipt(client)
    except BaseException:
        await client.give_back(withdraw)
        raise
    _SpareReceipts.keep(client, path, _Receipt(receipt.name, 0 if receipt.version is None else receipt.version + 1))


async def _create_entries(client: Client, path: str, prefix: str, values: list[bytes], receipt: _Receipt) -> bool:
    """Create the entries; return False if a reused receipt was deleted or changed, so that none was created."""
    batch, backoff, may_be_applied = client.transaction(), Backoff(), False
    if receipt.version is None:
        batch.create(f"{path}/{receipt.name}")
    else:
        batch.set(f"{path}/{receipt.name}", b"", receipt.version)
    digits = len(str(len(values)))
    for index, data in enumerate(values):  # After 2³¹ entries, only the index makes the names unique and ordered.
        batch.create(f"{path}/entries/{prefix}{index:0{digits}d}-", data, sequence=True)
    while True:
        try:
            await batch.commit()
            return True
        except TransactionFailed as error:
            if error.at == 0 and may_be_applied and error.code in (Code.NODEEXISTS, Code.BADVERSION):
                return True
            if error.at == 0 and receipt.version is not None and error.code in _UNUSABLE_RECEIPT:
                return False
            failure = RequestFailed(error.code, error.path, error.reason) if len(values) == 1 else error
        except RequestFailed as error:
            failure, may_be_applied = error, True
        if failure.code is Code.NONODE:
            await ensure(client, f"{path}/entries")
            continue
        if failure.code is not Code.SESSIONEXPIRED or is_fence_failure(client.shared_session.lease, failure.path):
            await backoff.wait_or_raise(failure)
        await wait_writable(client)


def _new_receipt(client: Client) -> _Receipt:
    return _Receipt(f"{client.unique_name()}-put", None)


async def _remove_receipt(client: Client, path: str, name: str) -> None:
    await retry_call(partial(remove, client, f"{path}/{name}"), Code.NOAUTH)


class _SpareReceipts:
    """A client's receipts for one queue that no put is using. There are at most as many as it had puts in flight."""

    def __init__(self) -> None:
        self._receipts: list[_Receipt] = []
        self._was_used = False
        self._puts = 0

    @staticmethod
    def _key(client: Client, path: str) -> str:
        return f"receipts {client.chroot}{path}"

    @classmethod
    def take(cls, client: Client, path: str) -> _Receipt:
        """Return a spare receipt for the exclusive use of one put, or else a new one."""
        spare: _SpareReceipts | None = client.shared_session.recipe_state.get(cls._key(client, path))
        return spare._receipts.pop() if spare is not None and spare._receipts else _new_receipt(client)

    @classmethod
    def keep(cls, client: Client, path: str, receipt: _Receipt) -> None:
        """Keep the receipt of a finished put for the next one, or delete it if the series is still short."""
        session, key = client.shared_session, cls._key(client, path)
        if (spare := session.recipe_state.get(key)) is None:
            spare = session.recipe_state[key] = cls()
            session.lifecycle.release_soon(partial(spare._remove_when_idle, client, path))
        spare._was_used = True
        spare._puts += 1
        if spare._puts > PUTS_BEFORE_REUSE:
            spare._receipts.append(receipt)
        else:
            session.lifecycle.release_soon(partial(_remove_receipt, client, path, receipt.name))

    async def _remove_when_idle(self, client: Client, path: str) -> None:
        closing = client.shared_session.lifecycle.close_began
        while self._was_used and not closing.is_set():
            self._was_used = False
            with anyio.move_on_after(RECEIPT_IDLE_S):
                await closing.wait()
        del client.shared_session.recipe_state[self._key(client, path)]
        await call_for_each(partial(_remove_receipt, client, path), [each.name for each in self._receipts])
