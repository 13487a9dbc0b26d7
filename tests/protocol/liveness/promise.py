"""The time within which the manual promises writes, computed for one case (guarantees.md, Availability).

The figures are written out here instead of imported from the product, so that a longer timeout cannot raise its own
bound.
"""

from tests.protocol.liveness.cases import Links, quorums_of, settings_of

PROMISED_TICKS = 6
TICK_S_MIN = 1.0
OBSERVER_S = 2.0
PARTIAL_LINKS_INIT_LIMITS = 3
"""If no voter has fully working links to a quorum, only the looser bound in limits.md applies."""


def promised_s(case):
    """Return the seconds after which a write must have succeeded, counted from when progress became possible."""
    settings = settings_of(case.layout)
    tick_s = max(settings.tick_time_ms / 1000, TICK_S_MIN)
    sync_limit_s = max(settings.sync_limit_ticks * settings.tick_time_ms / 1000, tick_s)
    init_limit_s = settings.init_limit_ticks * settings.tick_time_ms / 1000
    if case.links() is Links.PARTIAL:
        return PARTIAL_LINKS_INIT_LIMITS * init_limit_s
    bound_s = PROMISED_TICKS * tick_s + OBSERVER_S * case.layout.observers
    if case.event.startswith("hit") and ":cut:" in case.event:
        bound_s += init_limit_s
    if case.layout.voters > 3:
        for failed_terms, sid in enumerate(_find_blocked_successors(case)):
            if _may_have_last_copy(case, sid):
                bound_s += init_limit_s if failed_terms else sync_limit_s
            else:
                bound_s += min(2**failed_terms * tick_s, init_limit_s)
    return bound_s


def _find_blocked_successors(case):
    """Return the voters that no quorum can follow, but that outrank every voter that can lead, the best one first."""
    usable = case.possible_leaders(Links.FULL)
    ranked = sorted(case.survivors, key=lambda sid: (sid not in case.outdated, sid), reverse=True)
    preferred = ranked[: min(map(ranked.index, usable))]
    return [sid for sid in preferred if quorums_of(case.layout).can_lead(sid)]


def _may_have_last_copy(case, successor):
    """Return whether the voters that are behind the ``successor``, or out of its reach, form a quorum."""
    linked = {sid for sid in case.survivors if case.has_election_link(sid, successor)}
    current = linked if successor in case.outdated else linked - case.outdated
    return case.is_quorum(set(case.layout.ids) - current - {successor})
