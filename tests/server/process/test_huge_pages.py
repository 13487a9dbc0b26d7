"""A large server's memory really ends up on huge pages."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from trioquorum.server.process import huge_pages

PROCESS = """
import re, sys, trio
from pathlib import Path
from trioquorum.server.process import huge_pages

async def main():
    keep = [str(i) * 10 for i in range(int(sys.argv[1]))]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(huge_pages.collapse_memory)
        await trio.sleep(0.5)
        nursery.cancel_scope.cancel()
    rollup = Path("/proc/self/smaps_rollup").read_text()
    print(re.search(r"AnonHugePages: +([0-9]+)", rollup)[1])

huge_pages.POLL_S = 0.1
trio.run(main)
"""


def _collapses() -> bool:
    """Return whether the kernel supports collapsing into huge pages (Linux 6.1) and has them enabled."""
    release = re.match(r"(\d+)\.(\d+)", Path("/proc/sys/kernel/osrelease").read_text())
    assert release is not None
    given = huge_pages.THP_SETTING.exists() and "[madvise]" in huge_pages.THP_SETTING.read_text()
    return given and (int(release[1]), int(release[2])) >= (6, 1)


@pytest.mark.sampled(1)
@pytest.mark.realtime
@pytest.mark.long
@pytest.mark.skipif(
    not _collapses(), reason="not applicable: Linux 6.1 with transparent huge pages on request is needed"
)
@pytest.mark.parametrize(("objects", "huge"), [(5_000_000, True), (1000, False)])
def test_large_heap_uses_huge_pages(objects: int, huge: bool) -> None:
    done = subprocess.run([sys.executable, "-c", PROCESS, str(objects)], capture_output=True, text=True, check=True)
    assert (int(done.stdout) > 100 << 10) == huge


@pytest.mark.parametrize("switch", [None, "always madvise [never]\n"])
async def test_collapse_is_skipped_without_huge_page_support(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, switch: str | None
) -> None:
    monkeypatch.setattr(huge_pages, "THP_SETTING", tmp_path / "enabled")
    if switch is not None:
        huge_pages.THP_SETTING.write_text(switch)
    with trio.fail_after(30):
        await huge_pages.collapse_memory()
