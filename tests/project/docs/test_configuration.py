"""The page of all configuration keys is made from their declarations."""

import msgspec
import pytest

from ops.docgen import configuration


@pytest.mark.completeness
@pytest.mark.parametrize("table", configuration.TABLES)
def test_every_key_is_documented(table: str) -> None:
    kind, _ = configuration.TABLES[table]
    assert set(configuration.documented(kind)) == {field.name for field in msgspec.structs.fields(kind)}
