"""Several operations in one request (client-protocol §7): atomic writes by multi, consistent reads by multiRead."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Self

import msgspec

from trioquorum.client.chroot import WHOLE_TREE, Chroot
from trioquorum.errors import Code, PeerProtocolError, RequestFailed, TransactionFailed
from trioquorum.wire.records import (
    Acl,
    ChildrenResponse,
    CreateFlag,
    CreateRequest,
    CreateTtlRequest,
    DataResponse,
    IntResponse,
    MultiHeader,
    Op,
    PathResponse,
    PathStatResponse,
    PathVersionRequest,
    PathWatchRequest,
    Perm,
    SetDataRequest,
    Stat,
    StatResponse,
)

OPEN_ACL: tuple[Acl, ...] = (Acl(Perm.ALL, "world", "anyone"),)

Result = str | Stat | None
"""Of one operation: create gives the path, set the Stat, delete and check nothing."""


END: Final = MultiHeader(-1, True, -1).encode()
"""After the last part of a request."""


class Transaction:
    """Collects operations; ``commit`` sends them, or the end of an ``async with`` block. Get one from
    ``Client.transaction``.
    """

    def __init__(
        self,
        send: Callable[[bytes], Awaitable[list[Result | Code]]],
        chroot: Chroot = WHOLE_TREE,
        note: Callable[[Kind], object] = lambda _: None,
    ) -> None:
        self._send = send
        self._note = note
        self._chroot = chroot
        self._parts: list[bytes] = []
        self._paths: list[str] = []

    async def __aenter__(self) -> Self:
        """Collect operations in a block."""
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        """Commit them, unless the block has failed."""
        if kind is None:
            await self.commit()

    def create(
        self,
        path: str,
        data: bytes | None = b"",
        *,
        acl: Sequence[Acl] | None = None,
        ephemeral: bool = False,
        sequence: bool = False,
        container: bool = False,
        ttl_ms: int | None = None,
    ) -> Self:
        """Add a create."""
        kind = Kind(ephemeral, sequence, container, ttl_ms)
        self._note(kind)
        full = self._full(path, numbered=sequence)
        return self._add(full, *create_request(full, data, acl, kind))

    def delete(self, path: str, version: int = -1) -> Self:
        """Add a delete."""
        full = self._full(path)
        return self._add(full, Op.DELETE, PathVersionRequest(full, version).encode())

    def set(self, path: str, data: bytes | None, version: int = -1) -> Self:
        """Add a write of data."""
        full = self._full(path)
        return self._add(full, Op.SET_DATA, SetDataRequest(full, data, version).encode())

    def check(self, path: str, version: int) -> Self:
        """Add a condition: ``path`` has ``version``, or nothing happens."""
        full = self._full(path)
        return self._add(full, Op.CHECK, PathVersionRequest(full, version).encode())

    def _full(self, path: str, *, numbered: bool = False) -> str:
        """What servers call it; they say which operation has a path that is none."""
        return self._chroot.full(path, numbered=numbered) if self._chroot.path else path

    def _add(self, path: str, op: Op, request: bytes) -> Self:
        self._parts += (MultiHeader(op, False, -1).encode(), request)
        self._paths.append(path)
        return self

    async def commit(self) -> list[Result]:
        """Do all of it; one result per operation.

        Raises:
            TransactionFailed: rolled back; it says which operation failed and why.
            RequestFailed: as every request.
        """
        outcome = await self._send(b"".join((*self._parts, END)))
        codes = [result for result in outcome if isinstance(result, Code)]
        if any(code is not Code.OK for code in codes):
            raise TransactionFailed(codes, self._paths)
        results = (result for result in outcome if not isinstance(result, Code))
        return [self._chroot.inside(result) if isinstance(result, str) else result for result in results]


class Kind(msgspec.Struct, frozen=True):
    """What becomes of a node that is created: see ``Client.create``."""

    ephemeral: bool = False
    sequence: bool = False
    container: bool = False
    ttl_ms: int | None = None

    def flags(self) -> int:
        """As the protocol has it.

        Raises:
            RequestFailed: BADARGUMENTS: no node is all of that.
        """
        if self.ephemeral + self.container + (self.ttl_ms is not None) > 1 or (self.container and self.sequence):
            raise RequestFailed(Code.BADARGUMENTS)
        if self.container:
            return CreateFlag.CONTAINER
        if self.ttl_ms is not None:
            return CreateFlag.PERSISTENT_SEQUENTIAL_WITH_TTL if self.sequence else CreateFlag.PERSISTENT_WITH_TTL
        return CreateFlag.EPHEMERAL * self.ephemeral | CreateFlag.PERSISTENT_SEQUENTIAL * self.sequence


def create_request(
    path: str, data: bytes | None, acl: Sequence[Acl] | None, kind: Kind, plain: Op = Op.CREATE
) -> tuple[Op, bytes]:
    """The request of a create, which is ``plain`` unless the node is special; no ACL means open to everybody."""
    open_to, flags = list(OPEN_ACL if acl is None else acl), kind.flags()
    if kind.ttl_ms is not None:
        return Op.CREATE_TTL, CreateTtlRequest(path, data, open_to, flags, kind.ttl_ms).encode()
    return Op.CREATE_CONTAINER if kind.container else plain, CreateRequest(path, data, open_to, flags).encode()


def code_of(error: int) -> Code:
    """The result code; SYSTEMERROR for one that nobody knows."""
    return Code(error) if error in _CODES else Code.SYSTEMERROR


def decode_results(data: bytes, at: int) -> tuple[list[Result | Code], int]:
    """The body of a multi's reply: one result per operation, or one code per operation when it was rolled back.

    Raises:
        PeerProtocolError: truncated, or a result no write has.
    """
    results: list[Result | Code] = []
    while True:
        header, at = MultiHeader.decode_from(data, at)
        if header.done:
            return results, at
        if header.type == Op.ERROR:
            error, at = IntResponse.decode_from(data, at)
            results.append(code_of(error.value))
        elif header.type == Op.CREATE:
            created, at = PathResponse.decode_from(data, at)
            results.append(created.path)
        elif header.type == Op.CREATE2:
            created2, at = PathStatResponse.decode_from(data, at)
            results.append(created2.path)
        elif header.type == Op.SET_DATA:
            written, at = StatResponse.decode_from(data, at)
            results.append(written.stat)
        elif header.type in (Op.DELETE, Op.CHECK):
            results.append(None)
        else:
            raise PeerProtocolError(f"multi result of type {header.type}")


_CODES = frozenset(int(code) for code in Code)


# A multiRead: many reads in one request, all of the same moment (client-protocol §7).

Found = tuple[bytes | None, Stat] | list[str] | Code
"""Of one read: data and Stat, the names of the children, or why there is neither."""


def decode_found(data: bytes, at: int) -> tuple[list[Found], int]:
    """The body of a multiRead's reply.

    Raises:
        PeerProtocolError: truncated, or a result no read has.
    """
    found: list[Found] = []
    while True:
        header, at = MultiHeader.decode_from(data, at)
        if header.done:
            return found, at
        if header.type == Op.GET_DATA:
            value, at = DataResponse.decode_from(data, at)
            found.append((value.data, value.stat))
        elif header.type == Op.GET_CHILDREN:
            names, at = ChildrenResponse.decode_from(data, at)
            found.append(names.children or [])
        elif header.type == Op.ERROR:
            error, at = IntResponse.decode_from(data, at)
            found.append(code_of(error.value))
        else:
            raise PeerProtocolError(f"multiRead result of type {header.type}")


class Reads:
    """Collects reads; ``fetch`` sends them. Get one from ``Client.reads``."""

    def __init__(self, send: Callable[[bytes], Awaitable[list[Found]]], chroot: Chroot) -> None:
        self._send = send
        self._chroot = chroot
        self._parts: list[bytes] = []

    def get(self, path: str) -> Self:
        """Add a read of data and Stat."""
        return self._add(Op.GET_DATA, path)

    def get_children(self, path: str) -> Self:
        """Add a read of the children's names."""
        return self._add(Op.GET_CHILDREN, path)

    def _add(self, op: Op, path: str) -> Self:
        self._parts += (MultiHeader(op, False, -1).encode(), PathWatchRequest(self._chroot.full(path), False).encode())
        return self

    async def fetch(self) -> list[Found]:
        """Read all of it; one result for each, which is the code where there is nothing to read.

        Raises:
            RequestFailed: as every request; UNIMPLEMENTED by servers before 3.6.
        """
        return await self._send(b"".join((*self._parts, END)))
