"""Calls of the system that are others where it is no Linux."""

import errno
import fcntl
import os

import pytest

from trioquorum.storage.system import WAKEUP_VALUE, flush_data, flush_file, wakeup_fds


@pytest.mark.parametrize("has_eventfd", [True, False])
def test_a_flag_is_raised_once_and_never_waited_for(has_eventfd: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not has_eventfd:
        monkeypatch.delattr(os, "eventfd", raising=False)
    look, tell = wakeup_fds()
    try:
        for _ in range(2):
            with pytest.raises(BlockingIOError):
                os.read(look, len(WAKEUP_VALUE))
            os.write(tell, WAKEUP_VALUE)
            assert len(os.read(look, len(WAKEUP_VALUE))) == len(WAKEUP_VALUE)
    finally:
        for end in {look, tell}:
            os.close(end)


@pytest.mark.parametrize("flush", [flush_file, flush_data])
@pytest.mark.parametrize(
    ("error", "calls"), [(0, ["full"]), (errno.ENOTSUP, ["full", "plain"]), (errno.EIO, ["full"])], ids=str
)
def test_a_disk_of_macos_is_asked_to_empty_its_own_memory_if_it_can(flush, error, calls, monkeypatch):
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
