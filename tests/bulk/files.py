"""Helpers for the tests that run commands on directories of values."""

import os
import subprocess


def fill(folder, files):
    for name, data in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(data)
    return folder


def values(scene, top):
    return {path: each[0] for path, each in scene.state(top).items()}


def expect(result, code=0, says=""):
    assert (result.exit_code, says in result.output) == (code, True), (result.output, result.exception)
    return result


def git(folder, *words):
    settings = ("user.name=test", "user.email=test@example.org", "protocol.file.allow=always")
    options = [word for setting in settings for word in ("-c", setting)]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
    subprocess.run(["git", "-C", folder, *options, *words], check=True, capture_output=True, env=environment)


def commit(folder, files):
    """Make ``folder`` a repository, and commit ``files``, except for those that git ignores."""
    git(fill(folder, files), "init")
    git(folder, "add", ".")
    git(folder, "commit", "-m", "files")
    return folder
