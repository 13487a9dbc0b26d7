"""The cases of the model tests: all small trees, with each caller, command and position of the subtree."""

from itertools import product
from random import Random
from typing import NamedTuple

from tests.bulk.model import Session, User, Znode, digest, parent_of

ANN, BOB, OLD_BOB = digest("ann:secret"), digest("bob:secret"), digest("bob:former")
CALLERS = {
    "anonymous": User("ip:127.0.0.1"),
    "digest": User(ANN, "ann:secret"),
    "sasl": User("sasl:sam"),
    "superuser": User(digest("root:secret"), "root:secret", is_super=True),
}
USERS = [*CALLERS.values(), User(BOB), User(OLD_BOB), User("ip:10.0.0.9")]

OPEN = frozenset({"world:anyone:rwcda"})
ACLS = {
    "open": OPEN,
    "read-only": frozenset({"world:anyone:r"}),
    "private": frozenset({f"{ANN}:rwcda", "sasl:sam:rwcda"}),
    "foreign": frozenset({f"{BOB}:rwcda", "world:anyone:w"}),
    "published": frozenset({f"{BOB}:rwcda", "world:anyone:rwcd"}),
    "shared": frozenset({f"{BOB}:rwcda", f"{ANN}:rwcd"}),
    "former password": frozenset({f"{OLD_BOB}:rwcda", f"{ANN}:rwcd"}),
    "administered": frozenset({f"{BOB}:r", "world:anyone:a"}),
    "retired scheme": frozenset({"x509:CN=old:rwcda", f"{ANN}:rwcda"}),
}
KINDS = ("persistent", "container", "ttl", "ephemeral")

POSITIONS = {"plain": ("", "/top"), "chroot": ("/top", "/"), "root": ("", "/")}
"""The chroot, and the path that the command gets."""

SHAPES = {1: [[""]], 2: [["", "/a"]], 3: [["", "/a", "/a/b"], ["", "/a", "/b"]]}


def _histories(acls, kinds):
    """Return the pairs of a znode's wanted and current state, each None or (value, ACL, type, was it recreated)."""
    then = [None, *(("then", acl, "persistent", False) for acl in acls)]
    now = [None, *((value, acl, "persistent", False) for value in ("then", "now") for acl in acls)]
    typed = [("then", "open", kind, False) for kind in kinds]
    recreated = [None, *(("now", "private", kind, True) for kind in kinds)]
    return list(dict.fromkeys([*product(then, now), *product([None, *typed], recreated)]))


HISTORIES = _histories(ACLS, KINDS)
PARENT_HISTORIES = _histories(["open", "private", "published"], KINDS[:2])
"""In a tree of two znodes, one has each of ``HISTORIES``, and the other each of these."""


class Case(NamedTuple):
    """``znodes`` maps each path below the top to its history."""

    znodes: dict
    command: str
    caller: str
    position: str
    acls: str | None = "replace"

    def tree(self, *, now):
        """Return the current or the wanted tree, or None if the case is impossible."""
        top = "" if self.position == "root" else "/top"
        tree = {"/": Znode(b"", OPEN), "/zookeeper": Znode(b"now" if now else b"then", OPEN)}
        for name, history in self.znodes.items():
            path = top + name or "/"
            if (state := history[now]) is None:
                if path == "/":
                    return None
                continue
            value, acl, kind, is_recreated = state
            parent = tree.get(parent_of(path))
            if parent is None or parent.kind == "ephemeral" or (path == "/" and (kind != KINDS[0] or is_recreated)):
                return None
            aversion = int(now and history[0] is not None and history[0][1] != acl)
            tree[path] = Znode(f"{value} {name}".encode(), ACLS[acl], kind, 1 + is_recreated, aversion=aversion)
        return tree

    def is_possible(self):
        wanted, now = self.tree(now=False), self.tree(now=True)
        if wanted is None or now is None:
            return False
        if "import" in self.command:  # An export has a top, and no ephemerals.
            return self.znodes[""][0] is not None and all(node.kind != "ephemeral" for node in wanted.values())
        return self.command not in CHANGES or self.znodes[""][1] is not None

    def run(self, tree, **faults):
        """Run the command on ``tree``, and return its result."""
        chroot, path = POSITIONS[self.position]
        session = Session(tree, CALLERS[self.caller], chroot, **faults)
        if self.command in CHANGES:
            return session.acl(path, **CHANGES[self.command])
        wanted, partial = self.tree(now=False), "--partial" in self.command
        if self.command.startswith("undo"):
            return session.undo(path, wanted, partial=partial, acls=self.acls)
        del wanted["/zookeeper"]
        return session.import_(path, wanted, partial=partial, overwrite="--overwrite" in self.command, acls=self.acls)


RESTORES = ["undo", "undo --partial", "import", "import --partial", "import --overwrite"]
RESTORES += ["import --overwrite --partial"]

CHANGES = {f"acl {name}": {"entries": sorted(ACLS[name])} for name in ("open", "private", "foreign", "published")} | {
    "acl auth": {"entries": ["auth::rwcda"]},
    "add reader": {"add": ["sasl:reports:r"]},
    "add digest": {"add": [f"{BOB}:rw"]},
    "remove digest": {"remove": [f"{BOB}:rwcda"]},
    "remove reading": {"remove": ["world:anyone:r", f"{ANN}:r"]},
    "hand over": {"remove": [f"{each}:rwcda" for each in ("world:anyone", ANN, "sasl:sam")], "add": [f"{BOB}:rwcda"]},
}
STATES = [(None, None), *((None, ("now", acl, "persistent", False)) for acl in ACLS)]
STATES += [(None, ("now", "open", kind, False)) for kind in ("container", "ephemeral")]
"""The histories for ``acl``, which needs no wanted tree."""


def list_cases(family, size):
    """Return the cases of the family ``restore`` or ``acl`` with ``size`` znodes, in a fixed random order.

    One znode meets every caller, command and position. Each larger tree meets one random combination. Only the trees
    of three znodes that are restored are a sample, because there are millions.
    """
    rng, commands = Random(size), RESTORES if family == "restore" else CHANGES
    settings = list(product(commands, CALLERS, POSITIONS))
    if family == "acl":
        trees = [each for each in product(STATES, repeat=size) for _ in range({1: 1, 2: 20, 3: 1}[size])]
    elif size == 2:
        trees = list(dict.fromkeys([*product(PARENT_HISTORIES, HISTORIES), *product(HISTORIES, PARENT_HISTORIES)]))
    elif size == 3:
        trees = [(rng.choice(PARENT_HISTORIES), *rng.choices(HISTORIES, k=2)) for _ in range(3000)]
    else:
        trees = [(each,) for each in HISTORIES]
    cases = []
    for histories, shape in product(trees, SHAPES[size]):
        znodes = dict(zip(shape, histories, strict=True))
        drawn = settings if size == 1 else rng.choices(settings, k=8)
        possible = filter(Case.is_possible, (Case(znodes, *each) for each in drawn))
        cases += possible if size == 1 else filter(None, [next(possible, None)])
    rng.shuffle(cases)
    return cases
