"""``ops/nightly`` resumes where it stopped."""

import subprocess
from pathlib import Path

OPS = Path(__file__).parents[3] / "ops"

STEPS = """
. "$0"
resumable_step results one sh -c 'echo one >>ran'
resumable_step results two sh -c 'echo two >>ran; test -e fixed'
resumable_step results "one more" sh -c 'echo more >>ran; test -e resumed || kill $PPID'
finish
"""


def test_second_run_repeats_only_failed_and_interrupted_steps(tmp_path):
    def run():
        (tmp_path / "ran").unlink(missing_ok=True)
        done = subprocess.run(["sh", "-eu", "-c", STEPS, OPS / "steps.sh"], cwd=tmp_path, check=False)
        return done.returncode, (tmp_path / "ran").read_text().split()

    assert run() == (-15, ["one", "two", "more"])
    (tmp_path / "resumed").touch()
    assert run() == (1, ["two", "more"])
    (tmp_path / "fixed").touch()
    assert run() == (0, ["two"])
