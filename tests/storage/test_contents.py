"""A server refuses a new data directory next to other data, and says which directory was probably meant."""

import re
from contextlib import ExitStack

import pytest

from trioquorum.config.server import DATA_FOLDER
from trioquorum.errors import StorageError
from trioquorum.storage.layout import open_layout


def create_servers(parent, count):
    for number in range(1, count + 1):
        (parent / str(number) / DATA_FOLDER).mkdir(parents=True)
        (parent / str(number) / DATA_FOLDER / "snapshot.0").touch()


def refusal(data_dir):
    """Return the message with which ``data_dir`` is refused, and check that nothing was created in it."""
    with ExitStack() as stack, pytest.raises(StorageError) as failure:
        open_layout(data_dir, data_dir, stack)
    assert not (data_dir / DATA_FOLDER).exists()
    return str(failure.value)


@pytest.mark.parametrize(
    ("count", "message"),
    [
        (1, r"data of 1 server, in .*; specify that directory,"),
        (2, r"data of 2 servers, in .*; specify one of them,"),
        (5, r"data of 5 servers, in .*5, which"),
        (6, r"data of 6 servers, in .*5, \.\.\., which"),
    ],
)
def test_directory_above_the_data_of_servers_is_refused(tmp_path, count, message):
    create_servers(tmp_path, count)
    assert re.search(message, refusal(tmp_path))


def test_directory_of_the_data_files_is_refused(tmp_path):
    create_servers(tmp_path, 1)
    assert f"specify {tmp_path / '1'} as the data directory" in refusal(tmp_path / "1" / DATA_FOLDER)
