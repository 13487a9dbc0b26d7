"""Real ensembles for tests with real clients."""

import gc
import logging
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.compatibility.interop.kdc import kdc as kdc, realm as realm
from tests.kit.inside import EnsembleInside
from tests.kit.processes import Ensemble


@pytest.fixture(scope="module")
def ensemble() -> Iterator[EnsembleInside]:
    """Run three voters for a whole module; tests must use their own paths and kill no peer."""
    with EnsembleInside() as started:
        yield started


@pytest.fixture
def fresh(tmp_path: Path) -> Iterator[Ensemble]:
    """Yield three voters that are not started yet, for the exclusive use of one test."""
    directory = tmp_path / "ensemble"
    directory.mkdir()
    with Ensemble(directory) as made:
        yield made


@pytest.fixture(scope="module", autouse=True)
def _sockets_of_clients() -> Iterator[None]:
    """Collect the clients' leaked sockets now, so that their warnings do not fail an unrelated test."""
    logger = logging.getLogger("kazoo.client")
    logger.addFilter(_format_message)
    yield
    logger.removeFilter(_format_message)
    gc.collect()


def _format_message(record: logging.LogRecord) -> bool:
    """Replace a record's arguments with text. pytest keeps the record, and a logged exception would keep its socket."""
    record.msg, record.args = record.getMessage(), ()
    return True


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Ignore unclosed-socket warnings: kazoo leaves the socket of a refused connection to the garbage collector."""
    for item in items:
        if "interop" in item.keywords:
            item.add_marker(pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"))
