"""Collapses the errors that one lost server causes in several tasks into a single error."""

from typing import Final

from trioquorum.errors import Code, RequestFailed, leaves

_MOST_SEVERE_FIRST: Final = (Code.SESSIONEXPIRED, Code.CONNECTIONLOSS, Code.REQUESTTIMEOUT)


def common_reason(group: BaseExceptionGroup[BaseException]) -> BaseException | None:
    """Return the most severe error of a group that holds only lost-server errors, and None for any other group."""
    found = {error.code if isinstance(error, RequestFailed) else None: error for error in leaves(group)}
    return found[min(found, key=_MOST_SEVERE_FIRST.index)] if found.keys() <= set(_MOST_SEVERE_FIRST) else None
