"""A consumer's claim on a queue entry, and the entry's count of deliveries.

The count is kept in the entry's own Stat, so that it needs no znode that a consumer of another library would leave
behind, and the read of the entry's data returns it. The transaction that claims an entry also creates and deletes a
child of it, which adds 2 to its ``cversion``. To cancel that delivery, the transaction that releases the claim writes
the entry's data again, which adds 1 to its ``version``.

The entry's ACL or a hard quota can forbid that child. A consumer without a limit then makes an uncounted claim.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from trioquorum.client.client import Client
from trioquorum.client.core import Request
from trioquorum.client.failures import Backoff
from trioquorum.client.recipes.retry import remove, retry_call
from trioquorum.client.tasks import task_group
from trioquorum.client.transaction import END, Kind, Transaction, create_request, decode_create2_results, decode_results
from trioquorum.errors import Code, LocalProtocolError, RequestFailed, TransactionFailed
from trioquorum.wire.records import DataResponse, Op, PathStatResponse, PathWatchRequest, Stat

_CANNOT_COUNT: Final = (Code.NOAUTH, Code.QUOTAEXCEEDED, Code.NOCHILDRENFOREPHEMERALS)


def stored_deliveries(entry: Stat) -> int:
    """Return the number of deliveries that consumers have counted in the Stat of an entry."""
    return entry.cversion // 2 - entry.version


class EntryClaim:
    """The claim on an entry of the queue at ``queue``: an ephemeral znode whose data is unique to one consumer task."""

    def __init__(self, session: Client, queue: str, *, must_count: bool) -> None:
        self.session = session
        self.queue = queue
        self.name = ""
        """The name of the entry that was claimed or tried last."""
        self.distrusts_index = False
        """True once an index has had no entry for this consumer, which then lists the entries to ensure progress."""
        self.entry: tuple[bytes | None, Stat] | None = None
        """The data and Stat of the claimed entry, if they were read together with the claim."""
        self.czxid = 0
        """The creation zxid of the claim, if it is known and the session may defer its watch; otherwise 0."""
        self._consume: Request[Any] | None = None
        self._data = session.unique_name().encode()
        self._owned: bool | None = False  # None while a create or delete may be in flight
        self._candidates: list[str] = []  # the entries whose claims may be this consumer's
        self._must_count = must_count
        self._is_counted = True

    @property
    def path(self) -> str:
        """The path of the claim's znode."""
        return self._claim_path(self.name)

    @property
    def entry_path(self) -> str:
        """The path of the claimed entry."""
        return f"{self.queue}/entries/{self.name}"

    def count_deliveries(self, entry: Stat) -> int:
        """Return the deliveries of the claimed entry, including the present one."""
        return max(1, stored_deliveries(entry) + (0 if self._is_counted else 1))

    def _claim_path(self, name: str) -> str:
        return f"{self.queue}/taken/{name}"

    def _add_claim(self, batch: Transaction, name: str, create: Op = Op.CREATE) -> Transaction:
        """Add the operations that claim an entry and count its delivery. They fail if it is claimed or gone."""
        entry = f"{self.queue}/entries/{name}"
        if self._is_counted:  # The marker comes first, so that a quota needs space for only one znode at a time.
            batch.create(marker := f"{entry}/delivery").delete(marker)
        else:
            batch.check(entry, -1)
        full, acl = batch._server_path(self._claim_path(name)), self.session.shared_session.default_acl
        return batch._add(full, *create_request(full, self._data, acl, Kind(ephemeral=True), create))

    async def acquire(self, names: list[str], *, expects_success: bool = False) -> bool:
        """Try to claim the first unclaimed one of the entries ``names``; return whether this consumer has one.

        With ``expects_success``, a single entry is read in the same round trip, which is wasted if the claim fails.
        """
        self._is_counted = True
        try:
            return await self._attempt(names, expects_success)
        except RequestFailed as error:
            if self._must_count or error.code not in _CANNOT_COUNT:
                raise
        self._is_counted = False
        return await self._attempt(names, expects_success)

    async def _attempt(self, names: list[str], expects_success: bool) -> bool:
        self.name, self._candidates, self._owned = names[0], list(names), None
        self.entry, self.czxid = None, 0
        if len(names) > 1:
            return await self._acquire_first(names)

        async def commit() -> object:
            batch = self.session.transaction()
            batch._send = partial(self._send_claim, expects_success)
            create = Op.CREATE2 if self.session._core.may_defer_watches else Op.CREATE
            return await self._add_claim(batch, self.name, create).commit()

        try:
            results = await retry_call(commit, Code.NODEEXISTS, Code.NONODE)
        except TransactionFailed as error:
            raise RequestFailed(error.code, error.path, error.reason) from None
        self._owned = results is not None or await self._owns_node()
        return self._owned

    async def _send_claim(self, reads_entry: bool, body: bytes) -> list[Any]:
        """Send the transaction that claims the entry. The read must follow it, because its Stat has the count."""
        session, path = self.session, self.session._chroot.full(self.entry_path)
        claim = Request(Op.MULTI, body, decode_create2_results)
        read = Request(Op.GET_DATA, PathWatchRequest(path, False).encode(), DataResponse.decode_from)
        if not await session.shared_session.request_together((claim, read) if reads_entry else (claim,), session._core):
            return await session._commit(body)
        results = claim.outcome()
        if isinstance(results[-1], PathStatResponse):
            self.czxid = results[-1].stat.czxid
        if reads_entry and read.error is None and not isinstance(results[-1], Code):
            self.entry = read.result.data, read.result.stat
        return results

    async def _acquire_first(self, names: list[str]) -> bool:
        """Send one transaction per entry without waiting. Each also deletes the ticket, so at most one succeeds."""
        await retry_call(partial(self.session.create, self._ticket, ephemeral=True), Code.NODEEXISTS, Code.NONODE)
        unsent = iter(names)
        refusals: list[RequestFailed] = []

        async def try_next() -> None:
            name = next(unsent)  # Tasks may start in any order.
            try:
                await self._add_claim(self.session.transaction().delete(self._ticket), name).commit()
            except TransactionFailed as error:
                self._candidates.remove(name)
                if error.code in _CANNOT_COUNT:
                    refusals.append(RequestFailed(error.code, error.path, error.reason))
            except RequestFailed:
                tasks.cancel_scope.cancel()  # Otherwise a later entry could be claimed first, on the next connection.

        async with task_group() as tasks:
            for _ in names:
                tasks.start_soon(try_next)
        if not (is_owned := await self._resolve_outcome()) and refusals:
            raise refusals[0]
        return is_owned

    @property
    def _ticket(self) -> str:
        return f"{self.path}-{self._data.decode()}"

    async def _resolve_outcome(self) -> bool:
        # A read may overtake a write in flight. Another write cannot, even if there is no ticket to delete.
        await remove(self.session, self._ticket)
        self._owned = await self._owns_node()
        return self._owned

    async def _owns_node(self) -> bool:
        for name in self._candidates:
            found = await retry_call(
                partial(self.session.get, self._claim_path(name)), Code.NONODE, Code.SESSIONEXPIRED
            )
            if found is not None and found[0] == self._data:
                self.name = name
                return True
        return False

    def distrust(self) -> None:
        """Make a release verify the claim first, because another consumer's may have replaced it."""
        if self.name:
            self._owned = None

    def _add_consume(self) -> Transaction:
        return self.session.transaction().delete(self.entry_path).delete(self.path)

    def make_consume(self) -> Request[Any]:
        """Return the request of ``try_consume``, for a caller that sends it itself, and calls that if it fails."""
        self._consume = Request(Op.MULTI, b"".join((*self._add_consume()._parts, END)), decode_results)
        return self._consume

    async def try_consume(self) -> bool:
        """Delete the entry and the claim in one request, without retrying; return whether that was confirmed."""
        self._owned = None
        if self._consume is not None and self._consume.xid:  # A second request could delete another consumer's claim.
            return False
        with suppress(RequestFailed):
            await self._add_consume().commit()
            self._owned = False
        return self._owned is not None

    async def release(self, add_writes: Callable[[Transaction], Awaitable[object]] | None = None) -> None:
        """Delete the claim if this consumer owns it, atomically with the writes that ``add_writes`` adds.

        Those writes are dropped if a znode that they need is gone.
        """
        backoff = Backoff()
        while True:
            if self._owned is None:
                await self._resolve_outcome()
            if not self._owned:
                return
            self._owned = None
            try:
                if add_writes is None:
                    await self.session.delete(self.path)
                else:
                    await add_writes(batch := self.session.transaction())
                    await batch.delete(self.path).commit()
            except RequestFailed as error:
                if error.code is Code.NONODE and add_writes is not None:
                    add_writes = None
                    continue
                if error.code not in (Code.NONODE, Code.SESSIONEXPIRED):
                    await backoff.wait_or_raise(error)
                    continue
            self._owned = False

    async def release_uncounted(self) -> None:
        """Release the claim, and cancel its delivery. If the servers refuse that write, the delivery stays counted."""

        async def cancel_delivery(batch: Transaction) -> None:
            data, stat = await self.session.get(self.entry_path)
            batch.set(self.entry_path, data, stat.version)

        try:
            await self.release(cancel_delivery if self._is_counted else None)
        except RequestFailed, LocalProtocolError:
            await self.release()
