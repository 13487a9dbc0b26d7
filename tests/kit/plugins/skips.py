"""Turns a skipped test into a failure when the environment variable ``CI`` is set.

CI installs every program that a test needs, so a skip there would hide a missing check. The exception is a reason that
starts with ``not applicable:``. It is for what no installation can change, such as a kernel without IPv6.
"""

import os

import pytest

NOT_APPLICABLE = "not applicable:"


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(call):
    report = yield
    cause = call.excinfo.value.__context__ if call.excinfo else None
    if report.skipped and isinstance(report.longrepr, tuple) and isinstance(cause, BaseExceptionGroup):
        # pytest-trio replaces a skip inside a nursery with one that has no reason.
        while isinstance(cause, BaseExceptionGroup):
            cause = cause.exceptions[0]
        report.longrepr = (*report.longrepr[:2], f"Skipped: {cause}")
    return _fail_if_skipped(report)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report():
    return _fail_if_skipped((yield))


def _fail_if_skipped(report):
    if os.environ.get("CI") and report.skipped and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if not reason.startswith(NOT_APPLICABLE):
            report.outcome = "failed"
            report.longrepr = f"CI does not skip tests: {reason}"
    return report
