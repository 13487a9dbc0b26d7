"""Reconfiguration without a network: requests, joint quorums, the next leader, and the configuration's text."""

from pathlib import Path

import pytest
from hypothesis import example, given, strategies as st

from tests.protocol.scripts.runner import Command, run_script, scripts
from tests.zab.kit import config, show_all, zx
from trioquorum.errors import Code, ConfigError, PeerProtocolError, RequestFailed
from trioquorum.invariants import InvariantViolation
from trioquorum.wire.records import ReconfigRequest
from trioquorum.zab.leader import Leader
from trioquorum.zab.quorum import Member, QuorumConfig
from trioquorum.zab.reconfig import next_config, outcome, parse_config, parse_member


def line(sid: int, role: str = "participant", port: int = 0) -> str:
    return f"server.{sid}=host{sid}:{port or 2888}:3888:{role};host{sid}:2181"


def ids(text: str) -> list[int]:
    return [int(sid) for sid in text.split(",") if sid]


def listed(text: str) -> QuorumConfig:
    """Parse ``1,2,3o,4@9`` (3 observes, 4 has another quorum port) or ``1/1,2/2`` (each in its own group)."""
    lines = []
    for word in text.split(","):
        word, _, group = word.partition("/")
        sid, _, port = word.partition("@")
        if group:
            lines.append(f"group.{group}={sid}")
        lines.append(line(int(sid.rstrip("o")), "observer" if "o" in sid else "participant", int(port or 0)))
    return parse_config("\n".join(lines))


def servers(text: str) -> str | None:
    """Convert a list in the notation of ``listed`` to the server lines of a reconfig request."""
    return ",".join(listed(text).text().splitlines()[:-1]) if text else None


class Stage:
    """Commands of the scripts. Zxids are counters of epoch 1."""

    def __init__(self) -> None:
        self.leader = Leader(1, listed("1,2,3"), epoch=1)

    def run(self, command: Command) -> str:
        try:
            answer: str = getattr(self, command.name)(*command.words, **command.options)
        except (RequestFailed, ConfigError, PeerProtocolError, InvariantViolation, ValueError) as error:
            return f"{type(error).__name__}: {error}"
        return answer

    def ensemble(self, members: str, me: str = "1", pending: str = "") -> str:
        """Start over as leader ``me``; ``pending`` was proposed in an earlier term."""
        last_seen = QuorumConfig(listed(pending).members.values(), zx("0.9")) if pending else None
        self.leader = Leader(int(me), listed(members), last_seen, epoch=1)
        return ""

    def propose(self, *counters: str) -> str:
        for counter in counters:
            self.leader.propose(zx(f"1.{counter}"), b"", None)
        return ""

    def reconfig(self, counter: str, members: str) -> str:
        zxid = zx(f"1.{counter}")
        self.leader.propose(zxid, b"", None, QuorumConfig(listed(members).members.values(), zxid))
        return ""

    def ack(self, sids: str, counter: str) -> str:
        said = []
        for sid in ids(sids):
            committed = self.leader.ack(sid, zx(f"1.{counter}"))
            decided = self.leader.decided
            tail = f", decided {sorted(decided.voters)} led by {self.leader.designated}" if decided else ""
            said.append(f"{sid}: commits {show_all(p.zxid for p in committed)}{tail}")
        return "\n".join(said)

    def activate(self) -> str:
        committed = self.leader.activate()
        allowed = "goes on" if self.leader.allowed_to_commit else "commits nothing more"
        return f"commits {show_all(p.zxid for p in committed)}, {allowed}"

    def complete(self) -> str:
        self.leader.complete()
        return f"in force {sorted(self.leader.config.voters)}"

    def alive(self, sids: str) -> str:
        return "goes on" if self.leader.keeps_quorum(ids(sids)) else "lost its quorum"

    def request(
        self, joining: str = "", leaving: str = "", members: str = "", version: str = "-1", synced: str = "1,2,3"
    ) -> str:
        """Show the result of a request; ``joining`` and ``members`` use the notation of ``listed``."""
        join = (
            ",".join(line_ for line_ in listed(joining).text().splitlines() if "server" in line_) if joining else None
        )
        new = ",".join(line_ for line_ in listed(members).text().splitlines() if "server" in line_) if members else None
        request = ReconfigRequest(join, leaving or None, new, int(version))
        leader = self.leader
        found = next_config(request, zx("1.77"), leader.config, leader.last_seen, ids(synced), voters_min=2)
        return f"voters {sorted(found.voters)}, observers {sorted(found.observers)}, version {found.version:#x}"

    def raw(self, sid: str, text: str, synced: str = "1,2,3") -> str:
        """Show the result of a join request with the literal server line ``text``."""
        request = ReconfigRequest(f"server.{sid}={text}", None, None, -1)
        found = next_config(request, 9, self.leader.config, self.leader.last_seen, ids(synced), voters_min=2)
        return f"voters {sorted(found.voters)}"

    def asked(self, joining: str) -> str:
        """Show the result of a literal join request, with ``~`` for the equals signs."""
        request = ReconfigRequest(joining.replace("~", "="), None, None, -1)
        found = next_config(request, 9, self.leader.config, self.leader.last_seen, [1, 2, 3], voters_min=2)
        return f"voters {sorted(found.voters)}"

    def read(self, *lines: str) -> str:
        """Parse a configuration from another peer, with ``~`` for the equals signs; ``N`` stands for server
        N's line.
        """
        texts = [line(int(word)) if word.isdigit() else word.replace("~", "=") for word in lines]
        found = parse_config("\n".join(texts))
        return f"voters {sorted(found.voters)}, version {found.version:#x}"

    def means(self, me: str, old: str, new: str, leader: str = "1", designated: str = "") -> str:
        """Show the effect of activating a configuration on peer ``me``."""
        newer = QuorumConfig(listed(new).members.values(), 1)
        found = outcome(int(me), int(leader), listed(old), newer, int(designated) if designated else None)
        if not found.ends_role:
            return "stays"
        return "looks for a leader" if found.next_leader is None else f"goes to {found.next_leader}"


@pytest.mark.parametrize("path", scripts("reconfig"), ids=lambda path: path.stem)
def test_script(path: Path, request: pytest.FixtureRequest) -> None:
    run_script(path, Stage().run, rewrite=request.config.getoption("--rewrite"))


HOSTS = st.sampled_from(["10.0.0.1", "zoo-1.example.org", "[::1]", "[2001:db8::1]"])
PORTS = st.integers(1, 65535)


@st.composite
def members(draw: st.DrawFn) -> list[Member]:
    grouped = draw(st.booleans())
    found = []
    for sid in draw(st.sets(st.integers(0, 2**31 - 1), min_size=1, max_size=6)):
        host = draw(HOSTS)
        scheme = draw(st.sampled_from(["tcp", "ws"]))
        others = draw(st.lists(HOSTS, max_size=2)) if scheme == "tcp" else []
        quorum, election = ("".join([f"|{other}:{draw(PORTS)}" for other in others]) for _ in range(2))
        client = draw(st.none() | st.builds(f"{scheme}://{{}}:{{}}".format, HOSTS, PORTS))
        role = draw(st.sampled_from(["participant", "observer"]))
        voter = role == "participant"
        found.append(
            Member(
                sid,
                f"{scheme}://{host}:{draw(PORTS)}{quorum}",
                f"{scheme}://{host if others else draw(st.just(host) | HOSTS)}:{draw(PORTS)}{election}",
                client,
                role,  # type: ignore[arg-type]
                draw(st.integers(0, 9)) if grouped and voter else 1,
                draw(st.integers(0, 3)) if grouped and voter else None,
                draw(st.none() | st.builds("tls://{}:{}".format, HOSTS, PORTS)),
            )
        )
    return found


@pytest.mark.slow
@given(members(), st.integers(0, 2**63 - 1))
def test_config_text_round_trip(listed_members: list[Member], version: int) -> None:
    written = QuorumConfig(listed_members, version)
    read = parse_config(written.text())
    assert (read.members, read.version, read.text()) == (written.members, version, written.text())


@pytest.mark.slow
@pytest.mark.slow  # The first use of the default alphabet builds a table of all of Unicode.
@given(st.text(max_size=200) | st.text(alphabet="server.group=weightvion0123:|;,\n@/", max_size=200))
def test_arbitrary_text_round_trips_or_raises_config_error(text: str) -> None:
    try:
        found = parse_config(text)
    except ConfigError:
        return
    assert parse_config(found.text()).members == found.members


def test_zookeeper_config_text_is_parsed() -> None:
    text = (
        "server.1=127.0.0.1:24111:24121:participant;127.0.0.1:24101\n"
        "server.4=127.0.0.1:24114:24124:observer;24104\nversion=10000000a"
    )
    found = parse_config(text)
    assert (sorted(found.voters), sorted(found.observers), found.version) == ([1], [4], 0x10000000A)
    assert found.members[4].client == "tcp://0.0.0.0:24104"


@pytest.mark.parametrize(
    ("line", "client", "secure"),
    [
        ("h:1:2;3;4", "tcp://0.0.0.0:3", "tls://0.0.0.0:4"),
        ("h:1:2:observer ; a:3 ; [::1]:4", "tcp://a:3", "tls://[::1]:4"),
        ("h:1:2;;a:4", None, "tls://a:4"),
        ("ws://h:1|ws://h:2:participant;ws://h:3;tls://a:4", "ws://h:3", "tls://a:4"),
    ],
)
def test_parse_secure_client_address(line: str, client: str | None, secure: str) -> None:
    member = parse_member(1, line)
    assert (member.client, member.secure_client) == (client, secure)


@pytest.mark.parametrize(
    "line", ["h:1:2;", "h:1:2;3;", "h:1:2;;", "h:1:2;3;4;5", "h:1:2;tls://a:3", "h:1:2;3;tcp://a:4"]
)
def test_invalid_client_address_is_rejected(line: str) -> None:
    with pytest.raises(ConfigError):
        parse_member(1, line)


def test_loopback_client_address_conflicts_only_on_same_host() -> None:
    """Strimzi scales by sending the whole list, in which each server's clients connect through a local proxy."""
    lines = [f"server.{n}=10.0.0.{n}:2888:3888:participant;127.0.0.1:12181" for n in (1, 2, 3)]
    old = parse_config("\n".join(lines[:2]))

    def asked(members: list[str]) -> QuorumConfig:
        request = ReconfigRequest(None, None, ",".join(members), -1)
        return next_config(request, 9, old, old, [1, 2], voters_min=2)

    assert sorted(asked(lines).voters) == [1, 2, 3]
    for third in ("10.0.0.2:2889:3889;127.0.0.1:12181", "10.0.0.3:2888:3888;10.0.0.1:2888"):
        with pytest.raises(RequestFailed) as refused:
            asked([*lines[:2], f"server.3={third}"])
        assert refused.value.code is Code.BADARGUMENTS
    on_one = [line.replace(f"10.0.0.{n}:2888:3888", f"127.0.0.1:{n}:1{n}") for n, line in enumerate(lines, 1)]
    with pytest.raises(RequestFailed):
        asked(on_one)


@pytest.mark.slow
@example(old={1}, new={1, 2, 4}, acks=[(1, 2), (2, 3), (4, 3)])
@given(
    old=st.sets(st.integers(1, 6), min_size=1),
    new=st.sets(st.integers(1, 6), min_size=1),
    acks=st.lists(st.tuples(st.integers(1, 6), st.integers(0, 4)), max_size=40),
)
def test_commit_requires_quorums_of_active_configs(old: set[int], new: set[int], acks: list[tuple[int, int]]) -> None:
    """Proposal 1 needs the old quorum, 2 (the change) both, and later ones only the new (quorum-protocol §19.3)."""
    leader = Leader(1, config(*old), epoch=1)
    proposed = config(*new, version=zx("1.2"))
    for counter in (1, 2, 3, 4):
        leader.propose(zx(f"1.{counter}"), b"", None, proposed if counter == 2 else None)
    reached = dict.fromkeys(range(1, 7), 0)
    committed: list[int] = []
    for sid, counter in acks:
        committed += [p.zxid & 0xFF for p in leader.ack(sid, zx(f"1.{counter}"))]
        reached[sid] = max(reached[sid], counter)
        if leader.decided is not None:
            assert committed == [1]
            committed += [p.zxid & 0xFF for p in leader.activate()]
        assert committed == list(range(1, len(committed) + 1))
        for done in committed:
            holders = [sid for sid, upto in reached.items() if upto >= done]
            assert done > 2 or config(*old).contains_quorum(holders)
            assert done == 1 or proposed.contains_quorum(holders)
    if leader.allowed_to_commit:
        held = [n for n in (1, 2, 3, 4) if all(_held(c, reached, m) for m in range(1, n + 1) for c in _of(m, old, new))]
        assert committed == held


def test_oracle_applies_only_after_reconfig_is_activated() -> None:
    leader = Leader(1, config(1, 2, 3), epoch=1)
    leader.propose(zx("1.1"), b"", None, config(1, 2, version=zx("1.1")))
    assert not leader.oracle_may_decide
    for sid in (1, 2):
        leader.ack(sid, zx("1.1"))
    assert not leader.oracle_may_decide
    leader.activate()
    leader.propose(zx("1.2"), b"", None)
    assert leader.ack(1, zx("1.2")) == []
    assert leader.oracle_may_decide
    assert [proposal.zxid for proposal in leader.commit_alone()] == [zx("1.2")]


def test_learner_cannot_join_between_reconfig_commit_and_activation() -> None:
    """The learner would be sent less than a quorum has logged, and would truncate the rest."""
    leader = Leader(1, config(1, 2, 3), epoch=1)
    leader.propose(zx("1.1"), b"", None, config(1, 2, 3, version=zx("1.1")))
    for sid in (1, 2):
        leader.ack(sid, zx("1.1"))
    with pytest.raises(InvariantViolation, match="no learner joins while"):
        leader.start_forwarding(2, zx("1.0"), participant=True)
    leader.activate()
    assert leader.start_forwarding(2, zx("1.1"), participant=True) == []


def _of(counter: int, old: set[int], new: set[int]) -> list[QuorumConfig]:
    return {1: [config(*old)], 2: [config(*old), config(*new)]}.get(counter, [config(*new)])


def _held(quorums: QuorumConfig, reached: dict[int, int], counter: int) -> bool:
    return quorums.contains_quorum([sid for sid, upto in reached.items() if upto >= counter])
