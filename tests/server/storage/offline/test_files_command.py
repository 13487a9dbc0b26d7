"""``trioquorum log`` and ``trioquorum snapshot`` on intact files, and on files with every kind of damage."""

import gzip
import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trio
from typer.testing import CliRunner

from tests.server.storage.damage import DIRECTORIES, Directory, Outcome, changed
from tests.server.storage.kit import create, creates
from trioquorum.cli import app
from trioquorum.errors import CorruptSnapshot
from trioquorum.server.storage.layout import Layout, record_layout
from trioquorum.server.storage.log_format import HEADER, encode_records
from trioquorum.server.storage.offline import snapshots
from trioquorum.server.storage.offline.folders import expand_paths
from trioquorum.server.storage.offline.logs import FileReport, verify
from trioquorum.server.storage.provenance import encode_origin
from trioquorum.server.storage.snapshot_files import LOG, SNAPSHOT, parse_file_zxid
from trioquorum.server.storage.snapshot_format import snapshot_chunks
from trioquorum.tools.backup.directory import load_directory
from trioquorum.tree.apply import apply_txn
from trioquorum.tree.data_tree import DataTree
from trioquorum.wire.txn import decode_txn

# ----------------------------------------------------------------------------------------------------------------------
# ``trioquorum log`` and ``trioquorum snapshot`` on files that ZooKeeper wrote, whole and damaged.

IMAGES = Path(__file__).parents[1] / "images"
LOST_LEADER = IMAGES / "ens-leader-loss-s3"


def run(*arguments: object) -> tuple[int, str, str]:
    """Exit code, standard output and standard error of ``trioquorum`` with these arguments."""
    result = CliRunner().invoke(app, [str(argument) for argument in arguments])
    return result.exit_code, result.stdout, result.stderr


def lines(text: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in text.splitlines()]


def dump(*arguments: object) -> list[dict[str, Any]]:
    code, out, err = run("log", "dump", *arguments)
    assert (code, err) == (0, "")
    return lines(out)


def test_log_dump_includes_file_and_offset() -> None:
    entries = dump(LOST_LEADER)
    assert [each["zxid"] for each in entries] == sorted(
        (each["zxid"] for each in entries), key=lambda zxid: int(zxid, 16)
    )
    assert entries[0]["file"] == "log.100000001"
    assert entries[0]["offset"] == 16
    assert entries[0]["type"] == "create_session"
    for file in {each["file"] for each in entries}:
        content = (LOST_LEADER / file).read_bytes()
        for each in entries:
            if each["file"] == file:
                zxid = content[each["offset"] + 12 + 12 : each["offset"] + 12 + 20]
                assert int.from_bytes(zxid) == int(each["zxid"], 16)


@pytest.mark.slow
@pytest.mark.realtime
def test_log_dump_ignores_broken_pipe() -> None:
    command = [sys.executable, "-m", "trioquorum", "log", "dump", LOST_LEADER]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as dumping:
        assert dumping.stdout is not None
        assert dumping.stderr is not None
        dumping.stdout.close()
        assert dumping.stderr.read() == b""


def test_log_dump_filters_by_zxid_session_and_path() -> None:
    everything = dump(LOST_LEADER)
    later = dump(LOST_LEADER, "--from", "0x200000001")
    assert later == [each for each in everything if int(each["zxid"], 16) >= 0x200000001]
    first = dump(LOST_LEADER, "--to", 0x100000003)
    assert first == [each for each in everything if int(each["zxid"], 16) <= 0x100000003]
    session = everything[0]["session"]
    assert dump(LOST_LEADER, "--session", session) == [each for each in everything if each["session"] == session]
    path = next(each["path"] for each in everything if "path" in each)
    of_path = dump(LOST_LEADER, "--path", path)
    assert of_path
    assert len(of_path) < len(everything)


def test_log_files_are_read_in_zxid_order() -> None:
    files = sorted(LOST_LEADER.glob("log.*"), reverse=True)
    assert dump(*files) == dump(LOST_LEADER)
    assert run("log", "verify", *files) == run("log", "verify", LOST_LEADER)


def test_log_dump_reports_missing_transactions(tmp_path: Path) -> None:
    txns = creates(range(1, 10))
    for part in (txns[:3], txns[3:6], txns[6:]):
        (tmp_path / f"log.{part[0][0]:x}").write_bytes(HEADER + encode_records([txn for _, txn in part]))
    assert len(dump(tmp_path, "--from", "0")) == 9
    middle = tmp_path / "log.4"
    middle.write_bytes(middle.read_bytes()[:-5])
    code, out, err = run("log", "dump", tmp_path)
    assert (code, len(lines(out)), "after 0x5 and before 0x7" in err, "torn record" in err) == (10, 8, True, True)
    middle.unlink()
    for bounds in ((), ("--from", "5", "--to", "5")):
        code, _, err = run("log", "dump", tmp_path, *bounds)
        assert (code, "and before 0x7" in err) == (0, True)
    assert len(dump(tmp_path, "--to", "3")) == len(dump(tmp_path, "--from", "7")) == 3


def test_verify_accepts_valid_log() -> None:
    code, out, err = run("log", "verify", LOST_LEADER, "--json")
    assert (code, err) == (0, "")
    assert [report["problem"] for report in lines(out)] == ["", ""]
    assert sum(report["records"] for report in lines(out)) == len(dump(LOST_LEADER))


def test_verify_accepts_gap_covered_by_snapshot() -> None:
    code, out, _ = run("log", "verify", IMAGES / "ens-restart-snap-s1")
    assert code == 0, out


@pytest.mark.parametrize("image", ["flip-middle-txn", "flip-old-log", "log-bad-magic", "flip-last-txn"])
def test_verify_reports_corruption_with_remedy(image: str) -> None:
    code, out, err = run("log", "verify", IMAGES / "damaged" / image)
    assert code == 10
    assert "damaged" in out
    assert "--resync" in err
    assert "log truncate" in err


@pytest.mark.parametrize("image", ["torn-after-crc", "torn-cut-mid-record", "torn-zero-tail"])
def test_verify_accepts_torn_tail(image: str) -> None:
    code, out, _ = run("log", "verify", IMAGES / "damaged" / image)
    assert code == 0, out


def test_verify_detects_gap_between_logs(tmp_path: Path) -> None:
    folder = shutil.copytree(LOST_LEADER, tmp_path / "version-2")
    content = (folder / "log.100000001").read_bytes()
    entries = dump(folder / "log.100000001")
    cut = entries[len(entries) // 2]["offset"]
    (folder / "log.100000001").write_bytes(content[:cut])
    for file in folder.glob("snapshot.*"):
        if file.name != "snapshot.0":
            file.unlink()
    behind = entries[len(entries) // 2 + 1]
    (folder / f"log.{int(behind['zxid'], 16):x}").write_bytes(content[:16] + content[behind["offset"] :])
    code, out, _ = run("log", "verify", tmp_path)
    assert code == 10
    assert f"{behind['zxid']} comes after {entries[len(entries) // 2 - 1]['zxid']}" in out


def test_truncate_backs_up_original_files(tmp_path: Path) -> None:
    folder = shutil.copytree(LOST_LEADER, tmp_path / "version-2")
    whole = dump(tmp_path)
    goal = whole[3]["zxid"]
    code, out, err = run("log", "truncate", tmp_path, "--to", goal)
    assert (code, err) == (0, "")
    assert dump(tmp_path) == [each for each in whole if int(each["zxid"], 16) <= int(goal, 16)]
    assert all(int(file.name.split(".")[1], 16) <= int(goal, 16) for file in folder.glob("snapshot.*"))
    (kept,) = [file for file in tmp_path.iterdir() if file != folder]
    assert str(kept) in out
    assert dump(kept) == whole
    code, out, _ = run("log", "truncate", tmp_path, "--to", goal)
    assert (code, f"{kept}.2" in out) == (0, True)
    assert dump(kept) == whole


@pytest.mark.parametrize("place", [8, 20], ids=["length", "content"])
def test_truncate_before_corruption_repairs_log(place: int, tmp_path: Path) -> None:
    folder = shutil.copytree(LOST_LEADER, tmp_path / "version-2")
    log = folder / "log.100000001"
    whole = dump(log)
    good, damaged = whole[len(whole) // 2 - 1 : len(whole) // 2 + 1]
    content = bytearray(log.read_bytes())
    content[damaged["offset"] + place : damaged["offset"] + place + 4] = b"xxxx"
    log.write_bytes(content)
    code, out, _ = run("log", "verify", log)
    assert (code, f" to {good['zxid']})" in out) == (10, True), out
    code, _, err = run("log", "truncate", tmp_path, "--to", good["zxid"])
    assert (code, err) == (0, "")
    assert run("log", "verify", tmp_path)[0] == 0
    assert dump(tmp_path) == whole[: len(whole) // 2]


def test_truncate_requires_old_enough_snapshot(tmp_path: Path) -> None:
    folder = shutil.copytree(LOST_LEADER, tmp_path / "version-2")
    (folder / "snapshot.0").unlink()
    code, _, err = run("log", "truncate", tmp_path, "--to", "0x100000003")
    assert code == 3
    assert "no snapshot is as old" in err
    assert dump(tmp_path) == dump(LOST_LEADER)


@pytest.mark.parametrize("with_digest", [True, False])
def test_truncate_removes_fuzzy_snapshots_past_target(tmp_path: Path, with_digest: bool) -> None:
    """A fuzzy snapshot with an earlier zxid may contain some later transactions."""
    payloads = creates(range(1, 11))
    tree = DataTree(keeps_digest=with_digest)
    (tmp_path / "snapshot.0").write_bytes(b"".join(snapshot_chunks(tree, 0, 1)))
    (tmp_path / "log.1").write_bytes(HEADER + encode_records([payload for _, payload in payloads]))
    for zxid, payload in payloads[:4]:
        apply_txn(tree, decode_txn(payload))
        if zxid == 2:
            (tmp_path / "snapshot.2").write_bytes(b"".join(snapshot_chunks(tree, 2, 1)))
    chunks = snapshot_chunks(tree, 4, 1)
    written = [next(chunks) for _ in range(4)]
    for _, payload in payloads[4:7]:
        apply_txn(tree, decode_txn(payload))
    (tmp_path / "snapshot.4").write_bytes(b"".join([*written, *chunks]))
    (tmp_path / "snapshot.1").write_bytes(b"half")
    code, _, err = run("log", "truncate", tmp_path, "--to", 5)
    assert (code, err) == (0, "")
    assert sorted(file.name for file in tmp_path.glob("snapshot.*")) == ["snapshot.0", "snapshot.1", "snapshot.2"]
    left = trio.run(load_directory, tmp_path).tree
    assert sorted(path for path in left.nodes if path.startswith("/n")) == [f"/n{zxid}" for zxid in range(1, 6)]


def test_snapshot_dump_matches_recorded_tree() -> None:
    recorded = json.loads(gzip.decompress((LOST_LEADER / "tree.json.gz").read_bytes()))
    code, out, err = run("snapshot", "dump", LOST_LEADER)
    assert (code, err) == (0, "")
    entries = [each for each in lines(out) if "path" in each]
    assert {each["path"] for each in entries} <= {node["path"] for node in _nodes(recorded)}


def _nodes(recorded: Any) -> list[dict[str, Any]]:
    nodes = recorded["nodes"] if isinstance(recorded, dict) else recorded
    return [{"path": path} for path in nodes] if isinstance(nodes, dict) else nodes


def test_snapshots_are_filtered_by_zxid_session_and_path() -> None:
    folder = IMAGES / "standalone-plain"

    def filtered(*arguments: object) -> list[dict[str, Any]]:
        code, out, err = run("snapshot", "dump", folder, *arguments)
        assert (code, err) == (0, "")
        return lines(out)

    everything = filtered()
    znodes = [each for each in everything if "path" in each]
    (session,) = [each for each in everything if "timeout_ms" in each and "path" not in each]
    changed = {each["path"]: max(int(each["mzxid"], 16), int(each["pzxid"], 16)) for each in znodes}
    first, last = 0x8, 0x15
    assert filtered("--from", first) == [each for each in znodes if changed[each["path"]] >= first]
    assert filtered("--to", last) == [each for each in znodes if changed[each["path"]] <= last]
    some = filtered("--from", hex(first), "--to", hex(last))
    assert 0 < len(some) < len(znodes)
    ephemerals = [each for each in znodes if each["kind"] == "ephemeral"]
    assert filtered("--session", session["session"]) == [session, *ephemerals]
    assert filtered("--session", 1) == []
    below = filtered("--path", "/a")
    assert below == [each for each in znodes if each["path"] == "/a" or each["path"].startswith("/a/")]
    assert len(below) > 1


@pytest.mark.parametrize(("image", "code"), [("snap-cut", 10), ("snap-flip", 10), ("snap-digest-mismatch", 10)])
def test_verify_detects_corrupt_snapshots(image: str, code: int) -> None:
    found, out, _ = run("snapshot", "verify", IMAGES / "damaged" / image)
    assert found == code, out


def test_verify_accepts_valid_snapshots() -> None:
    for image in ("ens-leader-loss-s3", "standalone-gz", "standalone-snappy"):
        code, out, _ = run("snapshot", "verify", IMAGES / image)
        assert code == 0, out


def test_snapshot_diff_lists_changes() -> None:
    first, second = sorted(LOST_LEADER.glob("snapshot.*"))
    code, out, _ = run("snapshot", "diff", first, second)
    assert code == 1
    changed = {each["path"] for each in lines(out) if "path" in each}
    assert "/" in changed
    assert run("snapshot", "diff", first, first)[:2] == (0, "")


def test_snapshot_stats_match_dump() -> None:
    code, out, _ = run("snapshot", "stats", expand_paths([LOST_LEADER], SNAPSHOT)[-1], "--json")
    assert code == 0
    (stats,) = lines(out)
    entries = lines(run("snapshot", "dump", LOST_LEADER)[1])
    assert stats["znodes"] == sum("path" in each for each in entries)
    assert stats["sessions"] == sum("timeout_ms" in each and "path" not in each for each in entries)
    assert stats["data_bytes"] == sum(each.get("data_bytes", 0) for each in entries)
    assert sum(count for count, _ in stats["top"].values()) == stats["znodes"]


def write_data_dir(folder: Path, log_folder: Path) -> None:
    """Write the snapshot of an empty tree, and a log that creates one large znode."""
    for each in (folder, log_folder):
        each.mkdir(parents=True, exist_ok=True)
    (folder / "snapshot.0").write_bytes(b"".join(snapshot_chunks(DataTree(), 0, 9999)))
    (log_folder / "log.1").write_bytes(HEADER + encode_records([create(1, "/large", bytes(5000))]))


@pytest.mark.parametrize("given", ["data", "data/version-2"])
@pytest.mark.parametrize("logs", ["data", "logs"])
def test_stats_of_a_data_directory_include_its_log(tmp_path: Path, given: str, logs: str) -> None:
    layout = Layout(tmp_path / "data/version-2", tmp_path / logs / "version-2")
    write_data_dir(layout.snapshots, layout.logs)
    record_layout(layout)
    code, out, err = run("snapshot", "stats", tmp_path / given, "--json")
    (stats,) = lines(out)
    assert (code, err, stats["zxid"], stats["largest"][0]) == (0, "", "0x1", ["/large", 5000])


@pytest.mark.parametrize("fault", ["elsewhere", "damaged", "lost"])
def test_stats_warn_if_they_cannot_include_the_log(tmp_path: Path, fault: str) -> None:
    write_data_dir(tmp_path, tmp_path / "logs" if fault == "elsewhere" else tmp_path)
    if fault == "damaged":
        (tmp_path / "log.1").write_bytes(b"no header" * 10)
    elif fault == "lost":
        (tmp_path / "log.1").write_bytes(HEADER)
        (tmp_path / "origin").write_bytes(encode_origin(0, 1, 0, rolled_back=False))
    code, out, err = run("snapshot", "stats", tmp_path, "--json")
    assert (code, lines(out)[0]["zxid"], "may be out of date" in err) == (0, "0x0", True)


def test_missing_files_are_reported(tmp_path: Path) -> None:
    code, _, err = run("log", "verify", tmp_path / "nothing")
    assert code == 3
    assert "no such file" in err
    code, _, err = run("log", "dump", tmp_path)
    assert code == 3
    assert "no log found" in err


# ----------------------------------------------------------------------------------------------------------------------
# ``log verify`` and ``snapshot verify`` say of damaged files what a server says that starts from them.

PLACES = 12

directories = pytest.mark.parametrize("name", DIRECTORIES)


def damaged(data: bytes, places: int) -> Iterator[bytes]:
    """Yield copies of ``data`` that are corrupted or truncated at ``places`` evenly spread offsets."""
    every = max(1, len(data) // places)
    yield from (other for _, other in changed(data, every))
    yield from (data[:size] for size in range(0, len(data), every))


def laid_out(directory: Directory, folder: Path) -> None:
    for name, data in directory.files.items():
        (folder / name).write_bytes(data)


def agree(directory: Directory, outcome: Outcome, reports: list[FileReport], name: str) -> None:
    """Compare verification with loading. A server reads only the logs after its snapshot, so it may miss
    older damage.
    """
    problems = [report.problem for report in reports if report.problem]
    read = parse_file_zxid(name, LOG) or 0
    newest = max(found for each in directory.files if (found := parse_file_zxid(each, SNAPSHOT)) is not None)
    if outcome.what == "refused":
        assert problems, outcome.message
    elif read > newest or newest == 0:
        assert not problems, outcome
        assert ("the file is empty" in reports[-1].note) == (not reports[-1].bytes_used)
        assert reports[-1].torn == outcome.torn
        assert max(report.last_zxid for report in reports) in (outcome.last_zxid, 0)
    if outcome.torn:
        assert reports[-1].torn


def problem_of(file: Path) -> str:
    """Return the error message of ``snapshot verify`` for ``file``, or an empty string."""
    try:
        snapshots.load(file)
    except CorruptSnapshot as error:
        return str(error)
    return ""


@pytest.mark.slow
@directories
async def test_log_verify_agrees_with_recovery(name: str, tmp_path: Path) -> None:
    directory = await DIRECTORIES[name]()
    laid_out(directory, tmp_path)
    for file in directory.fragile:
        if parse_file_zxid(file, LOG) is None:
            continue
        for data in damaged(directory.files[file], PLACES):
            (tmp_path / file).write_bytes(data)
            outcome = await directory.outcome(file, data)
            agree(directory, outcome, await verify(expand_paths([tmp_path], LOG)), file)
        (tmp_path / file).write_bytes(directory.files[file])


@pytest.mark.slow
@directories
async def test_snapshot_verify_agrees_with_recovery(name: str, tmp_path: Path) -> None:
    directory = await DIRECTORIES[name]()
    newest = max((found, each) for each in directory.files if (found := parse_file_zxid(each, SNAPSHOT)) is not None)[1]
    data = directory.files[newest]
    for each in damaged(data, PLACES):
        (tmp_path / newest).write_bytes(each)
        outcome = await directory.outcome(newest, each)
        assert outcome.skipped == ((newest,) if problem_of(tmp_path / newest) else ())


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("kind", [LOG, SNAPSHOT])
def test_verify_exits_10_and_names_corrupt_file(kind: str, tmp_path: Path) -> None:
    """The exit code is 10 exactly when a file is damaged."""
    directory = trio.run(DIRECTORIES["two_snapshots"])
    laid_out(directory, tmp_path)
    runner = CliRunner()
    for file, data in directory.files.items():
        if parse_file_zxid(file, kind) is None:
            continue
        codes = set()
        for each in damaged(data, 5):
            (tmp_path / file).write_bytes(each)
            result = runner.invoke(app, [kind, "verify", str(tmp_path)])
            wrong = [line for line in result.stdout.splitlines() if ": good (" not in line]
            assert result.exit_code == (10 if wrong else 0)
            assert all(file in line for line in wrong)
            codes.add(result.exit_code)
        assert 10 in codes
        (tmp_path / file).write_bytes(data)
