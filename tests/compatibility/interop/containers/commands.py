"""Runs external programs, waits for conditions, and reports the campaign's progress."""

import shlex
import subprocess
import time

COMMAND_TIMEOUT_S = 180
CONDITION_TIMEOUT_S = 180
"""Both timeouts only detect a hang. They are generous, because the machine may be busy."""


class CampaignFailure(Exception):
    """A command failed, a wait timed out, or a deployment broke a promise."""


def report(line):
    print(time.strftime("%H:%M:%S"), line, flush=True)


def require(condition, problem):
    if not condition:
        raise CampaignFailure(problem)


def attempt(*command, timeout_s=COMMAND_TIMEOUT_S, stdin="", **options):
    """Run a command, and return the completed process whatever its exit code."""
    words = [str(word) for word in command]
    return subprocess.run(
        words, input=stdin, capture_output=True, text=True, errors="replace", timeout=timeout_s, check=False, **options
    )


def run(*command, **options):
    """Run a command that must succeed, and return its standard output."""
    done = attempt(*command, **options)
    output = (done.stdout + done.stderr)[-4000:]
    require(done.returncode == 0, f"{shlex.join(done.args)} exited with {done.returncode}:\n{output}")
    return done.stdout.strip()


def start_daemon(log, *command):
    """Start a program in the background, with its output in the file ``log``. It ends with the sandbox."""
    with log.open("wb") as output:
        subprocess.Popen([str(word) for word in command], stdin=subprocess.DEVNULL, stdout=output, stderr=output)


def wait_for(description, condition, timeout_s=CONDITION_TIMEOUT_S):
    """Poll ``condition``, and return its first true result."""
    deadline = time.monotonic() + timeout_s
    while not (result := condition()):
        require(time.monotonic() < deadline, f"timed out after {timeout_s} s waiting for {description}")
        time.sleep(0.5)
    return result
