"""Real peers in network namespaces: prerequisites, a run under all faults, and writes during gray failures."""

import socket
import struct
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from tests.compatibility.interop.namespaces import virtual
from tests.compatibility.interop.namespaces.gray_failures import missing as missing_for_sickness, status_of
from tests.compatibility.interop.namespaces.nemesis import KINDS
from tests.compatibility.interop.namespaces.network import missing
from tests.compatibility.interop.namespaces.remains import Terms, as_proposed
from tests.compatibility.interop.namespaces.run import play
from tests.compatibility.interop.namespaces.workload_context import shut_down
from tests.compatibility.interop.namespaces.write_pauses import CASES, Patient, longest_pause, measure
from tests.kit.samples import sample
from trioquorum.client import connect
from trioquorum.wire.records import Op
from trioquorum.wire.txn import MultiTxn, SubTxn, Txn, TxnHeader

pytestmark = [pytest.mark.realtime, pytest.mark.interop]

# ----------------------------------------------------------------------------------------------------------------------
# What a run needs of the machine, and what it makes of logs; no namespaces here.


async def test_shutdown_tolerates_reset_connection() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        async with await trio.open_tcp_stream("127.0.0.1", server.getsockname()[1]) as stream:
            accepted, _ = server.accept()
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            accepted.close()
            shut_down(stream)
            with pytest.raises(trio.BrokenResourceError):
                await stream.send_all(b"1")
        shut_down(stream)


def test_failed_multi_is_normalized_to_proposed_form() -> None:
    header = TxnHeader(1, 2, 3, 4, Op.MULTI)
    path = b"\0\0\0\2/a"
    failed = SubTxn(Op.ERROR, b"\xff\xff\xff\x92")

    def logged(first: SubTxn, second: SubTxn) -> bytes:
        return as_proposed(Txn(header, MultiTxn([first, second])).encode())

    assert logged(SubTxn(Op.ERROR, path), failed) == logged(SubTxn(Op.SET_DATA, path), failed)
    assert logged(SubTxn(Op.ERROR, path), failed) != logged(SubTxn(Op.ERROR, path + b"b"), failed)
    done = Txn(header, MultiTxn([SubTxn(Op.SET_DATA, path)])).encode()
    assert as_proposed(done) == done


# ----------------------------------------------------------------------------------------------------------------------
# Two minutes of everything that can go wrong with real peers, and nothing wrong in what their clients saw.

SECONDS = 120.0
SEED = 1


@pytest.fixture(scope="module")
def _namespaces() -> None:
    reason = missing()
    if reason is not None:
        pytest.skip(reason)


def test_term_of_a_designated_leader_begins_after_the_history_that_it_sent() -> None:
    """After a handover the new leader has started no election round that tells where its history ends."""
    log = [
        {"event": "round_started", "zxid": "0x0"},
        {"event": "learner_syncing", "target_zxid": "0x100000005"},
        {"event": "established", "role": "leader", "epoch": 2},
    ]
    peers = SimpleNamespace(ids=[1], events=lambda _, *names: [it for it in log if it["event"] in names])
    assert 0x100000005 in Terms(peers)
    assert 0x100000006 not in Terms(peers)


@pytest.mark.nightly
@pytest.mark.namespaces
@pytest.mark.slow
@pytest.mark.usefixtures("_namespaces")
async def test_invariants_hold_under_all_faults(tmp_path: Path) -> None:
    report = await play(tmp_path, SEED, SECONDS)
    # It was worth something: every kind of fault, and calls of every outcome.
    assert len(report.faults) == len(KINDS)
    assert report.disk_stops > 0
    assert report.epochs > 1
    assert min(report.succeeded, report.unknown, report.watch_events, sum(report.failed.values())) > 0


# ----------------------------------------------------------------------------------------------------------------------
# Writes go on while one part of an ensemble of real peers is sick, and ``status`` names that part.


def test_longest_pause_handles_window_boundaries() -> None:
    assert longest_pause([9, 13, 12, 17, 18], 10, 20) == 4
    assert longest_pause([1, 9, 16, 19], 10, 20) == 7
    assert longest_pause([11, 25], 10, 20) == 9
    assert longest_pause([], 10, 20) == 10


@pytest.mark.sampled(1)
@pytest.mark.parametrize("case", sample(CASES, long=4))
def test_writes_continue_under_simulated_gray_failure(case: str) -> None:
    outcome = virtual.measure(case, 10.0)
    assert outcome.late_writes > 0
    assert outcome.lost == []


@pytest.mark.daily
@pytest.mark.namespaces
@pytest.mark.parametrize(
    ("case", "named"),
    sample(
        [("hub", "cannot reach peer"), ("leader-disk", "its disk has not responded")],
        long=[("hub", "cannot reach peer")],
    ),
)
async def test_writes_continue_and_gray_failure_is_reported(tmp_path: Path, case: str, named: str) -> None:
    if (reason := missing_for_sickness()) is not None:
        pytest.skip(reason)

    async def examine(patient: Patient) -> None:
        """Wait until ``status`` names the problem, then write. Only the test's timeout bounds these waits."""
        while named not in " ".join((await status_of(patient)).split()):
            await trio.sleep(3)
        async with connect(patient.network.dial(patient.follower), connect_timeout_ms=60_000) as client:
            await client.retry(client.set, "/", b"while it is sick")

    outcome = await measure(tmp_path, case, 5.0, examine=examine)
    assert outcome.acknowledged > 0
    assert outcome.lost == []
