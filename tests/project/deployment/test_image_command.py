"""The container command ``zkServer.sh start-foreground FILE``, as the image's entry point receives it."""

import os
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.realtime

ENTRYPOINT = Path(__file__).parents[3] / "ops/container/entrypoint"


@pytest.mark.parametrize("file", ["zoo.cfg", "{}/conf/zoo.cfg"])
def test_default_file_in_the_command_is_generated_from_the_variables(tmp_path, file):
    (tmp_path / "data/version-2").mkdir(parents=True)
    (tmp_path / "trioquorum").write_text('#!/bin/sh\necho "$*"\n')
    (tmp_path / "trioquorum").chmod(0o755)
    variables = {
        "PATH": f"{tmp_path}:{os.environ['PATH']}",
        "ZOO_CONF_DIR": f"{tmp_path}/conf",
        "ZOO_DATA_DIR": f"{tmp_path}/data",
        "ZOO_DATA_LOG_DIR": f"{tmp_path}/datalog",
        "ZOO_TICK_TIME": "1234",
    }
    command = [ENTRYPOINT, "zkServer.sh", "start-foreground", file.format(tmp_path)]
    done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (0, f"serve --config {tmp_path}/data/zoo.cfg\n"), done.stderr
    assert "tickTime=1234" in (tmp_path / "data/zoo.cfg").read_text().splitlines()
