"""The benchmark of one thread's bulk calls runs every method."""

import pytest

from bench.scenarios import many_calls

pytestmark = [pytest.mark.realtime, pytest.mark.long]


def test_every_method_has_a_row(capsys):
    many_calls.main(["--rounds", "1", "--znodes", "20"])
    methods = [line.split(" | ")[1] for line in capsys.readouterr().out.splitlines()[2:]]
    assert methods == [many_calls.KAZOO, "map", "reads()", many_calls.KAZOO, "map", "transaction()"]
