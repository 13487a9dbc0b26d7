"""What ``status`` and ``watch`` print, at the width of a plain terminal and of a wide one."""

import io

import pytest
from rich.console import Console

from trioquorum.admin.feed import EventFrame, Sample, Snapshot
from trioquorum.cli import monitor
from trioquorum.cli.table import FittingTable, Line

ZXID = 0x1C00000ABC


def printed(shown: object, width: int) -> list[str]:
    file = io.StringIO()
    Console(width=width, file=file).print(shown)
    return file.getvalue().splitlines()


def board() -> monitor.Board:
    urls = [f"http://10.20.30.{peer}:8081" for peer in (1, 2, 3)]
    board = monitor.Board(urls)
    for peer, url in enumerate(urls[:2], 1):
        board.update(url, Snapshot(
            feed=1, server="", peer=peer, wall_ms=0, mono_us=0, started_wall_ms=0, role="leading", phase="",
            serving=True, since_wall_ms=0, reason="", leader=7, master=-1, epoch=28, zxid=0, round=1, vote=None,
            members=[],
            config_version=0, pending_version=None, links=[], learners=[], sessions=0, watches=0, znodes=0,
            data_bytes=0, tasks=None, oldest_seq=0, next_seq=0, dropped=0, controls=False,
        ))  # fmt: skip
        board.update(url, Sample(
            wall_ms=0, mono_us=0, period_ms=250, role="following", leader=1, epoch=28, zxid=ZXID, txns=12000,
            commit_ms_p50=12.5, commit_ms_p99=133.0, fsyncs=9, fsync_ms=10.5, fsync_ms_last=0.4, unflushed_txns=0,
            unapplied_txns=100, sessions=20000, watches=300000, znodes=4, data_bytes=5, loop_lag_ms=10.2, pages=1,
        ))  # fmt: skip
    fact = {"event": "established", "role": "follower", "leader": 1, "epoch": 28, "zxid": ZXID, "master": 1}
    board.update(urls[1], EventFrame(seq=1, wall_ms=0, mono_us=0, fact=fact))
    board.update(urls[1], EventFrame(seq=1, wall_ms=0, mono_us=0, fact={"event": "of a later version", "zxid": ZXID}))
    board.update(urls[2], "http://10.20.30.3:8081: [Errno 111] Connection refused")
    return board


@pytest.mark.parametrize("width", [80, 100, 200])
def test_watch_can_be_read(width: int) -> None:
    text = printed(board().render(), width)
    assert max(map(len, text)) <= width
    assert "…" not in "".join(text), "nothing is cut"
    peer = next(line for line in text if line.startswith("1 "))
    for each in ("following", f"{ZXID:#x}", "48000", "12.5/133.0"):
        assert each in peer
    whole = " ".join(line.strip() for line in text)
    assert "10.20.30.3:8081: [Errno 111] Connection refused" in whole
    assert f"peer 2 serves as follower of peer 1 in epoch 28, at {ZXID:#x}" in whole
    assert f"peer 2 of a later version zxid={ZXID:#x}" in whole


def test_status_can_be_read_at_80_columns() -> None:
    lines = [
        Line(cells=(1, "zk-1.example.org:2181", "trioquorum", "leader", "participant", 28, f"{ZXID:#x}", 0, 20000)),
        Line(
            cells=(2, "zk-2.example.org:2181", None, "unreachable", "participant", None, None, None, None),
            problem="nobody answers",
        ),
    ]
    table = FittingTable(monitor.STATUS_NAMES, lines, spare=("runs", "member", "epoch", "sessions"))
    text = printed(table, 80)
    assert max(map(len, text)) <= 80
    assert f"{ZXID:#x}" in text[1]
    assert text[3].strip() == "peer 2: nobody answers"
    assert printed(table, 200)[2].rstrip().endswith("nobody answers")
