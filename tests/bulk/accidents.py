"""A seeded model of a subtree that is deleted while a service keeps running in it.

The model records what happens to each znode, and judges a restore without the product's own logic.
"""

from typing import NamedTuple

from tests.bulk.model import parent_of
from tests.bulk.scene import OPEN, PRIVATE, PUBLISHED, ROOT_LOGIN
from trioquorum.client import connect_tcp
from trioquorum.wire.records import Acl

SHARED = [*PRIVATE, Acl(31, "sasl", "billing")]
ACLS = (OPEN, PUBLISHED, SHARED, PRIVATE)
USERS = {(entry.scheme, entry.id) for entry in SHARED} | {("ip", "10.0.0.9")}


def named(acl):
    """Return the identities to which ``acl`` grants READ."""
    return {(entry.scheme, entry.id) for entry in acl if entry.perms & 1}


def readers(acl):
    """Return the ``USERS`` that may read under ``acl``."""
    return USERS if ("world", "anyone") in named(acl) else USERS & named(acl)


class Deletion(NamedTuple):
    """A znode's value and ACL, and the ACL of its parent, at the first deletion of its path."""

    value: bytes
    acl: list
    parent_acl: list


class BusyAccident:
    """An operator deletes ``top``, while and after which a service recreates paths, secures them, and finishes jobs.

    ``live`` has the value and ACL of each znode, and every value is unique. ``first`` has the operator's deletions, and
    ``lost`` those of them that a restore must undo. ``finished`` has the values of the finished jobs. Without
    ``changes_acls``, all znodes are open, so that a restore has no reason to ask.
    """

    def __init__(self, rng, outer, *, changes_acls):
        self.rng, self.outer, self.top = rng, outer, f"{outer}/app"
        self.acls = ACLS if changes_acls else (OPEN,)
        self.live, self.first, self.lost, self.finished = {}, {}, set(), set()
        self.successors = set()  # the values of the znodes that were created at or below a deleted path
        self.moment = self.end = self._values = 0

    async def run(self, hosts):
        rng, top = self.rng, self.top
        async with connect_tcp(hosts) as operator, connect_tcp(hosts) as service:
            for client in (operator, service):
                await client.add_auth("digest", ROOT_LOGIN)
            await self._create(service, top)
            for number in range(12):
                await self._create(service, f"{rng.choice(self._list(top))}/n{number}")
            for _ in range(5):
                await self._put_job(service)
            self.moment = service.last_zxid
            while top in self.live:
                await self._delete(operator, max(self._list(top), key=lambda path: (path.count("/"), rng.random())))
                if top in self.live and rng.random() < 0.3:
                    await self._work(service)
            self.end = operator.last_zxid
            for _ in range(rng.randrange(10)):
                await self._work(service)

    def _list(self, top):
        return sorted(path for path in self.live if f"{path}/".startswith(f"{top}/"))

    async def _work(self, service):
        actions = [self._put_job, self._finish_job, self._finish_job, self._create_stub, self._delete_stub]
        await self.rng.choice(actions + [self._secure] * (len(self.acls) > 1))(service)

    async def _create(self, client, path):
        if parent_of(path) != "/" and parent_of(path) not in self.live:
            await self._create(client, parent_of(path))
        self._values += 1
        self.live[path] = (b"%d" % self._values, self.rng.choice(self.acls))
        if any(f"{path}/".startswith(f"{each}/") for each in self.first):
            self.successors.add(self.live[path][0])
        await client.create(path, self.live[path][0], acl=self.live[path][1])

    async def _delete(self, operator, path):
        await operator.delete(path)
        value, acl = self.live.pop(path)
        self.first.setdefault(path, Deletion(value, acl, self.live[parent_of(path)][1]))
        if value not in self.successors:
            self.lost.add(path)

    async def _put_job(self, service):
        await self._create(service, f"{self.top}/jobs/entries/entry-{self._values}")

    async def _finish_job(self, service):
        """Claim and consume an entry, as ``Queue`` and kazoo's ``LockingQueue`` do."""
        claims = f"{self.top}/jobs/taken"
        if entries := self._list(f"{self.top}/jobs/entries")[1:]:
            if claims not in self.live:
                await self._create(service, claims)
            claim = await service.create(f"{claims}/{entries[0].rpartition('/')[2]}", ephemeral=True)
            await service.transaction().delete(entries[0]).delete(claim).commit()
            self.finished.add(self.live.pop(entries[0])[0])

    async def _create_stub(self, service):
        if missing := sorted(path for path in self.first.keys() - self.live.keys() if "/entry-" not in path):
            await self._create(service, self.rng.choice(missing))

    async def _delete_stub(self, service):
        if stubs := [path for path in self._list(self.top) if self.live[path][0] in self.successors]:
            path = max(self._list(self.rng.choice(stubs)), key=len)
            await service.delete(path)
            del self.live[path]

    async def _secure(self, service):
        acl = self.rng.choice([SHARED, PRIVATE])
        for path in self._list(self.rng.choice(sorted(self.live))):
            await service.set_acl(path, acl)
            self.live[path] = (self.live[path][0], acl)

    def check_restored(self, tree, choice):
        """Verify the ``tree`` after a restore with the option ``--acls choice``. It is in the form of ``live``."""
        assert self.lost <= tree.keys()
        for path, (value, acl) in tree.items():
            if path in self.live:
                assert value == self.live[path][0], f"{path} was overwritten"
                assert choice == "replace" or readers(acl) == readers(self.live[path][1]), f"{path} has another ACL"
                continue
            first = self.first.get(path)
            assert value not in self.finished, f"{path} was finished"
            if path in self.lost or value not in self.successors:  # The operator's next pass may delete a new znode.
                assert value == first.value, f"{path} has the value of a successor"
            assert first or any(each.startswith(f"{path}/") for each in self.first), f"{path} is a successor"
            if first and value == first.value:
                self._check_access(path, readers(acl), readers(tree[parent_of(path)][1]), choice)

    def _check_access(self, path, own_readers, parent_readers, choice):
        first = self.first[path]
        assert own_readers <= readers(first.acl), f"{path} has gained a reader"
        revoked = readers(first.parent_acl) - parent_readers
        if choice == "keep":  # A user whom only the znode has named is a restriction of its own.
            revoked -= named(first.acl) - named(first.parent_acl)
        assert choice == "replace" or not own_readers & revoked, f"{path} has a reader that its parent has lost"
        assert choice or parent_readers <= readers(first.parent_acl), f"the name of {path} has gained a reader"
