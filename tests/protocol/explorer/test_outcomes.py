"""In every order of events, interrupted writes are executed once and in order, and return their own results."""

import pytest

from tests.protocol.explorer.outcomes import OutcomesModel
from tests.protocol.explorer.search import Replay, search


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("writes", "connections"), [(2, 2), pytest.param(3, 3, marks=pytest.mark.slow)])
def test_no_write_is_executed_twice_or_out_of_order(writes, connections):
    model = OutcomesModel(writes, connections)
    result = search(model)
    assert result.violation is None, "\n".join(map(Replay(model).run, result.path))
    assert result.actions_taken >= {"deliver", "reply", "reconnect", "cancel", "ask", "ask-unconfirmed"}
