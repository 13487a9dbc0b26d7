"""A start removes the tickets of a killed renewal, and nothing else."""

import os
import shutil
import sys
from contextlib import suppress

import pytest

from trioquorum.server.peer.links import ticket_directories
from trioquorum.server.peer.links.ticket_directories import PREFIX, create_ticket_directory, remove_abandoned_tickets

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="not applicable: Windows has no modes or user ids")


@pytest.fixture
def parent(tmp_path, monkeypatch):
    monkeypatch.setattr(ticket_directories, "SHARED_MEMORY", tmp_path)
    return tmp_path


def test_directory_is_private_and_removed_after_a_failure(parent):
    with suppress(LookupError), create_ticket_directory() as directory:
        assert (directory.parent, directory.stat().st_mode & 0o777) == (parent, 0o700)
        raise LookupError
    assert list(parent.iterdir()) == []


def test_only_abandoned_directories_are_removed(parent):
    (unrelated := parent / "unrelated").mkdir()
    (link := parent / f"{PREFIX}link").symlink_to(unrelated)
    (parent / f"{PREFIX}killed-before-its-lock").mkdir()
    with create_ticket_directory() as in_use:
        (in_use / "tickets").write_text("secret")
        shutil.copytree(in_use, parent / f"{PREFIX}killed")
        remove_abandoned_tickets()
        assert set(parent.iterdir()) == {in_use, unrelated, link}
        assert ((in_use / "tickets").read_text(), list(unrelated.iterdir())) == ("secret", [])


def test_directory_of_another_user_is_left_alone(parent, monkeypatch):
    (directory := parent / f"{PREFIX}other").mkdir()
    monkeypatch.setattr(os, "geteuid", lambda: directory.stat().st_uid + 1)
    remove_abandoned_tickets()
    assert list(directory.iterdir()) == []
