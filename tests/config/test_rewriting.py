"""After any reconfiguration, the files beside ``zoo.cfg`` load, and give the membership and the server's addresses."""

import itertools

import pytest
import trio

from tests.config.kit import SECOND, THIRD, start, versioned, warnings_in, write_files
from trioquorum.config import load_peers_toml
from trioquorum.config.zookeeper import rewriting
from trioquorum.config.zookeeper.zoo_cfg import load_zoo_cfg
from trioquorum.errors import ConfigError
from trioquorum.events import DynamicFileNotWritten
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.system.platforms import WINDOWS

OTHERS = "server.2=b:2888:3888:participant;0.0.0.0:2181\nserver.3=c:2888:3888:participant\n"
ME = "server.1=a:2888:3888:participant"


async def restart(file, *overrides, disk=None):
    return await start(load_zoo_cfg(file, overrides)[0], disk)


def described(members):
    return members.committed.text(), members.last_seen.text(), members.addresses.my_client_addresses()


STARTS = {
    "static port": ("clientPort=2181\n", ME),
    "static address": ("clientPort=2181\nclientPortAddress=127.0.0.1\n", ME),
    "listed port": ("", f"{ME};0.0.0.0:2181"),
    "both": ("clientPort=2181\npeerType=participant\n", f"{ME};0.0.0.0:2181"),
    "narrowed": ("clientPort=2181\nclientPortAddress=127.0.0.1\n", f"{ME};0.0.0.0:2181"),
}
CHANGES = {
    "no client": f"{ME}\n{OTHERS}",
    "same port": f"{ME};0.0.0.0:2181\n{OTHERS}",
    "moved": f"server.1=d:2889:3889:observer;d:2182\n{OTHERS}",
    "removed": OTHERS,
    "alone": f"{ME};a:2181",
    "groups": f"{ME}\n{OTHERS}group.1=1:2\ngroup.2=3\nweight.3=2",
}


@pytest.mark.sampled(5)
@pytest.mark.slow
@pytest.mark.parametrize("dynamic", [None, "members"])
@pytest.mark.parametrize("begin", STARTS)
@pytest.mark.parametrize("thorough", [False, pytest.param(True, marks=pytest.mark.nightly)])
async def test_server_without_data_restarts_in_the_same_state(begin, dynamic, thorough, tmp_path, monkeypatch):
    monkeypatch.setattr(rewriting, "flush_path", lambda path: None)
    static, line = STARTS[begin]
    for number, changes in enumerate(itertools.permutations(CHANGES.values(), 2)):
        if number % 5 != list(STARTS).index(begin) and not thorough:
            continue
        (tmp_path / str(number)).mkdir()
        file = write_files(tmp_path / str(number), f"{line}\n{OTHERS}", static, dynamic)
        members, events = await restart(file)
        await members.record_joining(None)
        for version, lines in zip((SECOND, THIRD), changes, strict=True):
            await members.propose(versioned(lines, version))
            assert described((await restart(file))[0]) == described(members)
            await members.activate(versioned(lines, version), 2, None)
            assert described((await restart(file))[0]) == described(members)
        assert warnings_in(events) == []


async def test_files_have_zookeepers_names_and_contents(tmp_path):
    file = write_files(
        tmp_path, f"{OTHERS}{ME};2181\n", "clientPort=2181\nclientPortListenBacklog=9\npeerType=participant\n"
    )
    file.chmod(0o640)
    original = file.read_text()
    members, _ = await restart(file)
    await members.record_joining(None)
    await members.propose(versioned(OTHERS, SECOND))
    dynamic = tmp_path / "zoo.cfg.dynamic.100000000"
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {
        "myid": "1",
        "zoo.cfg": original.partition("clientPort")[0]
        + f"clientPortListenBacklog=9\ndynamicConfigFile={dynamic.as_posix()}\n",
        "zoo.cfg.bak": original,
        dynamic.name: f"{ME};0.0.0.0:2181\n{OTHERS.strip()}",
        "zoo.cfg.dynamic.next": f"{OTHERS}version=100000005",
    }
    assert WINDOWS or {path.stat().st_mode & 0o777 for path in tmp_path.glob("zoo.cfg*")} == {0o640}
    await members.adopt(members.committed)
    assert not (tmp_path / "zoo.cfg.dynamic.next").exists()


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (b"\xef\xbb\xbfserver.1 a:1:2\nserver.2:b:1:2\n", b"\xef\xbb\xbf"),
        (b"# caf\xe9 \\\r\nserver.1=a:\\\r\n  1:2\r\nserver\\.2=b:1:2\r\n", b"# caf\xe9 \\\r\n"),
        (b"server.1=a:1:2\rserver.2=b:1:2\r!server.3=c:1:2\r", b"!server.3=c:1:2\r"),
    ],
)
@pytest.mark.parametrize("end", [b"", b"\n", b"\\", b"\\\n"])
async def test_other_lines_are_kept_in_any_syntax(before, after, end, tmp_path):
    directory = tmp_path / "caf\xe9 1"
    directory.mkdir()
    file = write_files(directory, "")
    settings = file.read_bytes().replace(b"\xc3\xa9", b"\\u00e9").strip()
    file.write_bytes(before + settings + end)
    members, _ = await restart(file)
    await members.activate(versioned(f"{ME}\n{OTHERS}", SECOND), 2, None)
    assert file.read_bytes().startswith(after + settings)
    assert described((await restart(file))[0]) == described(members)


@pytest.mark.parametrize("failing", range(4))
async def test_interrupted_rewrite_leaves_the_proposal_in_force(failing, tmp_path, monkeypatch):
    file = write_files(tmp_path, f"{ME}\n{OTHERS}", dynamic="zoo.cfg.dynamic.100000000")
    members, _ = await restart(file)
    moved = versioned(CHANGES["moved"], SECOND)
    await members.propose(moved)
    flushes = itertools.count()

    def flush(path):
        if next(flushes) == failing:
            raise OSError(5, "Input/output error")

    monkeypatch.setattr(rewriting, "flush_path", flush)
    await members.activate(moved, 2, None)
    assert (await restart(file))[0].last_seen.text() == moved.text()
    assert not list(tmp_path.glob(".*"))


@pytest.mark.realtime
async def test_unwritable_files_are_reported_once_and_written_later(tmp_path, monkeypatch):
    monkeypatch.setattr("trioquorum.server.peer.membership.dynamic_file.RETRY_INTERVAL_S", 0.01)
    file = write_files(tmp_path, f"{ME}\n{OTHERS}")
    (tmp_path / "zoo.cfg.bak").mkdir()
    members, events = await restart(file)
    await members.record_joining(None)
    assert warnings_in(events) == []  # The file still lists the right servers.
    await members.activate(versioned(CHANGES["moved"], SECOND), 2, None)
    with trio.move_on_after(0.05):
        await members.files.retry_failed_writes()
    (warning,) = warnings_in(events)
    assert f"{file} is stale" in warning.reason
    (tmp_path / "zoo.cfg.bak").rmdir()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(members.files.retry_failed_writes)
        with trio.fail_after(30):
            while "dynamicConfigFile" not in file.read_text():
                await trio.sleep(0.01)
        nursery.cancel_scope.cancel()
    assert load_zoo_cfg(file)[0].config_version == SECOND


async def test_membership_that_zoo_cfg_cannot_express_is_reported(tmp_path):
    file = write_files(tmp_path, f"{ME}\n{OTHERS}")
    members, events = await restart(file)
    await members.activate(versioned(f"{ME}\nserver.2=ws://b:1|ws://b:2:participant", SECOND), 1, None)
    assert [type(event) for event in warnings_in(events)] == [DynamicFileNotWritten]
    assert load_zoo_cfg(file)[0].config_version == 0


async def test_files_left_stale_by_an_earlier_version_are_updated_at_startup(tmp_path):
    file, disk = write_files(tmp_path, f"{ME}\n{OTHERS}"), MemoryDisk()
    await disk.write_atomic("membership", versioned(CHANGES["moved"], SECOND).text().encode())
    members, events = await restart(file, disk=disk)
    assert described((await restart(file))[0]) == described(members)
    assert warnings_in(events) == []


@pytest.mark.parametrize("kind", ["peers.toml", "--set"])
async def test_file_that_is_not_rewritten_is_reported_as_stale(kind, tmp_path):
    if kind == "peers.toml":
        file = tmp_path / kind
        file.write_text(
            '[ensemble]\nreconfig_enabled = true\n[[peer]]\nid = 1\nquorum = "tcp://a:2888"\nelection = "tcp://a:3888"\n'
        )
        config = load_peers_toml(file, 1, tmp_path)
    else:
        file = write_files(tmp_path, "standaloneEnabled=false\n")
        config, _ = load_zoo_cfg(file, [ME])
    original, disk = file.read_text(), MemoryDisk()
    members, events = await start(config, disk)
    await members.record_joining(None)
    assert warnings_in(events) == []
    await members.activate(versioned(f"{ME}\n{OTHERS}", SECOND), 1, None)
    for (warning,) in (warnings_in(events), warnings_in((await start(config, disk))[1])):
        assert (warning.file, warning.version, "stale" in warning.reason) == (str(file), SECOND, True)
    assert file.read_text() == original


async def test_wildcard_hosts_stay_usable(tmp_path):
    file = write_files(tmp_path, f"server.1=0.0.0.0:2888:3888\n{OTHERS}")
    members, events = await restart(file)
    await members.activate(versioned(f"{ME}\n{OTHERS.replace('=b', '=0.0.0.0')}", SECOND), 2, None)
    config, _ = load_zoo_cfg(file)
    assert [spec.quorum.host for spec in config.peers] == ["a", "b", "c"]
    assert config.quorum_listen_on_all_ips
    assert warnings_in(events) == []


async def test_joining_server_starts_from_zookeepers_proposal(tmp_path):
    file = write_files(tmp_path, OTHERS, dynamic="zoo.cfg.dynamic.100000000")
    with pytest.raises(ConfigError, match=r"there is no server\.1"):
        load_zoo_cfg(file)
    (tmp_path / "zoo.cfg.dynamic.next").write_text(f"{ME}\n{OTHERS}version=100000005")
    config, _ = load_zoo_cfg(file)
    members, _ = await start(config)
    assert (members.committed.voters, members.last_seen.voters) == ({2, 3}, {1, 2, 3})
    await members.adopt(members.committed)
    assert not (await start(config))[0].pending


@pytest.mark.parametrize("text", ["", "\0\0\0", OTHERS, "version=100000005", f"{OTHERS}version=", "server.2=b:28"])
def test_incomplete_proposal_stops_the_start(text, tmp_path):
    file = write_files(tmp_path, f"{ME}\n{OTHERS}", dynamic="members")
    (tmp_path / "zoo.cfg.dynamic.next").write_text(text)
    with pytest.raises(ConfigError, match=r"zoo\.cfg\.dynamic\.next"):
        load_zoo_cfg(file)


@pytest.mark.parametrize("port", [2191, 3889])
def test_observer_master_port_may_be_shared_on_one_host(port, tmp_path):
    lines = "".join(f"server.{i}=127.0.0.1:{2887 + i}:{3887 + i}\n" for i in (1, 3, 4))
    config, _ = load_zoo_cfg(write_files(tmp_path, lines, f"clientPort=2181\nobserverMasterPort={port}\n"))
    assert {spec.observer_master.port for spec in config.peers} == {port}
    with pytest.raises(ConfigError, match="use distinct ports"):
        load_zoo_cfg(write_files(tmp_path, lines, "clientPort=2181\nobserverMasterPort=3888\n"))
