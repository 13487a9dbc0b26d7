"""Compares what two ACLs grant.

Identities are compared as text, so one ``ip`` range does not include another. ``world:anyone`` includes all others.
"""

from collections import defaultdict
from collections.abc import Collection
from typing import Final

from trioquorum.bulk.types import is_masked, mask_hashes
from trioquorum.wire.records import Acl

_ANYONE: Final = ("world", "anyone")


def find_public_permissions(acl: Collection[Acl]) -> int:
    """Return the permissions that ``acl`` grants to everybody."""
    return _group_by_identity(acl)[_ANYONE]


def is_more_public(acl: Collection[Acl], other: Collection[Acl]) -> bool:
    """Return whether ``acl`` grants everybody a permission that ``other`` does not."""
    return bool(find_public_permissions(acl) & ~find_public_permissions(other))


def find_extra_permissions(acl: Collection[Acl], other: Collection[Acl]) -> int:
    """Return the permissions that ``acl`` grants to some identity to which ``other`` does not grant them.

    If either ACL has hidden password hashes, digest identities are compared by their user names.
    """
    if is_masked([*acl]) or is_masked([*other]):
        acl, other = mask_hashes(acl), mask_hashes(other)
    granted, extra = _group_by_identity(other), 0
    for entry in acl:
        extra |= entry.perms & ~(granted[entry.scheme, entry.id] | granted[_ANYONE])
    return extra


def intersect(acl: Collection[Acl], other: Collection[Acl]) -> list[Acl]:
    """Return the entries that grant exactly what both ACLs grant. There may be none."""
    first, second = _group_by_identity(acl), _group_by_identity(other)
    public = first[_ANYONE] & second[_ANYONE]
    common = []
    for identity in list(first | second):
        perms = (first[identity] | first[_ANYONE]) & (second[identity] | second[_ANYONE])
        if perms and (identity == _ANYONE or perms != public):
            common.append(Acl(perms, *identity))
    return common


def select_named(acl: Collection[Acl]) -> list[Acl]:
    """Return the entries of ``acl`` other than those for everybody."""
    return [entry for entry in acl if (entry.scheme, entry.id) != _ANYONE]


def has_revoked(old: Collection[Acl], new: Collection[Acl], acl: Collection[Acl]) -> bool:
    """Return whether the change from ``old`` to ``new`` has taken a permission away that ``acl`` grants too."""
    return bool(find_extra_permissions(intersect(acl, old), new))


def _group_by_identity(acl: Collection[Acl]) -> defaultdict[tuple[str | None, str | None], int]:
    granted = defaultdict[tuple[str | None, str | None], int](int)
    for entry in acl:
        granted[entry.scheme, entry.id] |= entry.perms
    return granted
