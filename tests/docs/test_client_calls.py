"""The page of the client's calls is made from their signatures."""

from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path

ROOT = Path(__file__).parents[2]
spec = spec_from_file_location("client_calls", ROOT / "ops/client_calls.py")
client_calls = module_from_spec(spec)
spec.loader.exec_module(client_calls)


def test_generated_page_is_up_to_date():
    assert client_calls.PAGE.read_text() == client_calls.page(), "run .venv/bin/python ops/client_calls.py"
