"""What a client connection reports to its I/O driver."""

from types import SimpleNamespace

import pytest

from trioquorum.server.pipeline.connection_state import ClientState


def test_driver_is_notified_once_of_a_connection_that_is_already_closing():
    """Drivers start the deadline for unread final replies in that call."""
    seen = []
    client = ClientState(SimpleNamespace(output_ready=lambda it: seen.append(it.closing)), "", [], 0.0)
    client.close()
    client.close()
    assert seen == [True]


@pytest.mark.parametrize(("method", "arguments"), [("shed", ()), ("refuse", ("a reason",)), ("abort", ("a reason",))])
def test_every_way_to_disconnect_closes_the_connection_by_default(method, arguments):
    seen = []
    client = ClientState(SimpleNamespace(output_ready=lambda it: seen.append(it.closing)), "", [], 0.0)
    getattr(client, method)(*arguments)
    assert seen == [True]
