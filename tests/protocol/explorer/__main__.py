"""Searches, and prints counterexamples as scripts.

Usage: ``python -m tests.protocol.explorer [--without SAFEGUARD] [SCENARIO ...]``
"""

import argparse
import sys
import time

import pytest

from tests.protocol.explorer.safeguards import SAFEGUARDS
from tests.protocol.explorer.scenarios import ALL, SCENARIOS
from tests.protocol.explorer.scripts import script_of
from tests.protocol.explorer.search import search


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.protocol.explorer", description=__doc__)
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", help=f"one of {', '.join(ALL)}")
    parser.add_argument("--without", choices=SAFEGUARDS, metavar="SAFEGUARD", help=f"one of {', '.join(SAFEGUARDS)}")
    options = parser.parse_args()
    if unknown := [name for name in options.scenarios if name not in ALL]:
        parser.error(f"no such scenario: {', '.join(unknown)}")
    names = options.scenarios or ([SAFEGUARDS[options.without].scenario] if options.without else SCENARIOS)
    failed = False
    with pytest.MonkeyPatch.context() as patch:
        if options.without:
            SAFEGUARDS[options.without].remove(patch)
        for name in names:
            began = time.process_time()
            result = search(ALL[name].model())
            spent = time.process_time() - began
            print(f"# {name}: {result.states:,} states, {spent:.1f} s: {result.violation or 'holds'}")
            if result.violation:
                failed = True
                print(script_of(name, result.path, options.without))
    return failed


sys.exit(main())
