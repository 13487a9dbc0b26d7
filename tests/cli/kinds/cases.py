"""The case of each command: it does its job on a ``Deployment``, or refuses and names the true cause.

A case leaves the same servers running as before, so that the cases of one kind can share an ensemble.
"""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from signal import SIGINT

from tests.kit.launcher import REPOSITORY, WITHIN_S, wait_until
from tests.kit.schedule_states import IDLE_SCHEDULE

CASES = {}
"""The case of each command and probe, in the order in which they run."""

WITHOUT_ENSEMBLE = {"ensemble", "run", "simulate", "digest"}
"""The commands that start servers of their own, or need none."""

PROBES = {"/live", "/ready", "zkServer.sh"}

DEGRADED = 3


def case(name):
    def register(function):
        CASES[name] = function
        return function

    return register


def prepare(site):
    """Create the znodes that the cases share."""
    if site.kind.chroot:
        site.expect("create", site.kind.chroot, ensemble=site.hosts)
    site.expect("create", "/app/child", "value", "--parents")
    site.expect("create", "/private", "secret")
    site.expect("acl", "/private", "digest:owner:AAAAAAAAAAAAAAAAAAAAAAAAAAA=:cdrwa")


def check_write(site):
    site.wait_serving()
    result = site.run("set", "/app", "written")
    assert result.exit_code == 0, f"a write fails: {result.output}"


def check_invariants(site):
    """Assert that a write succeeds, and that each caller that was refused at first is still refused."""
    kind = site.kind
    check_write(site)
    site.expect("get", "/app" if kind.requires_login else "/private", without=["--auth-file"], code=6)
    for sid in () if kind.has_plain_port else site.running:
        for port in (site.port, site.tls_port):
            assert "Zookeeper" not in site.send_word(sid, "srvr\n\n", port), f"server {sid} responds in plain text"
    if kind.uses_websocket:
        stolen = site.run("backup", site.folder / "stolen", without=["--link-token-file"], patience=1)
        assert stolen.exit_code != 0, "a backup succeeds without the link token"


def pick_server(site):
    """Return a running trioquorum server."""
    return next(sid for sid in site.running if sid not in site.kind.zookeepers)


def parse_lines(text):
    return [json.loads(line) for line in text.splitlines()]


def interrupt_after(process, text, action=lambda: None):
    """Repeat ``action`` until ``process`` has printed ``text``, and assert that Ctrl-C then ends it cleanly."""

    def has_printed():
        process.check_alive()
        action()
        return text in process.output()

    try:
        wait_until(f"{text!r} is in {process.log}", has_printed, 30)
        process.signal(SIGINT)
        assert process.process.wait(WITHIN_S) == 0, process.output()
    finally:
        process.kill()


# Znodes


@case("create")
def run_create(site):
    site.expect("create", "/created", "new", says="/created")
    site.expect("get", f"{site.kind.chroot}/created", says="new", ensemble=site.hosts)


@case("ls")
def run_ls(site):
    assert site.expect("ls", "/app").split() == ["child"]


@case("get")
def run_get(site):
    site.expect("get", "/app/child", says="value")


@case("stat")
def run_stat(site):
    site.expect("stat", "/app/child", says="5 bytes")


@case("tree")
def run_tree(site):
    site.expect("tree", "/app", "--data", says="value")


@case("set")
def run_set(site):
    site.expect("set", "/app", "changed")
    site.expect("get", "/app", says="changed")


@case("delete")
def run_delete(site):
    site.expect("create", "/doomed/child", "--parents")
    site.expect("delete", "/doomed", "--recursive")
    site.expect("stat", "/doomed", code=5)


@case("acl")
def run_acl(site):
    site.expect("create", "/shared/child", "--parents")
    site.expect("acl", "/shared", "world:anyone:r", "--recursive")
    assert site.expect("acl", "/shared/child").split() == ["world:anyone:r"]


@case("quota")
def run_quota(site):
    if site.kind.chroot:
        site.expect("quota", "/app", "--count", 777, code=2, says="without a chroot")
    site.expect("quota", f"{site.kind.chroot}/app", "--count", 777, ensemble=site.hosts)
    site.expect("quota", f"{site.kind.chroot}/app", says="777", ensemble=site.hosts)


def accept_unknown_types(site):
    """Return the option that a command needs if it may connect to ZooKeeper, which does not reveal znode types."""
    return ["--no-types"] if site.kind.zookeepers else []


@case("export")
def run_export(site):
    site.expect("export", "/app", *accept_unknown_types(site), says="/child")


@case("import")
def run_import(site):
    site.expect("export", "/app", site.folder / "export.json", *accept_unknown_types(site))
    site.expect("import", site.folder / "export.json", "--to", "/imported")
    site.expect("get", "/imported/child", says="value")


@case("deploy")
def run_deploy(site):
    folder = site.folder / "config"
    site.expect("export", "/app", folder, "--directory")
    site.expect("deploy", folder, "/deployed", says="takes it back")
    (folder / "child").rename(folder / "renamed")
    site.expect("deploy", folder, "/deployed", "--prune")
    assert site.expect("ls", "/deployed").split() == ["renamed"]


@case("diff")
def run_diff(site):
    site.expect("create", "/compared", "other")
    site.expect("diff", "/app", "/app", "--with-acls")
    site.expect("diff", "/app/child", "/compared", "--show-values", code=9, says="+other")


@case("copy")
def run_copy(site):
    site.expect("copy", "/app", "/copied", *accept_unknown_types(site))
    site.expect("get", "/copied/child", says="value")


@case("move")
def run_move(site):
    site.expect("create", "/unmoved/child", "value", "--parents")
    site.expect("move", "/unmoved", "/moved", *accept_unknown_types(site))
    site.expect("get", "/moved/child", says="value")
    site.expect("stat", "/unmoved", code=5)


@case("prompt")
def run_prompt(site):
    site.expect("prompt", stdin="get /app/child\n", says="value")


@case("follow")
def run_follow(site):
    interrupt_after(site.launch("follow", "/app"), "/app", lambda: site.expect("set", "/app", "followed"))


@case("lock")
def run_lock(site):
    process = site.launch("lock", "/lock", "--", "echo", "has run")
    try:
        code = process.process.wait(WITHIN_S)
    finally:
        process.kill()
    config = site.load_config(pick_server(site))
    if config.local_sessions and not config.local_sessions_upgrading:
        assert (code != 0, "local sessions" in process.output()) == (True, True), process.output()
    else:
        assert (code, "has run" in process.output()) == (0, True), process.output()


@case("locks")
def run_locks(site):
    config = site.load_config(pick_server(site))
    if config.local_sessions and not config.local_sessions_upgrading:  # No client can hold a lock.
        site.expect("locks", "/app", says="no lock")
        return
    process = site.launch("create", "/held/x__lock__", "the holder", "--ephemeral", "--sequence", "--parents")
    try:
        wait_until("the holder is shown", lambda: "the holder" in site.run("locks", "/held").stdout, 30)
        (report,) = parse_lines(site.expect("locks", "/held", "--json"))
        assert report["holders"][0]["client"], f"the holder has no address: {site.run('locks', '/held').output}"
        interrupt_after(process, "/held/x__lock__")
    finally:
        process.kill()


@case("queue")
def run_queue(site):
    site.expect("create", "/jobs/entries", "--parents")
    for job in ("kept", "unwanted"):
        letter = f'{{"deliveries":3,"error":"KeyError"}}\n{job}'
        site.expect("create", "/jobs/dead/entry-100-", letter, "--sequence", "--parents")
    site.expect("queue", "/jobs", says="KeyError")
    site.expect("queue", "/jobs", "--discard", 1)
    site.expect("queue", "/jobs", "--put-back", "all")
    _, job = parse_lines(site.expect("queue", "/jobs", "--json"))
    assert (job["state"], job["data"]) == ("waiting", "kept")


@case("schedules")
def run_schedules(site):
    site.expect("create", "/periodic/report/schedule", IDLE_SCHEDULE, "--parents")
    site.expect("schedules", "/periodic", says="every 60 s")


@case("history")
def run_history(site):
    site.expect("history", "/app/child", says="create")


@case("undo")
def run_undo(site):
    site.expect("create", "/undone", "first")
    zxid = json.loads(site.expect("stat", "/undone", "--json"))["mzxid"]
    site.expect("set", "/undone", "second")
    site.expect("get", "/undone", "--at", zxid, says="first")
    site.expect("undo", "/undone", "--at", zxid, "--yes")
    site.expect("get", "/undone", says="first")


# Probes and reports


@case("/live")
def run_liveness_probe(site):
    for sid in set(site.members).difference(site.kind.zookeepers):
        assert site.get(sid, "/live")[0] == (200 if sid in site.running else 0)


@case("/ready")
def run_readiness_probe(site):
    for sid in set(site.members).difference(site.kind.zookeepers):
        assert site.get(sid, "/ready")[0] == (200 if sid in site.running else 0)


@case("zkServer.sh")
def run_image_status(site):
    """The script reads only a ``zoo.cfg``. With a ``peers.toml`` it needs the default client port."""
    roles = site.wait_serving()
    for sid in site.members:
        file = site.config_file(sid)
        if site.kind.uses_peers_toml:
            file = file.with_name("zoo.cfg")
            file.write_text(f"clientPortAddress={site.host(sid)}\nclientPort={site.port}\n")
        variables = {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
        variables["ZOO_DATA_DIR"] = str(site.data_dir(sid))
        command = [REPOSITORY / "ops/container/zkServer.sh", "status", file]
        done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False, timeout=WITHIN_S)
        expected = (0, f"Mode: {roles[sid]}\n") if sid in roles else (1, "")
        assert (done.returncode, done.stdout) == expected, f"server {sid}: {done}"


def expect_report(site, command, *arguments, says=""):
    """Run a report about all members. It must name each member that it cannot query, and return its output."""
    missing = site.down + ([] if command == "sessions" else list(site.kind.zookeepers))
    result = site.run(command, *arguments)
    assert result.exit_code == (DEGRADED if missing else 0), f"{command} exits with {result.exit_code}: {result.output}"
    assert says in result.stdout, result.output
    for sid in missing:
        assert f"peer {sid}" in result.output or site.host(sid) in result.output, result.output
    return result.stdout


@case("explain")
def run_explain(site):
    expect_report(site, "explain", says="No election" if site.kind.is_standalone else "leader")


@case("tasks")
def run_tasks(site):
    trees = [each for each in parse_lines(expect_report(site, "tasks", "--json")) if "tasks" in each]
    assert len(trees) == len(set(site.running).difference(site.kind.zookeepers))


@case("top")
def run_top(site):
    expect_report(site, "top", "--json", says="requests_per_s")


@case("sessions")
def run_sessions(site):
    process = site.launch("follow", "/app")
    try:
        wait_until("a session is listed", lambda: '"client":"' in expect_report(site, "sessions", "--json"), 30)
    finally:
        process.kill()


@case("watch")
def run_watch(site):
    terminal = {"FORCE_COLOR": "1", "TERM": "xterm", "COLUMNS": "200"}
    states = {"leader": "leading", "follower": "following", "standalone": "standalone"}
    interrupt_after(site.launch("watch", variables=terminal), states[site.role(pick_server(site))])


# Files


@case("check")
def run_check(site):
    sid = pick_server(site)
    identity = ["--id", sid] if site.kind.uses_peers_toml else []
    warnings = json.loads(site.expect("check", site.config_file(sid), *identity, "--json"))["warnings"]
    is_warned = any("tolerate no failure" in each or "ends the quorum" in each for each in warnings)
    assert is_warned == (list_safe_voters(site) != site.kind.ids[: site.kind.voters] and site.kind.voters > 1), warnings


def name_directories(site, sid):
    return [site.data_dir(sid), *(["--log-dir", site.log_dir(sid)] if site.kind.has_log_dir else [])]


@case("log")
def run_log(site):
    site.expect("log", "verify", *name_directories(site, pick_server(site)))
    site.expect("log", "dump", *name_directories(site, pick_server(site)), says="/app")


@case("snapshot")
def run_snapshot(site):
    site.expect("snapshot", "verify", site.data_dir(pick_server(site)))


@case("purge")
def run_purge(site):
    site.expect("purge", *name_directories(site, pick_server(site)))


@case("takeover")
def run_takeover(site):
    kind = site.kind
    obstacles = {
        "lists no servers": kind.is_standalone,
        "peers.toml": kind.uses_peers_toml,
        "does not answer": bool(site.down),
        "leaderServes": "leaderServes=no" in kind.lines,
        "listed with a TLS address": kind.has_tls_port,
        "there is no quorum": kind.has_tie_breaker or len(list_safe_voters(site)) < kind.voters,
    }
    result = site.run("takeover", "--back", *map(site.config_file, site.members))
    cause = next((text for text, applies in obstacles.items() if applies), None)
    reasons = result.stdout.partition("in the way: ")[2] + result.stderr
    assert (result.exit_code != 0, (cause or "") in reasons) == (cause is not None, True), f"{cause}: {result.output}"


def take_backup(site, folder):
    """Take a backup. If the connect string is not enough, the command must say why, and the file must be."""
    if "peer_sasl" in site.kind.peer_protection or site.kind.has_peer_kerberos:
        stolen = site.run("backup", folder, patience=1)
        assert (stolen.exit_code != 0, "configuration file" in stolen.output) == (True, True), stolen.output
        site.expect("backup", folder, says="holds the tree", ensemble=site.config_file(pick_server(site)))
    elif site.kind.is_standalone or not site.kind.has_plain_port:
        site.expect("backup", folder, code=2, says="standalone server is" if site.kind.is_standalone else "TLS")
        site.expect("backup", folder, says="holds the tree", ensemble=site.config_file(pick_server(site)))
    else:
        site.expect("backup", folder, says="holds the tree")


@case("backup")
def run_backup(site):
    take_backup(site, site.folder / "backup")
    site.expect("snapshot", "dump", site.folder / "backup", says="/app/child")


# Commands that move the leader, or stop servers


@case("handover")
def run_handover(site):
    kind = site.kind
    if kind.is_standalone:
        site.expect("handover", code=1, says="standalone")
        return
    weights = {spec.id: spec.weight for spec in site.load_config(pick_server(site)).peers}
    for sid in reversed(site.members):
        leader = site.leader()
        obstacles = {
            "a ZooKeeper server cannot hand over": leader in kind.zookeepers,
            "it is an observer": sid > kind.voters,
            "weight 0": weights[sid] == 0,
            "it must follow": sid in site.down,
            "a ZooKeeper server does not": sid in kind.zookeepers,
        }
        cause = next((text for text, applies in obstacles.items() if applies), "")
        site.expect("handover", "--to", sid, code=1 if cause else 0, says=cause)
        assert site.leader() == (leader if cause else sid)


def list_safe_voters(site):
    """Return the voters of which the configuration tolerates the loss of any one."""
    if site.kind.is_standalone:
        return []
    config = site.load_config(site.leader()).quorum_config()
    spare = [sid for sid in sorted(config.voters) if config.contains_quorum(config.voters - {sid})]
    return sorted(config.voters) if site.kind.has_tie_breaker else spare


def wait_strict(site):
    """Wait for ``status --strict``, as the manual's rolling restart does."""
    try:
        wait_until("status --strict passes", lambda: site.run("status", "--strict").exit_code == 0, 20)
    except AssertionError as error:
        raise AssertionError(f"{error}: {site.run('status', '--strict').output}") from None


def judge_strict(site):
    """If ``status --strict`` passes, stop each voter in turn, and write. Return whether it has passed."""
    if site.run("status", "--strict").exit_code != 0:
        return False
    for sid in list_safe_voters(site):
        site.stop(sid)
        result = site.run("create", "/while-stopped", "--sequence")
        assert result.exit_code == 0, f"status --strict passed, but a write fails without {sid}: {result.output}"
        site.start(sid)
        wait_strict(site)
    return True


@case("status")
def run_status(site):
    roles = site.wait_serving()
    for _ in range(12 if site.kind.has_balancer else 1):  # A load balancer routes each call differently.
        found = json.loads(site.expect("status", "--json"))
        shown = {peer["id"] or 1: peer["role"] for peer in found["peers"]}
        assert shown == roles | dict.fromkeys(site.down, "unreachable"), f"status shows wrong roles: {found}"
    last = site.running[-1]
    alone = f"{site.host(last)}:{site.port if site.kind.has_plain_port else site.tls_port}"
    first = json.loads(site.expect("status", "--json", ensemble=alone))["peers"][0]
    assert (first["id"] or 1, first["role"]) == (last, roles[last]), f"the named server is not the first: {first}"
    if site.down:
        site.expect("status", "--strict", code=DEGRADED, says="quorum: yes")
    else:
        wait_strict(site)
        assert judge_strict(site)


@case("serve")
def run_serve(site):
    """The servers that are down rejoin, or else one that is killed now."""
    down = site.down
    site.kill(*(restarted := down or site.running[-1:]))
    site.start(*restarted)
    wait_strict(site)
    site.kill(*down)


@case("restore")
def run_restore(site):
    take_backup(site, site.folder / "restored")
    site.expect("create", "/after-backup")
    site.kill(*(running := site.running))
    for sid in site.members:
        for folder in {site.data_dir(sid), site.log_dir(sid)}:
            shutil.rmtree(folder / "version-2")
        site.expect("restore", site.folder / "restored", *name_directories(site, sid))
    site.start(*running)
    site.expect("get", "/app/child", says="value")
    site.expect("get", "/after-backup", code=5)


@case("recover")
def run_recover(site):
    site.expect("create", "/before-recovery")
    site.kill(*(running := site.running))
    site.expect("recover", *map(site.data_dir, running), "--yes")
    site.start(*running)
    site.expect("stat", "/before-recovery")


def list_members(site):
    return [each["id"] for each in json.loads(site.expect("members", "--json"))["members"]]


def add_member(site, sid):
    """Add a member in the form that the manual shows first. If that is refused, use the form that is advised."""
    result = site.run("members", "--add", line := site.format_server_line(sid))
    if result.exit_code and site.kind.uses_websocket:
        assert "ws://" in result.stderr, result.output
        urls = "|".join(f"ws://{site.host(sid)}:{port}" for port in (site.quorum_port, site.election_port))
        result = site.run("members", "--add", f"server.{sid}={urls}:participant;{line.partition(';')[2]}")
    assert result.exit_code == 0, result.output
    site.members = sorted([*site.members, sid])
    if sid in site.running:
        site.wait_serving()
        site.run("handover", "--to", sid)  # Only a leader opens its quorum port.


@case("members")
def run_members(site):
    """Remove members until only the leader remains or the command refuses, and add them again."""
    kind = site.kind
    if kind.is_standalone:
        site.expect("members", says="standalone")
        site.expect("members", "--add", site.format_server_line(2), code=1, says="standalone")
        return
    assert list_members(site) == kind.ids
    removed, leader = [], site.leader()
    for sid in sorted(set(kind.ids) - {leader}, key=lambda sid: (sid in site.running, -sid)):
        obstacles = {
            "groups": "group." in kind.lines,
            "both current voters": kind.has_tie_breaker and bool(site.down),
            "leaderServes": "leaderServes=no" in kind.lines and len(site.members) == 2,
        }
        result = site.run("members", "--remove", sid)
        if result.exit_code:
            cause = next((text for text, applies in obstacles.items() if applies), "no refusal")
            assert (result.exit_code, cause in result.stderr) == (1, True), f"expected {cause}: {result.output}"
            break
        removed.append(sid)
        site.members.remove(sid)
        check_invariants(site)
    for sid in reversed(removed):
        add_member(site, sid)
        check_invariants(site)
    assert list_members(site) == kind.ids
