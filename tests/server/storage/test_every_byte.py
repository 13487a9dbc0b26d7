"""Corrupt every byte of small directories, and truncate every file at every length: each is detected or harmless.

The short run changes every seventh byte, which covers every field of a record; the long run changes all.
"""

from collections import Counter

import pytest

from tests.kit.samples import sample
from tests.server.storage.damage import DIRECTORIES, Directory, changed, packed, packed_by_snappy, purged
from tests.server.storage.kit import content, image, load
from trioquorum.errors import StorageError
from trioquorum.server.storage.memory_disk import MemoryDisk

pytestmark = pytest.mark.slow

STEP = 7

directories = pytest.mark.parametrize("name", DIRECTORIES)
every = pytest.mark.parametrize("every", sample((STEP, 1), quick=[STEP], long=0))


def cuts(data: bytes) -> list[bytes]:
    return [data[:size] for size in range(len(data))]


async def found(directory: Directory, name: str, damaged: list[bytes]) -> Counter[tuple[str, int]]:
    """Load each damaged version of file ``name``, and count the outcomes with their last zxids."""
    return Counter([(await directory.outcome(name, data))[:2] for data in damaged])


@pytest.mark.sampled(2)
@every
@directories
async def test_every_corrupted_byte_is_detected_or_harmless(name: str, every: int) -> None:
    """Only the last log's final transaction may be dropped, if it looks like a torn write, and that is reported."""
    directory = await DIRECTORIES[name]()
    before_last = sorted(directory.states)[-2]
    for file in directory.fragile:
        outcomes = await found(directory, file, [data for _, data in changed(directory.files[file], every)])
        allowed = {("whole", directory.last_zxid), ("refused", -1)}
        if file == directory.last_log:
            allowed.add(("shorter", before_last))
            assert outcomes["refused", -1] > 500 / every
        assert outcomes.keys() <= allowed, file


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "name",
    sample(
        DIRECTORIES,
        quick=("packed_by_snappy", "zookeepers"),
        long=DIRECTORIES.keys() - {"two_snapshots", "three_logs", "snappy"},
    ),
)
async def test_every_truncation_is_detected_or_leaves_prefix(name: str) -> None:
    """Truncating the last log between two records gives an earlier valid log, which cannot be detected.

    A checksum starts with four zero bytes, so truncating within them leaves a log with padding.
    """
    directory = await DIRECTORIES[name]()
    for file in directory.fragile:
        outcomes = await found(directory, file, cuts(directory.files[file]))
        if file != directory.last_log:
            assert outcomes.keys() <= {("whole", directory.last_zxid), ("refused", -1)}, file
            continue
        ends = {zxid: count for (what, zxid), count in outcomes.items() if what == "silent"}
        assert ends.keys() <= directory.states.keys()
        assert len(ends) > 2
        assert {count for zxid, count in ends.items() if zxid > min(ends)} == {1 + 4}
        assert ("refused", -1) not in outcomes


@pytest.mark.daily
@every
async def test_sole_snapshot_loads_completely_or_is_rejected(every: int) -> None:
    for directory in (await purged(), await packed(), await packed_by_snappy()):
        (name,) = directory.fragile
        data = directory.files[name]
        for each in (*cuts(data)[::every], *(other for _, other in changed(data, every))):
            outcome = await directory.outcome(name, each)
            assert (outcome.what, outcome.skipped) in {("whole", ()), ("refused", (name,))}


async def test_truncated_zookeeper_log_is_detected_by_digest() -> None:
    """ZooKeeper's logs do not name the preceding zxid, but the digests of the next transactions reveal the gap."""
    files = image("ens-leader-loss-s3")
    files = {name: files[name] for name in ("snapshot.0", "log.100000001", "log.200000001")}
    whole = content((await load(MemoryDisk(files))).tree)
    refusals = []
    for data in cuts(files["log.100000001"]):
        try:
            db = await load(MemoryDisk({**files, "log.100000001": data}))
        except StorageError as error:
            refusals.append(str(error))
        else:
            assert content(db.tree) == whole
    assert any("does not match the digest" in each for each in refusals)
