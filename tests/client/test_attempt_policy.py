"""The rules that end a connection attempt, without I/O. Each condition of ``AttemptPolicy`` has a row that needs it.

The attempt goes to server ``a`` at time 0. A star marks a server whose address is fixed.
"""

import math
from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple

import pytest

from trioquorum.client.connecting.attempts import AttemptPolicy, Probe, ProbeResult, Question, Stage, Wait

NEVER = math.inf
QUESTIONS = {Question.IS_ALIVE: "alive", Question.HAS_LEADER: "has", Question.REACHES_LEADER: "reaches"}
ONE_NAME = {"listed_count": 1}
NEW = {"has_session": False}


class Refusal(NamedTuple):
    after_s: float = 0


def plan(servers="abc", timeouts="", **changes):
    """Return the policy of a resumed session with a list of servers. ``timeouts`` has a letter for each timeout."""
    facts = {
        "index": servers.index("a"),
        "listed_count": len(servers),
        "all_addresses_s": 0,
        "session_timeout_s": 9,
        "connect_timeout_s": NEVER,
        "attempt_timeout_s": NEVER,
        "disconnected_at": 0,
        "uses_tls": False,
        "has_session": True,
        "holds_lock": False,
        "accepts_read_only": False,
    }
    counts = Counter(map(servers.index, timeouts))
    return AttemptPolicy(servers=list(servers), timeouts=counts, **facts | changes)


@dataclass
class World:
    """``replies`` maps ``"b"`` or ``"reaches b"`` to a response time or a ``Refusal``, or to a list of successive ones.

    The last item of a list repeats, and a server without an entry answers at once.
    """

    replies: dict = field(default_factory=dict)
    connected_at: float = 0
    requested_at: float = 0
    complete_at: float = NEVER
    timer_lags_s: tuple = ()

    def run(self, policy, rule, until):
        """Yield the time and the text of each probe and departure that ``rule`` orders before ``until``."""
        now, result, lags_s, counts = 0, None, iter(self.timer_lags_s), Counter()
        for _ in range(200):
            address = "a*" if now >= self.connected_at else None
            if now >= until or (order := policy.advance(rule, now, self._find_stage(now), address, result)) is None:
                return
            if isinstance(order, Wait):
                assert order.seconds >= 0
                now += order.seconds + next(lags_s, 0)
            elif isinstance(order, Probe):
                server = order.server + "*" * order.pin
                yield now, f"{QUESTIONS[order.question]} {server} for {order.timeout_s:.3g}"
                reply = self._find_reply(QUESTIONS[order.question], server[0], counts)
                delay_s = reply.after_s if isinstance(reply, Refusal) else reply
                is_late = delay_s > order.timeout_s
                result = ProbeResult(server, not is_late and not isinstance(reply, Refusal), is_late)
                now += min(delay_s, order.timeout_s)
            else:
                yield now, "leave" if order.index is None else f"leave for {order.index}"
        raise AssertionError("the rule does not end")

    def _find_stage(self, now):
        if now >= self.complete_at:
            return Stage.COMPLETE
        return Stage.REQUESTED if now >= self.requested_at else Stage.OPENING

    def _find_reply(self, question, server, counts):
        key = next((each for each in (f"{question} {server}", server) if each in self.replies), None)
        replies = self.replies.get(key, 0)
        counts[key] += 1
        return replies[min(counts[key], len(replies)) - 1] if isinstance(replies, list) else replies


def trace(facts, world, name, until):
    """Return the orders of each rule that is called ``name``, one rule after another."""
    policy = plan(**facts)
    rules = [rule for rule in policy.rules if rule.__name__ == name]
    return "; ".join(f"{now:.4g} {text}" for rule in rules for now, text in world.run(policy, rule, until))


def table(rows):
    return pytest.mark.parametrize("row", rows.values(), ids=list(rows))


@table(
    {
        "frozen server in a list": ({}, {"a": NEVER}, 0.8),
        "frozen server behind one name": (ONE_NAME, {"a": NEVER}, 0.8),
        "two frozen servers of five": ({"servers": "abcde"}, {"a": NEVER, "b": NEVER}, 0.8),
        "frozen server behind a load balancer": (ONE_NAME, {"alive a": [0, 0, NEVER]}, 3),
        "cut-off server in a list": ({}, {"reaches a": NEVER}, 3),
        "cut-off server behind one name": (ONE_NAME, {"reaches a": NEVER}, 3),
        "slow servers in a list": ({}, dict.fromkeys("abc", 0.6), 3),
        "slow servers behind one name": (ONE_NAME, dict.fromkeys("abc", 0.6), 9),
        "only server": ({"servers": "a"}, {"a": NEVER}, 9),
    }
)
def test_end_of_an_attempt(row):
    facts, replies, expected_s = row
    policy = plan(**facts)
    orders = [order for rule in policy.rules for order in World(replies).run(policy, rule, policy.timeout_s)]
    ends = [now for now, text in orders if text.startswith("leave")]
    assert min(ends, default=policy.timeout_s) == pytest.approx(expected_s)


@table(
    {
        "list": ({}, 3, 3),
        "one name": (ONE_NAME, 3, 9),
        "one name beside a member list": ({"servers": "abcd", "listed_count": 2}, 4.5, 4.5),
        "resumed session ignores the connect timeout": ({"connect_timeout_s": 6}, 3, 3),
        "new session divides the connect timeout": (NEW | {"connect_timeout_s": 6}, 2, 2),
        "new session gets a second": (NEW | {"connect_timeout_s": 1.5}, 1, 1),
        "only server is not one name": (NEW | {"servers": "a", "connect_timeout_s": 5}, 5, 5),
        "time for every address": (ONE_NAME | {"all_addresses_s": 4}, 4, 9),
        "at most the session timeout": (ONE_NAME | {"all_addresses_s": 20}, 9, 9),
        "at most the attempt timeout": (ONE_NAME | {"attempt_timeout_s": 2}, 2, 2),
    }
)
def test_time_slice_and_timeout(row):
    facts, *expected = row
    policy = plan(**facts)
    assert [policy.slice_s, policy.timeout_s] == expected


FROZEN = {"a": NEVER}
LEAVES = "0.5 alive b for 1; 0.5 alive a for 0.3; 0.8 leave"


@table(
    {
        "frozen": ({}, World(FROZEN), LEAVES),
        "one name probes the connected address": (ONE_NAME, World(FROZEN), LEAVES.replace(" a ", " a* ")),
        "one name without a connection": (ONE_NAME, World(FROZEN, connected_at=NEVER), LEAVES),
        "alive": ({}, World(), "0.5 alive b for 1; 0.5 alive a for 0.3"),
        "refused": ({}, World({"a": Refusal()}), "0.5 alive b for 1; 0.5 alive a for 0.3"),
        "silent reference": ({}, World(FROZEN | {"b": NEVER}), "0.5 alive b for 1"),
        "slow reference": ({}, World(FROZEN | {"b": 0.4}), "0.5 alive b for 1; 0.9 alive a for 1.2; 2.1 leave"),
        "quick reference": ({}, World(FROZEN | {"b": 0.05}), "0.5 alive b for 1; 0.55 alive a for 0.25; 0.8 leave"),
        "complete before the probes": ({}, World(FROZEN, complete_at=0.4), ""),
        "complete during a probe": ({}, World(FROZEN, complete_at=0.7), "0.5 alive b for 1; 0.5 alive a for 0.3"),
        "punctual timer": ({}, World({"b": NEVER}, timer_lags_s=(0.05,)), "0.55 alive b for 1"),
        "late timers": ({}, World({"b": NEVER}, timer_lags_s=(0.06, 0.2)), "1.76 alive b for 1"),
        "half of the servers, from the next one on": (
            {"servers": "cdeab"},
            World(dict.fromkeys("bc", NEVER)),
            "0.5 alive b for 1; 0.5 alive c for 1",
        ),
        "reference that has timed out": ({"timeouts": "b"}, World({"c": NEVER}), "0.5 alive c for 1"),
        "second attempt": ({"timeouts": "a"}, World(FROZEN), LEAVES),
        "third attempt is long": ({"timeouts": "aa"}, World(FROZEN), ""),
        "fourth attempt": ({"timeouts": "aaa"}, World(FROZEN), LEAVES),
        "holder's first attempt": ({"holds_lock": True}, World(FROZEN), LEAVES),
        "holder's long attempt ends once the reference has a leader": (
            {"timeouts": "aa", "holds_lock": True},
            World(FROZEN | {"has b": [Refusal(), 0]}),
            "0.5 has b for 1; 1 has b for 1; 1 alive b for 1; 1 alive a for 0.3; 1.3 leave",
        ),
    }
)
def test_rule_for_a_dead_server(row):
    facts, world, expected = row
    assert trace(facts, world, "_leave_dead_server", until=9) == expected


NO_REFERENCES = {"timeouts": "bc"}
OWN = "2.7 alive a* for 0.05"
REPEATED = "; 2.7 alive a* for 0.3"
TLS = {"uses_tls": True} | NO_REFERENCES


@table(
    {
        "healthy": (NO_REFERENCES, World(), OWN + 8 * REPEATED),
        "one silent probe": (NO_REFERENCES, World({"a": [0, 0, NEVER]}), OWN + 2 * REPEATED + "; 3 leave"),
        "refusal": (NO_REFERENCES, World({"a": [0, Refusal()]}), OWN + REPEATED),
        "answers that are just prompt": (
            NO_REFERENCES,
            World({"a": [0, 0.05]}),
            OWN + REPEATED + "; 2.75 alive a* for 0.3",
        ),
        "busy server": (NO_REFERENCES, World({"a": [0, 0.06]}), OWN + REPEATED),
        "slow address is no reference for itself": (NO_REFERENCES, World({"a": 0.06}), OWN),
        "other reference": ({}, World(FROZEN), f"2.7 alive b for 1{REPEATED}; 3 leave; {OWN}"),
        "short slice": (NO_REFERENCES | {"session_timeout_s": 1.5}, World(FROZEN), "0.5 alive a* for 0.05"),
        "late timer": (NO_REFERENCES, World(FROZEN, timer_lags_s=(0, 0.1)), "3.3 alive a* for 0.05"),
        "before the TLS handshake is complete": (TLS, World(FROZEN, requested_at=NEVER), OWN),
        "after the TLS handshake": (TLS, World(FROZEN), ""),
        "no connection": ({}, World(FROZEN, connected_at=NEVER), ""),
        "long attempt": ({"timeouts": "aa"}, World(FROZEN), ""),
        "list": ({"listed_count": 3}, World(FROZEN), ""),
    }
)
def test_rule_for_a_load_balancer(row):
    facts, world, expected = row
    assert trace(ONE_NAME | facts, world, "_leave_dead_backend", until=9) == expected


CUT_OFF = {"reaches a": NEVER}
NO_LEADER = {"reaches b": Refusal(), "reaches c": Refusal()}


def ask(now, server, alive_s=1, reaches_s=3):
    return f"{now} alive {server}* for {alive_s}; {now} reaches {server}* for {reaches_s}"


STAYS = f"{ask(2.7, 'b')}; 2.7 reaches a* for 0.3"


@table(
    {
        "cut off": ({}, World(CUT_OFF), 9, f"{STAYS}; 3 leave for 1"),
        "long attempt": ({"timeouts": "aa"}, World(CUT_OFF), 9, f"{STAYS}; 3 leave for 1"),
        "list": ({"listed_count": 3}, World(CUT_OFF), 9, ""),
        "slow handshake: one round per slice": ({}, World(), 8, f"{STAYS}; {ask(5.7, 'c')}; 5.7 reaches a* for 0.3"),
        "refused probe": ({}, World({"reaches a": Refusal()}), 5, STAYS),
        "overtaken TLS handshake": ({}, World(requested_at=NEVER), 9, f"{STAYS}; 2.7 leave for 1"),
        "slow reference": (
            {},
            World(CUT_OFF | {"reaches b": 0.5}),
            9,
            f"{ask(2.7, 'b')}; 3.2 reaches a* for 1.5; 4.7 leave for 1",
        ),
        "no connection": ({}, World(connected_at=NEVER), 9, f"{ask(2.7, 'b')}; 3 leave for 1"),
        "late connection": ({}, World(connected_at=2.9), 5, ask(2.7, "b")),
        "new session": (NEW, World(CUT_OFF), 9, f"{ask(3, 'b')}; 3 reaches a* for 0.3; 3.3 leave for 1"),
        "new session waits for a third of its timeout": (
            NEW | {"servers": "abcdef", "connect_timeout_s": 6},
            World(NO_LEADER),
            2.01,
            ask(2, "b", 0.8, 2),
        ),
        "no leader": ({}, World(NO_LEADER), 2.9, "; ".join([ask(2.7, "b"), ask(2.775, "c"), ask(2.85, "b")])),
        "read-only reference": ({"accepts_read_only": True}, World(CUT_OFF | NO_LEADER), 9, f"{STAYS}; 3 leave for 1"),
        "frozen reference drops out": (
            {},
            World(NO_LEADER | {"alive b": NEVER}),
            3.9,
            f"2.7 alive b* for 1; {ask(3.7, 'c')}; {ask(3.85, 'c')}",
        ),
        "cut-off reference drops out": (
            {},
            World(NO_LEADER | {"reaches b": NEVER}),
            5.9,
            "; ".join([ask(2.7, "b"), ask(5.7, "c"), ask(5.85, "c")]),
        ),
        "silent references return": (
            {},
            World(dict.fromkeys("bc", NEVER)),
            5,
            "2.7 alive b* for 1; 3.7 alive c* for 1; 4.7 alive b* for 1",
        ),
        "outage becomes long": (
            NEW | {"disconnected_at": -7},
            World(NO_LEADER),
            4.1,
            "; ".join([ask(3, "b"), ask(3.075, "c"), ask(4.075, "b")]),
        ),
    }
)
def test_rule_for_a_cut_off_server(row):
    facts, world, until, expected = row
    assert trace(ONE_NAME | facts, world, "_leave_cut_off_server", until) == expected


def test_one_name_has_only_the_rule_for_a_dead_server_if_its_slice_is_the_whole_timeout():
    assert [rule.__name__ for rule in plan(**ONE_NAME, attempt_timeout_s=2).rules] == ["_leave_dead_server"]
