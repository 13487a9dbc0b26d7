"""Production launchers: the container's entrypoint and the systemd units."""

import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest
import yaml

from tests.kit.launcher import free_ports
from tests.kit.samples import sample
from tests.tools.backup.directories import lay_out
from trioquorum.config.zookeeper import java_options

pytestmark = pytest.mark.realtime

# ----------------------------------------------------------------------------------------------------------------------
# The first process of a container, here in folders of its own, and in a namespace where that is allowed.

OPS = Path(__file__).parents[3] / "ops"
ENTRYPOINT = OPS / "container/entrypoint"
QUOTED_ENTRYPOINT = shlex.quote(str(ENTRYPOINT))


def may_unshare():
    words = ["unshare", "--pid", "--fork", "--mount-proc", "true"]
    return os.geteuid() == 0 and subprocess.run(words, check=False, capture_output=True).returncode == 0


def environment(folder, **variables):
    for name in ("data", "datalog"):
        (folder / name).mkdir(exist_ok=True)
    places = {"ZOO_DATA_DIR": folder / "data", "ZOO_DATA_LOG_DIR": folder / "datalog", "ZOO_CONF_DIR": folder / "conf"}
    # The command as it is installed beside this Python, whether its environment is active or not.
    path = {"PATH": os.pathsep.join((str(Path(sys.executable).parent), os.environ["PATH"]))}
    return os.environ | path | {name: str(value) for name, value in (places | variables).items()}


def ask(port, word):
    with socket.create_connection(("127.0.0.1", port), timeout=10) as client:
        client.sendall(word)
        return client.makefile("rb").read()


@pytest.mark.slow
def test_entrypoint_builds_config_from_official_image_variables(tmp_path):
    client, quorum, election = free_ports(3)
    servers = f"server.7=localhost:{quorum}:{election};{client}"
    variables = {"ZOO_MY_ID": 7, "ZOO_SERVERS": servers, "ZOO_TICK_TIME": 1234, "ZOO_CFG_EXTRA": "snapCount=77"}
    command = [ENTRYPOINT, "zkServer.sh", "start-foreground"]  # as the official image has it
    health = [ENTRYPOINT.with_name("zkServer.sh"), "status"]
    variables = environment(tmp_path, **variables)
    with subprocess.Popen(command, env=variables, stderr=subprocess.PIPE) as server:
        try:
            for line in server.stderr:
                if b"ready" in line:
                    break
            assert (
                subprocess.run(health, env=variables, capture_output=True, check=False).stdout == b"Mode: standalone\n"
            )
            (marked := tmp_path / "marked.cfg").write_text(f"clientPort={client}\r\n", encoding="utf-8-sig")
            assert subprocess.check_output([*health, marked], env=variables) == b"Mode: standalone\n"
            assert ask(client, b"ruok") == b"imok"
            assert b"Mode: standalone" in ask(client, b"srvr")
        finally:
            server.terminate()
            server.communicate()
    assert server.returncode == 0
    assert subprocess.run(health, env=variables, capture_output=True, check=False).returncode == 1
    assert (tmp_path / "data/myid").read_text() == "7\n"
    lines = (tmp_path / "data/zoo.cfg").read_text().splitlines()
    assert {"tickTime=1234", "snapCount=77", servers} <= set(lines)


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0 or shutil.which("setpriv") is None, reason="needs root and setpriv")
def test_entrypoint_chowns_directories_when_run_as_root():
    """A container engine creates the host directory for ``-v /srv/zookeeper:/data`` as root."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        folder.chmod(0o755)
        (folder / "bin").mkdir()
        stand_in = folder / "bin/trioquorum"
        stand_in.write_text('#!/bin/sh\nid -u\ntouch "$ZOO_DATA_DIR/tree" "$ZOO_DATA_LOG_DIR/log"\n')
        stand_in.chmod(0o755)
        variables = environment(folder)
        (folder / "foreign").touch()
        (folder / "data/link").symlink_to(folder / "foreign")
        variables["PATH"] = f"{folder}/bin:{os.environ['PATH']}"
        done = subprocess.run([ENTRYPOINT], env=variables, capture_output=True, check=True)
        assert (done.stdout, done.stderr) == (b"1000\n", b"")
        written = [path for place in ("data", "datalog") for path in (folder / place, *(folder / place).iterdir())]
        assert [path.name for path in written if path.lstat().st_uid != 1000] == []
        assert (folder / "foreign").stat().st_uid == 0
        assert {"tree", "log", "myid", "zoo.cfg"} <= {path.name for path in written}


def start_from_script(folder, script):
    """Run a manifest's script with the image's two scripts, and a ``trioquorum`` that prints its user and arguments."""
    programs = {
        "zkServer.sh": ENTRYPOINT.with_name("zkServer.sh").read_text().replace("/entrypoint", QUOTED_ENTRYPOINT),
        "trioquorum": '#!/bin/sh\necho "$(id -u) $*"\n',
    }
    for name in ("bin", "conf", "other", "data/version-2"):
        (folder / name).mkdir(parents=True)
    for name, text in programs.items():
        (folder / "bin" / name).write_text(text)
        (folder / "bin" / name).chmod(0o755)
    variables = environment(folder, PATH=f"{folder}/bin:{os.environ['PATH']}")
    return subprocess.run(["sh", "-c", script], cwd=folder, env=variables, capture_output=True, text=True, check=False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "config"),
    [
        ("touch conf/zoo.cfg && zkServer.sh start-foreground", "conf/zoo.cfg"),
        ("touch conf/my.cfg && zkServer.sh start-foreground my.cfg", "conf/my.cfg"),
        ("touch conf/my.cfg && ZOOCFG=my.cfg zkServer.sh start-foreground", "conf/my.cfg"),
        ("touch other/my.cfg && exec zkServer.sh start-foreground $PWD/other/my.cfg", "other/my.cfg"),
        ("touch other/zoo.cfg && ZOOCFGDIR=$PWD/other zkServer.sh start-foreground", "other/zoo.cfg"),
        ("zkServer.sh start-foreground", "data/zoo.cfg"),
    ],
)
def test_script_starts_the_server_with_its_own_files_and_user(tmp_path, script, config):
    done = start_from_script(tmp_path, f"echo 3 >data/myid && {script}")
    assert (done.returncode, done.stdout) == (0, f"{os.geteuid()} serve --config {tmp_path / config}\n"), done.stderr
    assert (tmp_path / "data/myid").read_text() == "3\n"


@pytest.mark.parametrize(
    ("script", "complaint"),
    [
        ("zkServer.sh start-foreground missing.cfg", "missing.cfg does not exist"),
        (f"{QUOTED_ENTRYPOINT} zkServer.sh start-foreground /missing/zoo.cfg", "/missing/zoo.cfg does not exist"),
        ("zkServer.sh --config other start-foreground", "only start-foreground and status"),
        ("zkServer.sh start", "only start-foreground and status"),
    ],
)
def test_script_with_unusable_arguments_starts_no_standalone_server(tmp_path, script, complaint):
    done = start_from_script(tmp_path, script)
    assert (done.returncode, done.stdout) == (2, "")
    assert complaint in done.stderr


@pytest.mark.slow
def test_entrypoint_honors_java_env(tmp_path):
    variables = environment(tmp_path)
    (tmp_path / "conf").mkdir()
    (tmp_path / "conf/java.env").write_text("JVMFLAGS=-Dzookeeper.sessionRequireClientSASLAuth=true\n")
    done = subprocess.run([ENTRYPOINT], env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert f"{tmp_path}/conf/java.env:1: clients must authenticate with" in done.stderr


@pytest.mark.skipif(os.geteuid() != 0 or shutil.which("setpriv") is None, reason="needs root and setpriv")
def test_entrypoint_reports_unwritable_data_dir():
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        folder.chmod(0o755)
        entrypoint = shutil.copy(ENTRYPOINT, folder)
        command = ["setpriv", "--reuid=1000", "--regid=1000", "--clear-groups", entrypoint]
        done = subprocess.run(command, env=environment(folder), capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert done.stderr.startswith(f"entrypoint: user 1000 may not write to {folder}/data; give it to that user")


def run_entrypoint_without_server(folder, *arguments, **variables):
    """Run the entry point with a ``trioquorum`` command that prints its arguments."""
    (folder / "bin").mkdir()
    (folder / "bin/trioquorum").symlink_to(shutil.which("echo"))
    variables = environment(folder, **variables)
    variables["PATH"] = f"{folder}/bin:{variables['PATH']}"
    command = [ENTRYPOINT, *arguments]
    return subprocess.run(command, env=variables, capture_output=True, text=True, timeout=30, check=False)


@pytest.mark.slow
@pytest.mark.parametrize("escape", [r"\c", r"\n", r"\0101", "\\\\"])
def test_entrypoint_interprets_no_escapes(tmp_path, escape):
    (tmp_path / "data/version-2").mkdir(parents=True)
    settings = [f"superUser=a{escape}b", "sessionRequireClientSASLAuth=true"]
    run_entrypoint_without_server(tmp_path, ZOO_CFG_EXTRA=" ".join(settings))
    assert (tmp_path / "data/zoo.cfg").read_text().splitlines()[-2:] == settings


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("ZOO_CFG_EXTRA", ["superUser=a", "4lw.commands.whitelist=*", "sessionRequireClientSASLAuth=true"]),
        ("ZOO_SERVERS", ["server.1=zoo1:2888:3888;2181", "server.2=zoo2:2888:3888;2181"]),
    ],
)
def test_entrypoint_splits_settings_at_an_escaped_newline(tmp_path, name, settings):
    (tmp_path / "data/version-2").mkdir(parents=True)
    run_entrypoint_without_server(tmp_path, **{name: r"\n".join(settings)})
    assert (tmp_path / "data/zoo.cfg").read_text().splitlines()[-len(settings) :] == settings


@pytest.mark.parametrize(
    ("arguments", "variables", "myid", "added"),
    [
        ("--peers p", {"ZOO_MY_ID": 2, "JVMFLAGS": "-Xmx1g"}, None, "--id 2 --data-dir DATA"),
        ("--peers=p", {}, 3, "--id 3 --data-dir DATA"),
        ("--peers p", {}, None, "--data-dir DATA"),  # The server asks for the id.
        ("--id 1 --peers p --data-dir=d", {"ZOO_MY_ID": 2}, None, ""),
    ],
)
def test_entrypoint_serves_a_peers_toml_from_the_data_volume(tmp_path, arguments, variables, myid, added):
    (tmp_path / "data/version-2").mkdir(parents=True)
    if myid:
        (tmp_path / "data/myid").write_text(f"{myid}\n")
    done = run_entrypoint_without_server(tmp_path, *arguments.split(), **variables)
    assert done.stdout.replace(str(tmp_path / "data"), "DATA").split() == f"serve {added} {arguments}".split()
    assert not (tmp_path / "data/zoo.cfg").exists()


@pytest.mark.parametrize(
    "variables",
    [
        {"ZOO_SERVERS": "server.1=zoo1:2888:3888"},
        {"ZOO_CFG_EXTRA": "sslQuorum=true"},
        {"ZOO_AUTOPURGE_PURGEINTERVAL": 0},
        {"SERVER_JVMFLAGS": "-Dzookeeper.sessionRequireClientSASLAuth=true"},
    ],
)
def test_entrypoint_refuses_variables_that_a_peers_toml_would_ignore(tmp_path, variables):
    done = run_entrypoint_without_server(tmp_path, "--peers", "p", **variables)
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr.startswith(f"entrypoint: {next(iter(variables))} has no effect with --peers")


def test_entrypoint_refuses_a_peers_toml_beside_separate_transaction_logs(tmp_path):
    (tmp_path / "datalog/version-2").mkdir(parents=True)
    (tmp_path / "datalog/version-2/log.1").touch()
    done = run_entrypoint_without_server(tmp_path, "--peers", "p")
    assert (done.returncode, done.stdout) == (2, "")
    assert "has transaction logs" in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(("variables", "interval"), [({}, 1), ({"ZOO_AUTOPURGE_PURGEINTERVAL": 0}, 0)])
def test_entrypoint_enables_purging_unless_it_is_turned_off(tmp_path, variables, interval):
    run_entrypoint_without_server(tmp_path, **variables)
    assert f"autopurge.purgeInterval={interval}" in (tmp_path / "data/zoo.cfg").read_text().splitlines()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["ZOO_DATA_DIR", "ZOO_DATA_LOG_DIR"])
def test_entrypoint_creates_a_missing_directory(tmp_path, name):
    done = run_entrypoint_without_server(tmp_path, **{name: tmp_path / "volume/below"})
    assert (done.returncode, done.stderr) == (0, "")
    assert (tmp_path / "volume/below").is_dir()


@pytest.mark.parametrize("name", ["ZOO_DATA_DIR", "ZOO_DATA_LOG_DIR"])
def test_entrypoint_names_a_directory_that_it_cannot_create(tmp_path, name):
    (tmp_path / "file").touch()
    done = run_entrypoint_without_server(tmp_path, **{name: tmp_path / "file"})
    assert done.returncode == 2
    assert str(tmp_path / "file") in done.stderr


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("other_data", "is_refused"),
    [
        (["data/server/version-2/snapshot.0"], True),
        (["data/20260101T000000.000Z/snapshot.0", "data/20260101T000000.000Z/backup.json"], True),
        (["version-2/snapshot.0"], True),
        (["data/monday/snapshot.0", "data/monday/backup.json"], False),
        (["data/myid", "data/old/version-2/snapshot.0"], False),
        (["data/server/version-2/snapshot.0", "data/myid"], True),
        (["data/20260101T000000.000Z/snapshot.0", "data/20260101T000000.000Z/backup.json", "data/myid"], True),
    ],
    ids=[
        "above a server",
        "series of backups",
        "below a server",
        "backup inside",
        "member's data moved aside",
        "above a server, with myid",
        "series of backups, with myid",
    ],
)
def test_entrypoint_refuses_the_same_first_starts_as_the_server(tmp_path, other_data, is_refused):
    for second, name in enumerate(other_data, 1000):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
        os.utime(tmp_path / name, (second, second))
    done = run_entrypoint_without_server(tmp_path)
    assert (done.returncode, "would not use" in done.stderr) == (3 if is_refused else 0, is_refused)
    assert (tmp_path / "data/zoo.cfg").exists() != is_refused
    assert (tmp_path / "data/myid").exists() == (not is_refused or "data/myid" in other_data)


@pytest.mark.slow
@pytest.mark.parametrize(
    "other_data",
    [["server/version-2/snapshot.0"], ["20260101T000000.000Z/snapshot.0", "20260101T000000.000Z/backup.json"]],
    ids=["above a server", "series of backups"],
)
def test_container_with_its_own_configuration_refuses_the_wrong_volume(tmp_path, other_data):
    for file in (tmp_path / "conf/zoo.cfg", *(tmp_path / "data" / name for name in other_data)):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    (tmp_path / "conf/zoo.cfg").write_text(f"dataDir={tmp_path / 'data'}\nclientPort={free_ports(1)[0]}\n")
    with subprocess.Popen([ENTRYPOINT], env=environment(tmp_path), stderr=subprocess.PIPE, text=True) as server:
        try:
            outcome = next(line for line in server.stderr if "would not use" in line or "ready" in line)
        finally:
            server.terminate()
            server.communicate()
    assert "would not use" in outcome


HOSTS = ["zoo1:2888:3888", "zoo2:2888:3888"]
OFFICIAL_SERVERS = "server.1=zoo1:2888:3888;2181 server.2=zoo2:2888:3888;2181"
JAAS = "-Djava.security.auth.login.config=/conf/jaas.conf"
FOREIGN_AND_OFFICIAL = [
    *(({"ZOO_SERVERS": separator.join(HOSTS)}, {"ZOO_CFG_EXTRA": OFFICIAL_SERVERS}) for separator in ",; \n"),
    ({"ZOO_SERVERS": "zoo1:2888:3888::1,zoo2:2888:3888::2"}, {"ZOO_CFG_EXTRA": "dynamicConfigFile=/conf/servers"}),
    ({"ZOOKEEPER_SERVERS": ";".join(HOSTS)}, {"ZOO_SERVERS": OFFICIAL_SERVERS}),
    ({"ZOOKEEPER_SERVERS": "[2001:db8::1]:2888:3888;[2001:db8::2]:2888:3888"}, {"ZOO_SERVERS": OFFICIAL_SERVERS}),
    ({"ZOOKEEPER_SERVER_1": HOSTS[0], "ZOOKEEPER_SERVER_2": HOSTS[1]}, {"ZOO_SERVERS": OFFICIAL_SERVERS}),
    *(({"ZOO_ENABLE_AUTH": value}, {"JVMFLAGS": JAAS}) for value in ("yes", "True", "1")),
    *(({"ZOO_SERVER_USERS": "kafka"}, {name: JAAS}) for name in java_options.VARIABLES),
    ({"ZOO_ENABLE_AUTH_FILE": "/run/secrets/auth"}, {"JVMFLAGS": JAAS}),
    ({"ZOO_SERVERS_FILE": "/run/secrets/servers"}, {"ZOO_SERVERS": OFFICIAL_SERVERS}),
    (
        {"ZOO_ENABLE_QUORUM_AUTH": "yes", "JVMFLAGS": "-Dzookeeper.quorum.auth.enableSasl=true"},
        {"ZOO_CFG_EXTRA": "quorum.auth.learnerRequireSasl=true quorum.auth.serverRequireSasl=true"},
    ),
    ({"ZOOKEEPER_QUORUM_AUTH_SERVER_REQUIRE_SASL": "true"}, {"ZOO_CFG_EXTRA": "quorum.auth.serverRequireSasl=true"}),
    ({"ZOOKEEPER_SECURE_CLIENT_PORT": 2182}, {"ZOO_CFG_EXTRA": "secureClientPort=2182"}),
    ({"ZOO_TLS_QUORUM_ENABLE": "true"}, {"ZOO_CFG_EXTRA": "sslQuorum=true"}),
    ({"ZOOKEEPER_SSL_QUORUM": 1, "JVMFLAGS": "-DsslQuorumReloadCertFiles=true"}, {"ZOO_CFG_EXTRA": "sslQuorum=true"}),
    ({"ZOOKEEPER_ENFORCE_AUTH_ENABLED": "true"}, {"JVMFLAGS": "-Dzookeeper.enforce.auth.enabled=true"}),
    ({"ZOOKEEPER_SESSION_REQUIRE_CLIENT_SASL_AUTH": "true"}, {"ZOO_CFG_EXTRA": "sessionRequireClientSASLAuth=true"}),
]


@pytest.mark.sampled(26)
@pytest.mark.slow
@pytest.mark.parametrize("beside", ["nothing", "official variables", "mounted configuration"])
@pytest.mark.parametrize(("foreign", "official"), FOREIGN_AND_OFFICIAL)
def test_entrypoint_refuses_another_images_variables_unless_they_are_replaced(tmp_path, foreign, official, beside):
    (tmp_path / "data/version-2").mkdir(parents=True)
    if beside == "mounted configuration":
        (tmp_path / "conf").mkdir()
        (tmp_path / "conf/zoo.cfg").touch()
    done = run_entrypoint_without_server(tmp_path, **foreign, **official if beside == "official variables" else {})
    if beside == "nothing":
        assert done.returncode == 2
        assert done.stderr.split()[1] in foreign
        assert [path.name for path in (tmp_path / "data").iterdir()] == ["version-2"]
    else:
        assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.slow
@pytest.mark.parametrize(
    "variables",
    [
        {"ZOOKEEPER_SERVERS": "zoo1:2888:3888;"},
        {"ZOOKEEPER_SERVERS": ""},
        {"ZOOKEEPER_SERVERS": "zoo1:2181,zoo2:2181"},
        {"ZOOKEEPER_SERVERS": "[2001:db8:1:2::1]:2181,[2001:db8:1:2::2]:2181"},
        {"ZOO_SERVERS": HOSTS[0], "ZOOKEEPER_SERVER_1": HOSTS[0]},
        {"ZOO_ENABLE_AUTH": "no", "ZOO_SERVER_USERS": "kafka", "ZOO_ENABLE_QUORUM_AUTH": "false"},
        {"KAFKA_OPTS": JAAS, "ZOOKEEPER_CLIENT_PORT": 2181},
        {"ZOOKEEPER_SECURE_CLIENT_PORT": "tcp://127.0.0.1:2281"},
    ],
)
def test_entrypoint_accepts_another_images_variables_if_they_change_nothing(tmp_path, variables):
    (tmp_path / "data/version-2").mkdir(parents=True)
    done = run_entrypoint_without_server(tmp_path, **variables)
    assert (done.returncode, done.stderr) == (0, "")


def test_entrypoint_runs_given_command():
    done = subprocess.run([ENTRYPOINT, "echo", "here"], capture_output=True, check=True)
    assert done.stdout == b"here\n"


@pytest.mark.sampled(3)
@pytest.mark.parametrize("moment_ms", sample([0, 10, *range(50, 2001, 50)], quick=[0, 10, 50, 300, 1200], long=6))
@pytest.mark.slow
def test_sigterm_stops_container_at_any_time(tmp_path, moment_ms):
    """As PID 1 of a namespace, the process would ignore signals for which it has no handler."""
    first = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"] if may_unshare() else []
    client, quorum, election = free_ports(3)
    variables = environment(tmp_path, ZOO_SERVERS=f"server.1=localhost:{quorum}:{election};{client}")
    with subprocess.Popen([*first, ENTRYPOINT], env=variables, stderr=subprocess.PIPE) as server:
        try:
            (pid,) = children(server) if first else [server.pid]
            until_it_minds(pid)
            time.sleep(moment_ms / 1000)
            os.kill(pid, signal.SIGTERM)
            server.communicate(timeout=20)
        finally:
            server.kill()
    assert server.returncode in (0, 128 + signal.SIGTERM, -signal.SIGTERM)


def until_it_minds(pid):
    """Wait until the process has installed its SIGTERM handler, a millisecond or two after it starts."""
    while True:
        caught = next(line for line in Path(f"/proc/{pid}/status").read_text().splitlines() if "SigCgt" in line)
        if int(caught.split()[1], 16) >> (signal.SIGTERM - 1) & 1:
            return
        time.sleep(0.001)


def children(server):
    """The process that ``unshare`` started: the first one of its namespace."""
    while server.poll() is None:
        if found := Path(f"/proc/{server.pid}/task/{server.pid}/children").read_text().split():
            return [int(found[0])]
        time.sleep(0.001)
    return []


# ----------------------------------------------------------------------------------------------------------------------
# The units for systemd: it takes them, and what they run does its work.

UNITS = Path(__file__).parents[3] / "ops/systemd"
INSTALLED = "/opt/trioquorum/bin/trioquorum"
HERE = str(Path(sys.executable).with_name("trioquorum"))


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd-analyze")
def test_systemd_units_pass_verification(tmp_path):
    copies = [tmp_path / unit.name for unit in UNITS.iterdir()]
    assert len(copies) == 3
    for copy in copies:
        copy.write_text((UNITS / copy.name).read_text().replace(INSTALLED, shlex.quote(HERE)))
    words = ["systemd-analyze", "verify", "--man=no", *map(str, copies)]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd-analyze")
@pytest.mark.parametrize("unit", ["trioquorum.service", "trioquorum-backup.service"])
def test_systemd_unit_has_an_exposure_below_three(unit):
    words = ["systemd-analyze", "security", "--offline=true", "--threshold=29", UNITS / unit]  # in tenths
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_server_unit_offers_no_writable_directory_that_a_restart_erases():
    lines = (UNITS / "trioquorum.service").read_text().splitlines()
    assert "ProtectSystem=strict" in lines
    assert not [it for it in lines if it.startswith(("PrivateTmp=", "DynamicUser=", "TemporaryFileSystem="))]


def read_manifest():
    """Return the specs of the shipped manifest's objects by kind and name."""
    objects = yaml.safe_load_all((OPS / "container/kubernetes.yaml").read_text())
    return {(each["kind"], each["metadata"]["name"]): each.get("spec") for each in objects}


def read_server_container():
    """Return the command and the environment of the shipped manifest's servers."""
    (container,) = read_manifest()["StatefulSet", "zookeeper"]["template"]["spec"]["containers"]
    return container["command"], {each["name"]: each["value"] for each in container["env"]}


def test_pod_passes_its_arguments_to_the_entrypoint():
    command, variables = read_server_container()
    words = [it.replace("/entrypoint", "echo $ZOO_MY_ID") for it in (*command, "--resync")]
    assert subprocess.check_output(words, env=os.environ | variables | {"HOSTNAME": "zookeeper-1"}) == b"2 --resync\n"


@pytest.mark.slow
def test_backup_unit_creates_backups(tmp_path):
    data, backups = lay_out("ens-restart-snap-s1", tmp_path / "data"), tmp_path / "zookeeper-backups"
    (tmp_path / "zoo.cfg").write_text(f"dataDir={data}\nclientPort=2181\n")
    unit = (UNITS / "trioquorum-backup.service").read_text()
    (line,) = (each for each in unit.splitlines() if each.startswith("ExecStart="))
    places = {INSTALLED: HERE, "%S": str(tmp_path), "/etc/zookeeper": str(tmp_path)}
    for installed, here in places.items():
        assert installed in line
        line = line.replace(installed, shlex.quote(here))
    for count in (1, 2):
        subprocess.run(shlex.split(line.removeprefix("ExecStart=")), check=True)
        assert len(list(backups.glob("*/backup.json"))) == count


@pytest.mark.parametrize("name", ["ZOO_SERVERS", "ZOO_MY_ID", "ZOO_STANDALONE_ENABLED"])
def test_entrypoint_refuses_an_empty_variable(tmp_path, name):
    variables = environment(tmp_path, **{name: ""})
    done = subprocess.run([ENTRYPOINT], env=variables, capture_output=True, text=True, timeout=30, check=False)
    assert (done.returncode, done.stderr.partition(";")[0]) == (2, f"entrypoint: {name} is empty")
    assert not list((tmp_path / "data").iterdir())


@pytest.mark.parametrize("file", ["docs/kubernetes.md", "container/kubernetes.yaml"])
def test_kubernetes_clients_are_given_a_stable_address_for_every_server(file):
    pods = re.findall(r"server\.\d+=([\w-]+)\.", read_server_container()[1]["ZOO_SERVERS"])
    assert len(pods) == 3
    assert ",".join(f"{pod}:2181" for pod in pods) in (OPS / file).read_text()
    for pod in pods:
        service = read_manifest()["Service", pod]
        assert service["selector"] == {"statefulset.kubernetes.io/pod-name": pod}
        assert service["publishNotReadyAddresses"] is True
        assert "clusterIP" not in service


def read_drain_protections(file, name):
    """Return the parts of a manifest that keep a quorum while nodes are drained, with ``name`` replaced."""
    text = re.sub(rf"(?<=: ){name}\b", "NAME", (OPS / "container" / file).read_text())
    specs = {each["kind"]: each.get("spec") for each in yaml.safe_load_all(text)}
    template = specs["StatefulSet"]["template"]
    return {
        "labels": template["metadata"]["labels"],
        "budget": specs["PodDisruptionBudget"],
        "affinity": template["spec"]["affinity"],
        "readiness delay": template["spec"]["containers"][0]["readinessProbe"]["initialDelaySeconds"],
    }


def test_both_manifests_have_the_same_protections_against_drains():
    main = read_drain_protections("kubernetes.yaml", "zookeeper")
    assert main["budget"] == {"maxUnavailable": 1, "selector": {"matchLabels": main["labels"]}}
    assert read_drain_protections("embedded/app.yaml", "app") == main
