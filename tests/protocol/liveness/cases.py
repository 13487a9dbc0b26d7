"""The cases of the enumeration: an ensemble, its history, an event, and the network faults that last from then on.

A case is written as "LAYOUT Lleader Bbehind EVENT FAULTS", for example "3 L3 B12 break 1>2:drop:eq". The voters after B
lack the leader's last write. The fault "a>b:drop:eq" drops the new connections from a to the election (e) and quorum
(q) ports of b, and "refuse" refuses them. The fault "a>b:cut:eq" also holds back all data from a to b. The events are:

==========================  ==========================================================================================
``keep``, ``break``         The existing connections stay, or are reset.
``crash``, ``crash-break``  The same, and the leader crashes.
``restart:ORDER:GAP``       All servers crash. The voters start in this order, GAP seconds apart.
``hit:MS:ACTION:IDS:DOWN``  All servers restart, except DOWN. MS after the election, IDS restart, crash or are cut off.
``heal:SECONDS``            All links were cut for this long.
``stall:SECONDS``           The same, and the old connections never recover.
``return:SECONDS``          All voters crash. One too few for a quorum return at once, and another this much later.
==========================  ==========================================================================================
"""

import random
from enum import Enum
from functools import cache, partial
from itertools import combinations, islice, permutations, product
from typing import NamedTuple

from trioquorum.config import Settings
from trioquorum.embedding.cluster import cluster
from trioquorum.zab.quorum import Member, QuorumConfig

BLOCKS = ("drop", "refuse")
PORTS = ("eq", "q", "e")
CLUSTER_TIMERS = (
    "tick_time_ms",
    "init_limit_ticks",
    "sync_limit_ticks",
    "learner_connect_limit_ticks",
    "connect_timeout_ms",
    "election_settle_ms",
    "election_resend_ms_max",
)


class Layout(NamedTuple):
    """The members of an ensemble. An ``embedded`` one has the timers of ``cluster()``."""

    voters: int
    observers: int = 0
    groups: tuple = ()
    weights: tuple = ()
    embedded: bool = False

    @property
    def ids(self):
        return range(1, self.voters + 1)


LAYOUTS = {
    "3": Layout(3),
    "4": Layout(4),
    "5": Layout(5),
    "3+1": Layout(3, observers=1),
    "4+1": Layout(4, observers=1),
    "5+1": Layout(5, observers=1),
    "groups": Layout(5, groups=(1, 1, 1, 2, 3)),
    "weights": Layout(4, groups=(1, 1, 1, 1), weights=(2, 1, 1, 1)),
    "cluster3": Layout(3, embedded=True),
    "cluster4": Layout(4, embedded=True),
    "cluster5": Layout(5, embedded=True),
}


@cache
def quorums_of(layout):
    groups, weights = layout.groups or [None] * layout.voters, layout.weights or [1] * layout.voters
    return QuorumConfig(Member(sid, "", "", group=groups[sid - 1], weight=weights[sid - 1]) for sid in layout.ids)


@cache
def settings_of(layout):
    if not layout.embedded:
        return Settings(keep_connections=True)
    server = cluster("a:2888", ["a:2888"], "/data", secret=False)._config.server
    return Settings(keep_connections=True, **{name: getattr(server, name) for name in CLUSTER_TIMERS})


class Links(Enum):
    """How well the best-connected voter reaches a quorum."""

    FULL = "it can open connections to the quorum on both ports, and accept theirs"
    PARTIAL = "only the connections that the protocol needs can be opened"


class Fault(NamedTuple):
    source: int
    target: int
    kind: str
    ports: str = "eq"


class Case(NamedTuple):
    layout_name: str
    leader: int
    behind: tuple
    event: str
    faults: tuple = ()

    def __str__(self):
        faults = ",".join(f"{it.source}>{it.target}:{it.kind}:{it.ports}" for it in self.faults)
        return f"{self.layout_name} L{self.leader} B{format_ids(self.behind)} {self.event} {faults or '-'}"

    @classmethod
    def parse(cls, text):
        layout_name, leader, behind, event, faults = text.split()
        fields = [it.replace(">", ":").split(":") for it in faults.split(",") if it != "-"]
        faults = tuple(Fault(int(source), int(target), kind, ports) for source, target, kind, ports in fields)
        return cls(layout_name, int(leader[1:]), parse_ids(behind[1:]), event, faults)

    @property
    def layout(self):
        return LAYOUTS[self.layout_name]

    @property
    def cuts(self):
        return tuple(it for it in self.faults if it.kind == "cut")

    @property
    def survivors(self):
        """The voters that run and are connected after the event."""
        match self.event.split(":"):
            case ["crash" | "crash-break"]:
                gone = {self.leader}
            case ["return", _]:
                gone = set(range(2, (self.layout.voters + 3) // 2))
            case ["hit", _, action, hit, down]:
                gone = {*parse_ids(down), *(() if action == "restart" else parse_ids(hit))}
            case _:
                gone = set()
        return set(self.layout.ids) - gone

    @property
    def outdated(self):
        """The voters that still lack the leader's last write after the event."""
        return {sid for sid in self.behind if self.event != "keep" or Fault(self.leader, sid, "cut") in self.faults}

    @property
    def keeps_leader(self):
        return self.event == "keep" and self.is_quorum(
            sid for sid in self.survivors if not self.is_cut(sid, self.leader)
        )

    def is_quorum(self, sids):
        return quorums_of(self.layout).contains_quorum(sids)

    def is_cut(self, a, b):
        return any({it.source, it.target} == {a, b} for it in self.cuts)

    def can_dial(self, a, b, port):
        is_blocked = any((it.source, it.target) == (a, b) and port in it.ports for it in self.faults)
        return not is_blocked and not self.is_cut(a, b)

    def has_election_link(self, a, b):
        """Return whether the two voters can exchange votes. Only the higher id opens the link that is kept."""
        has_old_link = self.event in ("keep", "crash") and not self.is_cut(a, b)
        return has_old_link or self.can_dial(max(a, b), min(a, b), "e")

    def can_follow(self, sid, leader, links):
        if links is Links.PARTIAL:
            return self.has_election_link(sid, leader) and self.can_dial(sid, leader, "q")
        return all(self.can_dial(a, b, port) for a, b in ((sid, leader), (leader, sid)) for port in "eq")

    def possible_leaders(self, links, running=None):
        """Return the voters that have such ``links`` to a quorum of the ``running`` ones, and can get its data."""
        running = self.survivors if running is None else self.survivors & set(running)
        outdated, leaders = self.outdated, set()
        for leader in running:
            has_data = leader not in outdated or any(self.can_follow(leader, sid, links) for sid in running - outdated)
            followers = {
                sid for sid in running if self.can_follow(sid, leader, links) and (has_data or sid in outdated)
            }
            if self.is_quorum({leader, *followers}):
                leaders.add(leader)
        return leaders

    def links(self, running=None):
        """Return the best ``Links`` among the ``running`` voters, or None if they cannot make progress."""
        best = next((links for links in Links if self.possible_leaders(links, running)), None)
        return best or (Links.PARTIAL if self.keeps_leader else None)


def format_ids(sids):
    return "".join(map(str, sids)) or "-"


def parse_ids(text):
    return tuple(int(digit) for digit in text if digit != "-")


def _subsets(items, sizes):
    return [subset for size in sizes for subset in combinations(items, size)]


def _topologies(sids, *, with_cuts):
    """Return every state of the directed links between ``sids``, with one kind of blocked connection at a time."""

    def states(a, b, kind, ports):
        blocks = _subsets([Fault(a, b, kind, ports), Fault(b, a, kind, ports)], (0, 1, 2))
        return blocks + _subsets([Fault(a, b, "cut"), Fault(b, a, "cut")], (1, 2) if with_cuts else ())

    topologies = (
        sum(per_pair, ())
        for kind, ports in product(BLOCKS, PORTS)
        for per_pair in product(*(states(a, b, kind, ports) for a, b in combinations(sids, 2)))
    )
    return list(dict.fromkeys(topologies))


def _three_voters():
    """Every topology, old leader and set of lagging voters. Ids break ties, so there is no symmetry between voters."""
    sids = (1, 2, 3)
    for leader in sids:
        others = [sid for sid in sids if sid != leader]
        for behind in _subsets(others, (0, 1, 2)):
            # Without old connections, a cut equals dropped connections in both directions.
            yield from (Case("3", leader, behind, "break", it) for it in _topologies(sids, with_cuts=False))
            if len(behind) < 2:
                for event, faults in product(("crash", "crash-break"), _topologies(others, with_cuts=True)):
                    yield Case("3", leader, behind, event, faults)
            for faults in _topologies(sids, with_cuts=True):
                case = Case("3", leader, behind, "keep", faults)
                # While the leader stays, no server needs a new connection.
                if not case.keeps_leader or (faults == case.cuts and all(case.is_cut(leader, it) for it in behind)):
                    yield case


def _restarts():
    """Every topology and lagging voter of three. The order and the gap of the restarts rotate."""
    rng, schedules = random.Random(0), list(product(permutations((1, 2, 3)), (0.1, 3, 15)))
    for faults, behind in product(_topologies((1, 2, 3), with_cuts=False), _subsets((1, 2, 3), (0, 1))):
        order, gap_s = rng.choice(schedules)
        yield Case("3", 2 if behind == (3,) else 3, behind, f"restart:{format_ids(order)}:{gap_s}", faults)


def _second_faults():
    """A second fault at each step of a new term."""
    layouts = [("3", ()), ("3", (3,)), ("4", ()), ("4", (4,)), ("5", (5,)), ("5", (4, 5)), ("cluster4", ())]
    for name, down in layouts:
        running = [sid for sid in LAYOUTS[name].ids if sid not in down]
        for ms, action, hit in product(range(0, 12, 2), ("restart", "crash", "cut"), _subsets(running, (1, 2))):
            yield Case(name, 1, (), f"hit:{ms}:{action}:{format_ids(hit)}:{format_ids(down)}")


def _repairs():
    """The end of a long outage, beside an observer."""
    for name, event, seconds in product(("3+1", "4+1", "5+1"), ("heal", "stall", "return"), (5, 15, 30, 60)):
        yield Case(name, LAYOUTS[name].voters, (), f"{event}:{seconds}")


def _hubs():
    """Five voters of which only one reaches the others, with or without the last write (the Omni-Paxos scenarios)."""
    for leader, hub in permutations(range(1, 6), 2):
        star = tuple(Fault(a, b, "cut") for a, b in permutations(range(1, 6), 2) if hub not in (a, b))
        yield Case("5", leader, (), "keep", star)
        yield Case("5", leader, (hub,), "keep", (*star, Fault(leader, hub, "cut"), Fault(hub, leader, "cut")))


def _draw_faults(rng, sids):
    """Draw faults of one or two whole servers, or of random links. The kinds and the ports are mixed."""

    def draw_rule():
        kind = rng.choice((*BLOCKS, "cut"))
        return kind, "eq" if kind == "cut" else rng.choice(("eq", *PORTS))

    rules = {}
    if rng.random() < 0.5:
        for sid in rng.sample(sids, rng.choice((1, 2))):
            rule, is_inbound = draw_rule(), rng.random() < 0.5
            rules |= {(other, sid) if is_inbound else (sid, other): rule for other in sids if other != sid}
    else:
        share = rng.choice((0.2, 0.4, 0.6))
        rules = {link: draw_rule() for link in permutations(sids, 2) if rng.random() < share}
    return tuple(Fault(*link, *rule) for link, rule in sorted(rules.items()))


def _random_cases(*names):
    """A fixed set of cases for layouts that have too many to enumerate."""
    rng = random.Random(str(names))
    for name in names * (3000 // len(names)):
        sids = LAYOUTS[name].ids
        leader = rng.choice(sids)
        behind = rng.sample([sid for sid in sids if sid != leader], rng.randrange((len(sids) + 1) // 2))
        restart = f"restart:{format_ids(rng.sample(sids, len(sids)))}:{rng.choice((0.1, 3))}"
        event = rng.choice(("keep", "break", "crash", "crash-break", restart))
        case = Case(name, leader, tuple(sorted(behind)), event, _draw_faults(rng, sids))
        if not case.keeps_leader:
            yield case


FAMILIES = {
    "three": _three_voters,
    "restarts": _restarts,
    "second-faults": _second_faults,
    "repairs": _repairs,
    "hubs": _hubs,
    "four": partial(_random_cases, "4"),
    "five": partial(_random_cases, "5"),
    "observers": partial(_random_cases, "3+1", "5+1"),
    "groups": partial(_random_cases, "groups", "weights"),
    "cluster": partial(_random_cases, "cluster3", "cluster4", "cluster5"),
}


def select_cases(family, count=None, seed=0):
    """Return the cases of ``family`` in which progress is possible, or a seeded sample of ``count`` of them."""
    cases = list(dict.fromkeys(FAMILIES[family]()))
    if count is not None:
        random.Random(seed).shuffle(cases)
    return list(islice((case for case in cases if case.links()), count))
