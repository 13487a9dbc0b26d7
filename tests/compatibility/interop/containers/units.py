"""Runs the shipped systemd units, installed as the manual says, under a real systemd in a container."""

import re

from tests.compatibility.interop.containers import images
from tests.compatibility.interop.containers.commands import attempt, report, require, run, wait_for
from tests.compatibility.interop.containers.workload import Workload
from tests.project.docs.pages import ROOT

EXPOSURE_MAX = 3.0
HOSTS = {f"host{number}": f"10.77.0.1{number}" for number in (1, 2, 3)}

ZOO_CFG = """
dataDir=/var/lib/zookeeper
tickTime=2000
initLimit=10
syncLimit=5
reconfigEnabled=true
skipACL=yes
""" + "".join(f"server.{number}={host}:2888:3888;2181\n" for number, host in enumerate(HOSTS, 1))

BOOT = "umount --recursive /sys/fs/cgroup; mount -t cgroup2 cgroup2 /sys/fs/cgroup; exec /usr/lib/systemd/systemd"
"""Current versions of systemd need version 2 of control groups, whichever the machine uses."""


def run_units(_cache, scratch):
    """The stage ``systemd``: three machines with ``trioquorum.service``, one of which also makes backups."""
    run("podman", "network", "create", "--subnet", "10.77.0.0/24", "machines")
    try:
        for number, host in enumerate(HOSTS, 1):
            _boot(host)
            _install(host, number)
        report(f"{_shell('host1', 'systemctl --version').splitlines()[0]} has started the units")
        with Workload({host: (address, 2181) for host, address in HOSTS.items()}) as workload:
            workload.verify("enable --now")
            _check_confinement("host1")
            _check_restarts(workload)
            _check_reconfiguration(workload)
            _check_backup("host1")
        _check_invalid_configuration("host1")
    finally:
        for host in HOSTS:
            (scratch / f"{host}.log").write_text(attempt("podman", "exec", host, "journalctl").stdout)


def _shell(host, script, stdin=""):
    return run("podman", "exec", "--interactive", host, "sh", "-ec", script, stdin=stdin)


def _show(host, name, unit="trioquorum"):
    return _shell(host, f"systemctl show --value --property {name} {unit}")


def _boot(host):
    network = ("--hostname", host, "--network", "machines", "--ip", HOSTS[host])
    # Without these privileges, systemd silently skips the options of a unit that need mounts or capabilities.
    privileges = ("--cap-add", "SYS_ADMIN", "--security-opt", "seccomp=unconfined", "--cgroupns", "private")
    mounts = ("--tmpfs", "/run", "--volume", f"{ROOT / 'ops/systemd'}:/units:ro")
    run("podman", "run", "--detach", "--name", host, *network, *privileges, *mounts, images.SYSTEMD, "sh", "-ec", BOOT)
    state = ("podman", "exec", host, "systemctl", "is-system-running")
    wait_for(f"systemd on {host}", lambda: attempt(*state).stdout.strip() in ("running", "degraded"))


def _install(host, number):
    """Install and start the server. ``enable --now`` waits for readiness, which must not depend on a quorum."""
    script = f"""
        useradd --system zookeeper
        install -d -o zookeeper /etc/zookeeper /var/lib/zookeeper
        cat >/etc/zookeeper/zoo.cfg
        echo {number} >/var/lib/zookeeper/myid
        cp /units/* /etc/systemd/system/
        systemctl enable --now trioquorum
    """
    _shell(host, script, ZOO_CFG)


def _check_confinement(host):
    """Check the scores, and that the kernel really applies the restrictions to the running server."""
    for unit in ("trioquorum", "trioquorum-backup"):
        summary = _shell(host, f"systemd-analyze security {unit}.service").splitlines()[-1]
        exposure = float(re.search(r"service: ([\d.]+)", summary)[1])
        require(exposure < EXPOSURE_MAX, summary)
        report(f"{unit}.service has an exposure of {exposure}")
    pid = _show(host, "MainPID")
    status = dict(
        line.split(":\t", 1) for line in _shell(host, f"cat /proc/{pid}/status").splitlines() if ":\t" in line
    )
    applied = (int(status["CapBnd"], 16), status["NoNewPrivs"], status["Seccomp"])
    require(applied == (0, "1", "2"), f"the server has capabilities or no system call filter: {status}")
    mounts = {
        fields[4]: (fields[5].split(",")[0], fields[3], fields[-1])
        for fields in map(str.split, _shell(host, f"cat /proc/{pid}/mountinfo").splitlines())
    }
    access = {path: mounts[path][0] for path in ("/", "/etc/zookeeper", "/var/lib/zookeeper") if path in mounts}
    require(list(access.values()) == ["ro", "rw", "rw"], f"the server's mounts are wrong: {access}")
    _check_temporary_directories(host, pid)
    require("hidepid=invisible" in mounts["/proc"][2], f"the server sees all processes: {mounts['/proc']}")
    require(mounts["/dev"][0] == "ro", f"the server has no private /dev: {mounts['/dev']}")
    report("the server runs without capabilities, under a system call filter, on a read-only file system")


def _check_temporary_directories(host, pid):
    """Check that the temporary directories are read-only, as the process ``pid`` and its user see them."""
    as_server = ("podman", "exec", host, "runuser", "--user", "zookeeper", "--", "env", "LC_ALL=C")
    root = f"/proc/{pid}/root"
    # The control: the same command works in the data directory, so the server's view of the mounts is accessible.
    run(*as_server, "mkdir", f"{root}/var/lib/zookeeper/probe")
    run(*as_server, "rmdir", f"{root}/var/lib/zookeeper/probe")
    for directory in ("/tmp", "/var/tmp"):
        error = attempt(*as_server, "mkdir", f"{root}{directory}/probe").stderr
        require("Read-only file system" in error, f"{directory} is not read-only for the server: {error or 'writable'}")


def _check_restarts(workload):
    leader = workload.find_leader()
    wait_for("the role in systemctl status", lambda: _show(leader, "StatusText").startswith("leader"))
    _shell(leader, "systemctl kill --signal KILL trioquorum")
    wait_for("systemd to restart the server", lambda: _show(leader, "NRestarts") == "1")
    workload.verify("kill the leader, which is restarted automatically")
    for host in HOSTS:
        _shell(host, "systemctl stop trioquorum")
        require(_show(host, "Result") == "success", f"the server on {host} did not stop cleanly")
        _shell(host, "systemctl start trioquorum")
        workload.wait_for_writes()
    workload.verify("rolling restart")


def _check_reconfiguration(workload):
    """A change of the members is the one occasion on which a running server writes to ``/etc/zookeeper``."""
    observer = "server.4=host4:2888:3888:observer;2181"
    with workload.connect("host1") as client:
        client.reconfig(joining=observer, leaving=None, new_members=None)
    for host in HOSTS:
        search = ("podman", "exec", host, "grep", "--recursive", "server.4=", "/etc/zookeeper")
        wait_for(f"the new member in /etc/zookeeper on {host}", lambda search=search: attempt(*search).stdout)
    workload.verify("reconfigure")


def _check_backup(host):
    _shell(host, "systemctl enable --now trioquorum-backup.timer; systemctl start trioquorum-backup.service")
    require(_show(host, "NextElapseUSecRealtime", "trioquorum-backup.timer"), "the timer is not scheduled")
    backups = _shell(host, "ls /var/lib/zookeeper-backups/*/backup.json").splitlines()
    report(f"the backup unit has written {backups[0]}")


def _check_invalid_configuration(host):
    _shell(host, "echo tickTime=never >/etc/zookeeper/zoo.cfg; systemctl restart trioquorum || true")
    wait_for("the unit to fail", lambda: _show(host, "ActiveState") == "failed")
    require(_show(host, "ExecMainStatus") == "2", "the server did not exit with 2")
    report("systemd does not restart a server whose configuration is invalid")
