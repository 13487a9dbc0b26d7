"""What a client connection reports to its I/O driver."""

from types import SimpleNamespace

from trioquorum.pipeline.connection_state import Client


def test_driver_is_notified_once_of_a_connection_that_is_already_closing():
    """Drivers start the deadline for unread final replies in that call."""
    seen = []
    client = Client(SimpleNamespace(output_ready=lambda it: seen.append(it.closing)), "", [], 0.0)
    client.close()
    client.close()
    assert seen == [True]
