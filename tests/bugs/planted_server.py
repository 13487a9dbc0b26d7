"""Runs ``trioquorum`` with a planted bug: ``python -m tests.bugs.planted_server EDITS_AS_JSON serve ...``."""

import json
import runpy
import sys

import pytest

from tests.bugs.planting import Bug, Edit

if __name__ == "__main__":
    edits = (Edit(target, pattern, tuple(lines)) for target, pattern, lines in json.loads(sys.argv.pop(1)))
    Bug(*edits).plant(pytest.MonkeyPatch())
    runpy.run_module("trioquorum", run_name="__main__", alter_sys=True)
