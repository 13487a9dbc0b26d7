"""The history of a znode: every change, with the state before and after it."""

import json
from pathlib import Path
from typing import Any

import pytest
import trio
from typer.testing import CliRunner

from tests.server.past.histories import RandomHistory, shown
from tests.server.storage.kit import IMAGES
from trioquorum.cli import app
from trioquorum.server.past.replay import Change, Files, Replay, Subtree

TOPS = ("/", "/a", "/b", "/a/b", "/c/c/c")


def read_changes(folder: Path, part: Subtree, first: int, last: int) -> list[Change]:
    found: list[Change] = []
    replay = Replay(Files(folder), part, found.append)

    async def run() -> None:
        await replay.load_snapshot(first - 1, exact=True)
        await replay.apply_until(last)

    trio.run(run)
    assert replay.notes == []
    return [change for change in found if change.zxid >= first]


def essence(node: dict[str, Any] | None) -> tuple[Any, ...] | None:
    """Return the fields that a change can affect: the data, the ACL and their versions."""
    return None if node is None else (node["data"], node["stat"]["version"], node["acl"], node["stat"]["aversion"])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_changes_match_consecutive_trees(seed: int, tmp_path: Path) -> None:
    life = RandomHistory(seed, tmp_path)
    zxids = sorted(life.trees)
    for _ in range(6):
        first, last = sorted(life.rng.sample(range(1, len(zxids)), 2))
        top = life.rng.choice(TOPS)
        by_zxid: dict[int, dict[str, Change]] = {}
        for change in read_changes(tmp_path, Subtree(top), zxids[first], zxids[last]):
            by_zxid.setdefault(change.zxid, {})[change.path] = change
        for old, new in zip(zxids[first - 1 : last], zxids[first : last + 1], strict=True):
            before, after = (shown(life.trees[zxid], top) for zxid in (old, new))
            changed = by_zxid.get(new, {})
            differ = {path for path in {*before, *after} if essence(before.get(path)) != essence(after.get(path))}
            assert differ <= changed.keys()
            for path, change in changed.items():
                assert change.known
                for version, node in ((change.before, before.get(path)), (change.after, after.get(path))):
                    if node is None:
                        assert version is None
                    else:
                        assert version is not None
                        assert (version.data, version.version) == (node["data"], node["stat"]["version"])
                        assert version.acl is not None
                        assert [(acl.perms, acl.scheme, acl.id) for acl in version.acl] == node["acl"]


# -- the command -------------------------------------------------------------------------------------------------------


def run(*arguments: object) -> tuple[int, str, str]:
    result = CliRunner().invoke(app, ["history", *map(str, arguments)])
    return result.exit_code, result.stdout, result.stderr


def test_history_of_zookeeper_data_dir() -> None:
    code, out, err = run("/p", "--data-dir", IMAGES / "ens-leader-loss-s3", "--last", 2)
    assert code == 0
    assert out == (
        "2026-11-21 08:02:48.860 UTC  0x300000002  /p  changed to version 3\n"
        "    by session 0x30000453df00000\n"
        "    -again\n"
        "    +e3\n"
        "2026-11-21 08:02:47.504 UTC  0x200000002  /p  changed to version 2\n"
        "    by session 0x1000045301d0000\n"
        "    -epoch2\n"
        "    +again\n"
    )
    assert err == (
        "trioquorum: transactions after 0x300000000 may never have been committed: the files of a peer do not show "
        "that; ask a running peer\n"
        "trioquorum: not shown: 2 older changes; --last or --to shows more\n"
        "The logs go back to 2026-11-21 08:02:44.789 UTC, 0x100000001.\n"
    )


@pytest.mark.parametrize(
    ("arguments", "zxids"),
    [
        ((), ["0x300000002", "0x200000002", "0x200000001", "0x100000003"]),
        (("--from", "0x200000002"), ["0x300000002", "0x200000002"]),
        (("--to", "0x200000001"), ["0x200000001", "0x100000003"]),
        (("--from", "2026-11-21 08:02:45", "--to", "2026-11-21 10:02:47.504+02:00"), ["0x200000002", "0x200000001"]),
        (("--since", "1s"), []),
    ],
)
def test_range_by_zxid_or_time(arguments: tuple[str, ...], zxids: list[str]) -> None:
    code, out, _ = run("/p", "--data-dir", IMAGES / "ens-leader-loss-s3", "--json", *arguments)
    assert code == 0
    entries = [json.loads(line) for line in out.splitlines()]
    assert [each["zxid"] for each in entries if "path" in each] == zxids


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (("p",), "'p' is not a znode path; expected a value like /app/name"),
        (("/p", "--from", "yesterday"), "'yesterday' is not a valid time; expected a zxid (0x100000001)"),
        (("/p", "--from", "1h", "--since", "1h"), "--since and --from both set the start"),
    ],
)
def test_invalid_arguments_are_rejected(arguments: tuple[str, ...], reason: str) -> None:
    code, out, err = run(*arguments, "--data-dir", IMAGES / "ens-leader-loss-s3")
    assert (code, out) == (2, "")
    assert err.startswith(f"trioquorum: {reason}")


def test_corrupt_log_does_not_hide_other_changes(tmp_path: Path) -> None:
    RandomHistory(7, tmp_path, 80)
    files = Files(tmp_path)
    _, whole, _ = run("/", "--below", "--json", "--last", 0, "--data-dir", tmp_path)
    logs = files.logs()
    damaged = logs[len(logs) // 2][1]
    data = bytearray(damaged.read_bytes())
    data[60] ^= 0xFF
    damaged.write_bytes(data)
    code, out, _ = run("/", "--below", "--json", "--last", 0, "--data-dir", tmp_path)
    assert code == 0
    found, rest = [json.loads(line) for line in out.splitlines()][:-1], json.loads(out.splitlines()[-1])
    assert any(note.startswith(f"{damaged.name} is damaged") for note in rest["notes"])
    assert "restore" not in str(rest["notes"])
    after = logs[len(logs) // 2 + 1][0]
    expected = [json.loads(line) for line in whole.splitlines()][:-1]
    for inside in (lambda zxid: zxid < logs[len(logs) // 2][0], lambda zxid: zxid >= after):
        mine = [(each["zxid"], each["path"]) for each in found if each["request"] and inside(int(each["zxid"], 16))]
        assert mine == [(each["zxid"], each["path"]) for each in expected if inside(int(each["zxid"], 16))]


def look(command: str, *arguments: object) -> tuple[int, bytes, str]:
    result = CliRunner().invoke(app, [command, *map(str, arguments)])
    return result.exit_code, result.stdout_bytes, result.stderr


def test_get_ls_and_stat_at_past_zxid() -> None:
    of = ("--data-dir", IMAGES / "ens-leader-loss-s3", "--at")
    assert look("get", "/p", *of, "0x200000001") == (0, b"epoch2", "")
    assert look("get", "/p", *of, "2026-11-21 08:02:46") == (0, b"epoch2", "")
    assert look("ls", "/", *of, "0x200000002") == (0, b"e\np\nzookeeper\n", "")
    assert look("tree", "/", "--depth", 1, "--data", *of, "0x200000003")[1] == b"/\n  p  again\n  zookeeper\n"
    assert b"version    2 (children 0, ACL 0)" in look("stat", "/p", *of, "0x200000003")[1]
    assert json.loads(look("get", "/p", "--json", *of, "0x200000001")[1])["data"] == "epoch2"
    code, out, err = look("get", "/e", *of, "0x200000003")
    assert (code, out, err) == (5, b"", "trioquorum: there was no znode /e then\n")


@pytest.mark.slow
@pytest.mark.realtime
def test_chroot_applies_to_past_reads() -> None:
    of = ("--data-dir", IMAGES / "standalone-plain", "--at", "0x1c", "--hosts", "127.0.0.1:1/m")
    warning = "trioquorum: 127.0.0.1:1/m does not respond, so it is not verified that this is its past\n"
    assert look("get", "/", *of, "--wait", 0.1) == (0, b"mm", warning)


def test_data_dir_option_requires_at() -> None:
    code, _, err = look("get", "/p", "--data-dir", IMAGES / "ens-leader-loss-s3")
    assert code == 2
    assert "specify the time with --at" in err
