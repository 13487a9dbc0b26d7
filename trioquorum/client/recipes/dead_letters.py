"""The dead letters of a queue: the entries that have used up their deliveries.

Each is a child of ``PATH/dead``, where kazoo and earlier releases never look. Its data is one line of JSON with the
count and the error, followed by the entry's data. One transaction moves an entry in either direction.
"""

import traceback
from functools import partial
from typing import Final

import msgspec

from trioquorum.client.callbacks import LOGGER
from trioquorum.client.client import Client
from trioquorum.client.recipes.queue_claims import EntryClaim
from trioquorum.client.recipes.queue_index import sort_key
from trioquorum.client.recipes.queue_puts import new_entry_prefix
from trioquorum.client.recipes.retry import ensure, retry_call
from trioquorum.client.recipes.waiters import Contender, describe
from trioquorum.client.transaction import Transaction
from trioquorum.errors import Code, LocalProtocolError, RequestFailed, leaves
from trioquorum.wire.records import Acl, Perm

ERROR_CHARS_MAX: Final = 1000

NO_ERROR_REPORTED: Final = "no error was reported: the consumer may have crashed or lost its session"


class DeadLetter(msgspec.Struct, frozen=True):
    """An entry that a ``Queue`` has set aside, because it has used up its deliveries."""

    name: str
    """The name of the letter's znode, which identifies it within its queue."""
    data: bytes
    """The entry's data."""
    deliveries: int
    """How often the entry was delivered."""
    error: str
    """The type and message of the exception that ended the last delivery, or a note that none was reported."""


class _Header(msgspec.Struct):
    deliveries: int
    error: str


def describe_error(error: BaseException) -> str:
    """Return the type and message of an exception, or of each one in a group."""
    lines = (line for each in leaves(error) for line in traceback.format_exception_only(each))
    return "".join(lines).strip()[:ERROR_CHARS_MAX].encode(errors="backslashreplace").decode()


async def move_to_dead_letters(claim: EntryClaim, data: bytes, deliveries: int, error: str) -> None:
    """Replace a claimed entry with a dead letter, and release the claim.

    If the servers refuse the letter, the claim is kept, so that the entry neither is lost nor stops other consumers.
    """
    session, folder = claim.session, f"{claim.queue}/dead"
    letter = msgspec.json.encode(_Header(deliveries, error)) + b"\n" + data
    prefix = new_entry_prefix(session, sort_key(claim.name)[0])

    async def move(batch: Transaction) -> None:
        await session.ensure(folder)
        acl = await _read_acl_for_copy(session, claim.entry_path)
        batch.delete(claim.entry_path).create(f"{folder}/{prefix}", letter, acl=acl, sequence=True)

    LOGGER.warning("moving %s to the dead letters after delivery %d: %s", claim.entry_path, deliveries, error)
    try:
        await claim.release(move)
    except (RequestFailed, LocalProtocolError) as refusal:
        problem = "cannot move %s to the dead letters, so it stays claimed until this client's session ends: %s"
        LOGGER.error(problem, claim.entry_path, refusal)


async def read_dead_letters(client: Client, queue: str) -> list[DeadLetter]:
    """Return the dead letters of the queue at ``queue``, oldest first."""
    names = await retry_call(partial(client.get_children, f"{queue}/dead"), Code.NONODE) or []
    names.sort(key=lambda name: sort_key(name)[1:])
    return [_parse(each) for each in await describe(client, f"{queue}/dead", names)]


def _parse(znode: Contender) -> DeadLetter:
    line, _, data = znode.data.partition(b"\n")
    try:
        header = msgspec.json.decode(line, type=_Header)
    except msgspec.DecodeError, UnicodeDecodeError:
        return DeadLetter(str(znode), znode.data, 0, "this znode was not written by a queue")
    return DeadLetter(str(znode), data, header.deliveries, header.error)


def letter_path(queue: str, letter: DeadLetter) -> str:
    """Return the path of a dead letter's znode."""
    if not isinstance(letter, DeadLetter):
        raise TypeError(f"expected a DeadLetter from dead_letters(), not {letter!r}")
    return f"{queue}/dead/{letter.name}"


async def move_to_entries(client: Client, queue: str, letter: DeadLetter) -> None:
    """Replace a dead letter with a new entry of the same priority. Do nothing if the letter is gone."""
    path = letter_path(queue, letter)

    async def move() -> None:
        acl = await _read_acl_for_copy(client, path)
        entry = f"{queue}/entries/{new_entry_prefix(client, sort_key(letter.name)[0])}"
        await client.transaction().delete(path).create(entry, letter.data, acl=acl, sequence=True).commit()

    while await _exists_after_sync(client, path):
        await ensure(client, f"{queue}/entries")
        await retry_call(move, Code.NONODE)


async def _exists_after_sync(client: Client, path: str) -> bool:
    await retry_call(client.sync)  # Another client may have listed the letter, on a server that is ahead of this one.
    return await retry_call(partial(client.exists, path)) is not None


async def _read_acl_for_copy(client: Client, path: str) -> list[Acl]:
    """Return the ACL for a copy of the znode ``path``, which must not make private data readable.

    The servers hide the password hashes from a client that is no administrator of the znode. Such entries cannot be
    copied, so the client's own logins replace them, unless everybody may read the znode.
    """
    acl, _ = await client.get_acl(path)
    visible = [each for each in acl if not (each.scheme == "digest" and (each.id or "").endswith(":x"))]
    if visible == acl or any(each.scheme == "world" and each.perms & Perm.READ for each in visible):
        return visible
    return [*visible, Acl(Perm.ALL, "auth", "")]
