"""The error of a failed write distinguishes a volume without inodes from one without free space."""

import subprocess
import sys

import pytest

FILL = """
import pathlib, sys
from trioquorum.server.storage.async_log_file import failure
try:
    for number in range(100):
        (path := pathlib.Path(sys.argv[1], str(number))).write_bytes(b"x")
except OSError as error:
    print(failure(path, error, out_of_space=True))
"""


@pytest.mark.sampled(2)
@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="not applicable: needs a tmpfs")
@pytest.mark.parametrize(
    ("limit", "lacks_inodes"), [("nr_inodes=5", True), ("size=8k", False), ("size=8k,nr_inodes=0", False)]
)
def test_full_volume(tmp_path, limit, lacks_inodes):
    script = f'mount -t tmpfs -o {limit} tmpfs "$0" && exec "$@" "$0"'
    command = ["unshare", "-rm", "sh", "-c", script, tmp_path, sys.executable, "-c", FILL]
    message = subprocess.check_output(command, text=True, timeout=60)
    assert "No space left" in message
    assert ("no free inodes" in message) == lacks_inodes
