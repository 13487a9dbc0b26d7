"""Runs pytest in another process, with only trioquorum's plugin loaded."""

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]

ENVIRONMENT = {
    "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    "PYTHONPATH": os.pathsep.join((str(ROOT), str(ROOT / "transports"))),
}


def run_pytest(folder: Path, text: str, *options: str) -> str:
    """Run pytest on a file with this text, and return its output."""
    (folder / "test_it.py").write_text(text)
    command = [sys.executable, "-m", "pytest", "-p", "trioquorum.testing.pytest_plugin", "-q", "-rA", *options]
    return subprocess.run(
        command, cwd=folder, env=os.environ | ENVIRONMENT, capture_output=True, text=True, check=False
    ).stdout
