"""The page of all configuration keys is made from their declarations."""

from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path

import msgspec
import pytest

ROOT = Path(__file__).parents[2]
spec = spec_from_file_location("configuration", ROOT / "ops/configuration.py")
assert spec is not None
assert spec.loader is not None
configuration = module_from_spec(spec)
spec.loader.exec_module(configuration)


def test_generated_page_is_up_to_date() -> None:
    said = "run .venv/bin/python ops/configuration.py"
    assert configuration.PAGE.read_text() == configuration.page(), said


@pytest.mark.parametrize("table", configuration.TABLES)
def test_every_key_is_documented(table: str) -> None:
    kind, _ = configuration.TABLES[table]
    assert set(configuration.documented(kind)) == {field.name for field in msgspec.structs.fields(kind)}
