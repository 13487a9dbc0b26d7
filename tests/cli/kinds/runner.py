"""Runs the cases of ``cases.py`` on one ensemble."""

from contextlib import contextmanager

from tests.cli.kinds.cases import CASES, check_invariants, prepare
from tests.cli.kinds.deployment import Deployment
from tests.cli.kinds.kinds import KINDS


@contextmanager
def open_site(kind, folder):
    """Start an ensemble of ``kind`` that has the znodes of the cases."""
    with Deployment(kind, folder) as site:
        site.start(*kind.ids)
        prepare(site)
        yield site


def run_cases(name, state, tmp_path, commands=tuple(CASES)):
    """Run ``commands`` on an ensemble that is ``healthy`` or ``degraded``, and report all that fail."""
    kind, failures = KINDS[name], []
    with open_site(kind, tmp_path) as site:
        site.kill(*(kind.down if state == "degraded" else ()))
        check_invariants(site)
        running = site.running
        for command in commands:
            try:
                CASES[command](site)
            except AssertionError as error:
                failures.append(f"{error} [{command}]")
            try:
                assert site.running == running, "the case has left other servers running"
                check_invariants(site)
            except AssertionError as error:
                failures.append(f"{error} [after {command}; the remaining cases did not run]")
                break
    assert not failures, "\n\n".join(failures)
