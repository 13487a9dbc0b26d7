"""A setting accepts 0 or -1 if its documentation gives that value a meaning."""

import re

import pytest

from ops.docgen.configuration import TABLES, documented
from trioquorum.config import load_peers_toml
from trioquorum.config.settings import Settings

pytestmark = pytest.mark.completeness

PEER = '[[peer]]\nid = 1\nquorum = "tcp://127.0.0.1:2881"\nelection = "tcp://127.0.0.1:3881"\n'
SPECIAL_VALUE = re.compile(r"(?<![\w.,-])(0|-1)(?![.,]?\w)")
DOCUMENTED_VALUES = [
    (table, name, value)
    for table, (kind, _) in TABLES.items()
    for name, text in documented(kind).items()
    for value in sorted(set(SPECIAL_VALUE.findall(text)))
]
DERIVED_VALUES = {
    "min_session_timeout_ms": 2 * Settings().tick_time_ms,
    "max_session_timeout_ms": 20 * Settings().tick_time_ms,
}
"""The settings whose 0 is replaced when the configuration is loaded."""


def test_values_are_found_in_the_documentation():
    assert {("limits", "connections_max", "0"), ("limits", "tls_handshakes_max", "-1")} <= set(DOCUMENTED_VALUES)


@pytest.mark.parametrize(("table", "name", "value"), DOCUMENTED_VALUES)
def test_documented_value_is_accepted(tmp_path, table, name, value):
    """If this fails, add the setting to ``MAY_BE_ZERO`` or ``MAY_BE_OFF`` in ``trioquorum/config/settings.py``."""
    (path := tmp_path / "peers.toml").write_text(f"[{table}]\n{name} = {value}\n{PEER}")
    config = load_peers_toml(path, 1, tmp_path / "data")
    holder = config if table == "ensemble" else getattr(config, table)
    assert getattr(holder, name) == DERIVED_VALUES.get(name, int(value))
