"""The code paths for macOS, on a Linux that is made to answer single calls as macOS is documented to."""

import errno
import fcntl
import os
import select
from contextlib import closing

import pytest

from trioquorum.portable import flush_data, flush_file, new_wakeup


@pytest.mark.parametrize("has_eventfd", [True, False])
def test_wakeup_is_set_and_cleared_without_blocking(has_eventfd, monkeypatch):
    if not has_eventfd:
        monkeypatch.delattr(os, "eventfd", raising=False)
    with closing(new_wakeup()) as wakeup:
        for _ in range(2):
            with pytest.raises(BlockingIOError):
                wakeup.clear()
            wakeup.set()
            assert select.select([wakeup.fd], [], [], 0)[0] == [wakeup.fd]
            wakeup.clear()


@pytest.mark.parametrize("flush", [flush_file, flush_data])
@pytest.mark.parametrize(
    ("error", "calls"), [(0, ["full"]), (errno.ENOTSUP, ["full", "plain"]), (errno.EIO, ["full"])], ids=str
)
def test_flush_uses_f_fullfsync_where_supported(flush, error, calls, monkeypatch):
    found = []

    def full(fd, command):
        found.append(command)
        if error:
            raise OSError(error, os.strerror(error))

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", "full", raising=False)
    monkeypatch.setattr(fcntl, "fcntl", full)
    monkeypatch.setattr(os, "fsync", lambda _: found.append("plain"))
    monkeypatch.delattr(os, "fdatasync", raising=False)
    if error == errno.EIO:
        with pytest.raises(OSError, match=os.strerror(error)):
            flush(0)
    else:
        flush(0)
    assert found == calls
