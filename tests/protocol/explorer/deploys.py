"""A model of deploys of ``trioquorum.cluster``, driven by the production decisions in ``embedding/membership.py``.

Zab is abstracted to four atomic steps (found, elect, synchronize, commit a configuration), which the other models
check in detail. A plan stays in force until its instance probes again, so instances act on outdated answers.
"""

from typing import NamedTuple

from tests.protocol.explorer.search import Model, require
from trioquorum.embedding import membership
from trioquorum.embedding.membership import NoReport, Plan, Report, Roster

SETTLING_ROUNDS = 8


class Host(NamedTuple):
    """One machine. ``wanted`` is empty while it is stopped, and ``cluster`` is 0 while it has no data."""

    name: str
    wanted: tuple = ()
    cluster: int = 0
    roster: Roster | None = None
    server_id: int = 0
    plan: Plan = Plan()
    leader: str = ""
    learners: tuple = ()

    @property
    def runs_peer(self):
        return self.plan.roster is not None

    def report(self):
        serving = "leader" if self.leader == self.name else "follower"
        idle = "looking" if self.runs_peer else "client" if self.plan.is_client else "waiting"
        return Report(
            address=self.name,
            wanted=self.wanted,
            role=serving if self.leader else idle,
            has_data=bool(self.cluster),
            cluster_id=self.cluster,
            server_id=self.server_id,
            roster=self.roster,
            learners=self.learners,
        )


class State(NamedTuple):
    """``target`` is the list being deployed, ``isolated`` a partitioned host, and ``faults`` the remaining budget."""

    hosts: tuple
    target: tuple
    faults: int
    isolated: str = ""


class Deploy(Model):
    """A cluster of ``old`` gets the list ``new`` in every order, with up to ``faults`` of the given ``kinds``."""

    def __init__(self, old, new, kinds=(), faults=1, *, require_all=False):
        self._old, self._new, self._kinds, self._faults = tuple(old), tuple(new), kinds, faults
        self._require_all = require_all
        self._settled = set()

    def initial(self):
        roster = Roster.initial(self._old)
        hosts = {name: Host(name) for name in self._new}
        for sid, name in roster.seats:
            plan = Plan(server_id=sid, roster=roster, may_lead_empty=True)
            learners = roster.seats if sid == 1 else ()
            hosts[name] = Host(name, self._old, 1, roster, sid, plan, self._old[0], learners)
        return State(tuple(hosts[name] for name in sorted(hosts)), self._new, self._faults)

    def actions(self, state):
        for host in state.hosts:
            if host.wanted != state.target:
                yield "deploy", host.name
            if host.wanted:
                yield from ((step, host.name) for step in ("probe", "found", "elect", "synchronize", "resize"))
                if state.faults:
                    yield from ((kind, host.name) for kind in self._kinds if kind != "rollback")
        if state.faults and "rollback" in self._kinds and state.target != self._old:
            yield ("rollback",)
        if state.isolated:
            yield ("heal",)

    def step(self, state, action):
        kind, *names = action
        if kind in self._kinds:
            state = state._replace(faults=state.faults - 1)
        after = getattr(self, f"_{kind}")(state, *(host for host in state.hosts if host.name in names))
        return after and _end_broken_terms(after)

    def check(self, state):
        leaders = [host.name for host in state.hosts if host.leader == host.name]
        require(len(leaders) <= 1, f"two leaders: {leaders}")
        if not state.isolated and all(host.wanted == state.target for host in state.hosts):
            self._check_convergence(state)

    def _check_convergence(self, state):
        """Without further faults the deploy must finish, unless the only voter has lost its data."""
        for _ in range(SETTLING_ROUNDS):
            if state in self._settled:
                return
            before = state
            for kind in ("probe", "found", "elect", "synchronize", "resize"):
                for host in before.hosts:
                    state = self.step(state, (kind, host.name)) or state
            self._settled.add(before)
            if state == before:
                break
        else:
            require(False, "the membership never settles")
        newest = max((host.roster for host in state.hosts if host.cluster), key=lambda each: each.version)
        if any(host.cluster for host in state.hosts if host.name in newest.voters):
            require(newest.voters == set(state.target), "the voters never become the listed members")
            require(all(bool(host.leader) == (host.name in state.target) for host in state.hosts), "a member is idle")

    def describe(self, state):
        return "; ".join(f"{host.name} {host.report().role} {''.join(host.wanted)}" for host in state.hosts)

    # The operator and the faults

    def _deploy(self, state, host):
        return _with(state, _stopped(host)._replace(wanted=state.target))

    def _stop(self, state, host):
        return _with(state, _stopped(host))

    def _empty(self, state, host):
        return _with(state, Host(host.name))

    def _isolate(self, state, host):
        return state._replace(isolated=host.name)

    def _heal(self, state):
        return state._replace(isolated="")

    def _rollback(self, state):
        return state._replace(target=self._old)

    # The production decisions

    def _probe(self, state, host):
        plan = membership.decide(host.report(), _answers(state, host), require_all=self._require_all)
        if host.leader and plan.roster and plan.server_id == host.server_id:
            return None  # A serving peer is not restarted.
        plan = Plan(**{name: getattr(plan, name) for name in Plan.__struct_fields__ if name != "waiting_for"})
        roster = None if plan.founds else plan.roster or host.roster
        return _with(state, Host(host.name, host.wanted, host.cluster, roster, plan.server_id or host.server_id, plan))

    def _resize(self, state, host):
        if host.leader != host.name:
            return None
        term = [each for each in state.hosts if each.leader == host.name]
        synced = {dict(host.learners)[each.server_id]: each.server_id for each in term}
        resize = membership.plan_resize(host.report(), _answers(state, host), synced)
        if resize is None or not resize.seats:
            return None
        roster, present = Roster(host.roster.version + 1, resize.seats), {(it.server_id, it.name) for it in term}
        newcomers = set(roster.seats) - set(host.roster.seats)
        require(newcomers <= present, "a newcomer votes before it has synchronized")
        require(2 * len(present & set(roster.seats)) > len(roster.seats), "the new voters have no quorum")
        return _with(state, *(_following(each, host.name, host.cluster, roster) for each in term))

    # Zab

    def _found(self, state, host):
        if host.cluster or not host.plan.may_lead_empty or host.name not in host.plan.roster.voters:
            return None
        voters = _linked_voters(state, host, host.plan.roster)
        if any(each.cluster for each in voters) or 2 * len(voters) <= len(host.plan.roster.seats):
            return None
        require(not any(each.cluster for each in state.hosts), "a second cluster is founded")
        return _begin_term(state, host, voters, 2, host.plan.roster)

    def _elect(self, state, host):
        if not (host.cluster and host.runs_peer) or host.leader or host.name not in host.roster.voters:
            return None
        voters = [each for each in _linked_voters(state, host, host.roster) if not each.leader]
        size, with_data = len(host.roster.seats), sum(bool(each.cluster) for each in voters)
        if any(each.roster and each.roster.version > host.roster.version for each in voters):
            return None
        if 2 * len(voters) <= size or (2 * (size - with_data) > size and len(voters) < size):
            return None
        return _begin_term(state, host, voters, host.cluster, host.roster)

    def _synchronize(self, state, host):
        leader = next((each for each in _reachable(state, host) if each.leader == each.name), None)
        if leader is None or host.leader or not host.runs_peer or host.plan.roster.version > leader.roster.version:
            return None
        learners = dict(leader.learners)
        if not membership.may_link(leader.report(), host.report()):
            return None
        if learners.setdefault(host.server_id, host.name) != host.name:
            return None
        leader = leader._replace(learners=tuple(sorted(learners.items())))
        return _with(state, leader, _following(host, leader.name, leader.cluster, leader.roster))


def _with(state, *changed):
    by_name = {host.name: host for host in changed}
    return state._replace(hosts=tuple(by_name.get(host.name, host) for host in state.hosts))


def _stopped(host):
    return Host(host.name, (), host.cluster, host.roster, host.server_id)


def _following(host, leader, cluster, roster):
    plan = Plan(server_id=host.server_id, roster=roster, may_lead_empty=True)
    return host._replace(cluster=cluster, roster=roster, plan=plan, leader=leader)


def _reachable(state, host):
    return [
        it for it in state.hosts if it.wanted and (it.name == host.name or state.isolated not in (it.name, host.name))
    ]


def _answers(state, host):
    """Probe the contacts of ``host``, and then those that their answers reveal."""
    reports, answers = {each.name: each.report() for each in _reachable(state, host)}, {}
    for _ in range(2):
        answers |= {it: reports.get(it, NoReport.UNREACHABLE) for it in membership.contacts(host.report(), answers)}
    return answers


def _linked_voters(state, host, roster):
    return [it for it in _reachable(state, host) if it.runs_peer and (it.server_id, it.name) in roster.seats]


def _begin_term(state, leader, voters, cluster, roster):
    term = [_following(each, leader.name, cluster, roster) for each in voters]
    return _with(state, *(each._replace(learners=roster.seats) if each.name == leader.name else each for each in term))


def _end_broken_terms(state):
    """End the roles of leaders without a quorum or a seat, and of followers that do not reach their leader."""
    kept = set()
    for leader in (host for host in state.hosts if host.leader == host.name):
        term = {each.name for each in _reachable(state, leader) if each.leader == leader.name}
        voters = leader.roster.voters
        if leader.name in voters and 2 * len(term & voters) > len(voters):
            kept |= term
    return _with(
        state, *(it._replace(leader="", learners=()) for it in state.hosts if it.leader and it.name not in kept)
    )
