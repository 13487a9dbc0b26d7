"""Chooses the ACL of a new znode, for ``create``, ``deploy``, ``lock`` and the web page.

The servers give a znode whatever ACL its creator sends, so an open default would publish a secret below a private
parent. A new znode therefore gets the ACL of its nearest existing ancestor. That ACL is refused if a copy of it would
be wrong or useless: if it is hidden or temporary, or if it would not let the caller use the new znode.

There is one exception. An ACL whose password hashes are hidden, but which lets everybody read and write, protects no
value. It gives the open ACL.
"""

from collections.abc import Sequence

from trioquorum.bulk.operations import read_parent_acl
from trioquorum.bulk.preflight import OperationRefused, accepts_acl, find_denied
from trioquorum.bulk.types import Caller, has_temporary_acl, is_masked
from trioquorum.client import Client
from trioquorum.client.transaction import OPEN_ACL
from trioquorum.errors import Code
from trioquorum.tree.paths import ROOT, parent_of
from trioquorum.wire.records import Acl, Perm


class AclNotInheritable(OperationRefused):
    """A new znode cannot get the ACL of its ancestor ``path``, so the user must specify another ACL.

    ``path`` includes the chroot. ``problem`` describes the obstacle without naming a remedy.
    """

    def __init__(self, path: str, obstacle: str) -> None:
        self.problem = f"a new znode gets the ACL of {path}, but that ACL {obstacle}"
        super().__init__(Code.NOAUTH, path, f"{self.problem}; `trioquorum create --acl` specifies another one")


async def inherit_acl(client: Client, path: str, needs: Perm = Perm.WRITE) -> list[Acl]:
    """Return the ACL for the new znode ``path`` and its missing ancestors. It grants ``needs`` to the client.

    Raises:
        AclNotInheritable: the ACL of the nearest existing ancestor cannot be copied, or does not grant ``needs``.
    """
    root, path = Client(client.shared_session), (client.chroot + path).rstrip("/") or ROOT
    while (acl := await read_parent_acl(root, path)) is None and path != ROOT:
        path = parent_of(path)
    ancestor = parent_of(path)
    if acl is None:  # The root exists already, so the servers will refuse to create it.
        return list(OPEN_ACL)
    if has_temporary_acl(acl):
        raise AclNotInheritable(ancestor, "is temporary until an interrupted command is repeated")
    if is_masked(acl) and Caller().may(acl, Perm.READ | Perm.WRITE):
        return list(OPEN_ACL)
    if not acl or is_masked(acl):
        raise AclNotInheritable(ancestor, "is shown in full only with the ADMIN permission")
    for perm in needs:
        if await find_denied(root, Caller(), perm, {ancestor: acl}):
            raise AclNotInheritable(ancestor, "would not let you change the new znode")
    return acl


async def inherit_lock_acl(client: Client, lock_path: str) -> Sequence[Acl]:
    """Return the ACL for the znodes of the lock ``lock_path``: the inherited one if it is usable, else the open one.

    A lock stores no secret, so it is not refused below a parent that grants its caller only the permission to create.
    """
    try:
        acl = await inherit_acl(client, f"{lock_path}/contender", Perm.READ | Perm.WRITE | Perm.CREATE | Perm.DELETE)
    except AclNotInheritable:
        return OPEN_ACL
    # A stored ACL may have a scheme that the servers no longer accept.
    return acl if all(entry.scheme == "world" for entry in acl) or await accepts_acl(client, acl) else OPEN_ACL
