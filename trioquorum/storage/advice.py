"""The remedies in storage errors. A member can copy its data from a leader; a server without peers cannot."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from trioquorum.errors import StorageError

RESYNC_HINT: Final = "start this peer with --resync, which fetches all data from the leader"
EPOCHS_HINT: Final = "move this peer's data away so that it fetches all data from the leader"


def for_sole_copy(message: str) -> str:
    """Return ``message`` with remedies that need no other server."""
    message = message.replace(RESYNC_HINT, "restore a backup")
    return message.replace(EPOCHS_HINT, "remove both epoch files, which are then derived from the data")


@contextmanager
def adapt_remedies(*, is_sole_copy: bool) -> Iterator[None]:
    """Apply ``for_sole_copy`` to a ``StorageError`` that the block raises, if no other server has the data."""
    try:
        yield
    except StorageError as error:
        if is_sole_copy:
            error.args = (for_sole_copy(str(error)),)
        raise
