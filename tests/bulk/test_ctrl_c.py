"""Ctrl-C ends a bulk command with one line, even if it arrives within the code of a task group."""

import gc
import json
import signal
import sys
import warnings
from contextlib import contextmanager

import pytest

from tests.kit.samples import sample
from trioquorum.client.walk import call_for_each

pytestmark = pytest.mark.realtime

ZNODES = [{"path": path, "acl": ["world:anyone:cdrwa"]} for path in ("", *(f"/{number}" for number in range(9)))]
COMMANDS = {
    "acl": ["acl", "-r", "TOP", "--add", "ip:10.0.0.1:r"],
    "delete": ["delete", "-r", "TOP"],
    "diff": ["diff", "TOP", "TOP"],
    "export": ["export", "TOP"],
    "import": ["import", "-"],
    "tree": ["tree", "TOP"],
    "undo": ["undo", "TOP", "--at", "ZXID", "--data-dir", "DIRECTORY"],
}


@contextmanager
def interrupting_at(number):
    """Send SIGINT at that call or return within anyio, counted from the command's first pipelined requests."""
    remaining, has_begun = number, False

    def count(frame, _event, _argument):
        nonlocal remaining, has_begun
        has_begun = has_begun or frame.f_code is call_for_each.__code__
        if has_begun and frame.f_globals.get("__name__", "").startswith("anyio"):
            remaining -= 1
            if not remaining:
                sys.setprofile(None)
                signal.raise_signal(signal.SIGINT)

    previous = signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job ignores the signal.
    sys.setprofile(count)
    try:
        yield
    finally:
        sys.setprofile(None)
        signal.signal(signal.SIGINT, previous)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("command", sample(COMMANDS, long=["acl", "export"]))
def test_ctrl_c_within_a_task_group(scene, command):
    top = scene.new_path()
    assert scene.import_(top, ZNODES).exit_code == 0
    values = {"TOP": top, "ZXID": hex(scene.use(lambda client: client.exists(top)).czxid), "DIRECTORY": scene.directory}
    file = json.dumps({"format": "znodes", "version": 1, "top": top, "znodes": ZNODES})
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", RuntimeWarning)  # "coroutine was never awaited"
        for number in range(1, 120, 3):
            with interrupting_at(number):
                result = scene.run(*(values.get(word, word) for word in COMMANDS[command]), input=file)
            assert (result.exit_code, result.stderr.splitlines()[-1:]) == (130, ["trioquorum: interrupted"]), number
        gc.collect()
    assert [str(each.message) for each in caught] == []
