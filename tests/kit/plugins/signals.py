"""Gives the processes that tests start the default signal actions, however pytest itself was started.

``nohup`` ignores SIGHUP, and a shell starts background jobs with SIGINT and SIGQUIT ignored. A child process inherits
ignored and blocked signals, so a test that sends one would hang or fail. A handler is not inherited. An ignored signal
therefore gets a handler that does nothing, which also lets a run under ``nohup`` survive its terminal.
"""

import signal

import pytest

_SENT_BY_TESTS = ("SIGHUP", "SIGQUIT", "SIGTERM", "SIGTSTP", "SIGUSR1", "SIGUSR2")


@pytest.hookimpl(tryfirst=True)
def pytest_collection():
    # This hook runs after xdist has started its workers, so they still inherit the protection of nohup.
    reset_child_signals()


def reset_child_signals():
    """Make the processes that this one starts from now on get the default signal actions."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)  # Tests also send SIGINT to their own process.
    if hasattr(signal, "pthread_sigmask"):  # Windows has neither masks nor most of these signals.
        for number in map(signal.Signals.__getitem__, _SENT_BY_TESTS):
            if signal.getsignal(number) is signal.SIG_IGN:
                signal.signal(number, lambda *_: None)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
