"""Runs the programs and replays the transcripts of every page that has no test of its own."""

import os
import shlex
import subprocess
import sys

import pytest
from typer.testing import CliRunner

from tests.kit.launcher import free_ports, mode, wait_until
from tests.kit.samples import sample
from tests.project.docs.pages import PAGES, ROOT, all_blocks, blocks, file_name, normalize, own_test, read, steps
from trioquorum import cli

pytestmark = pytest.mark.realtime

PLUGINS = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": "-p trioquorum.testing.pytest_plugin -p anyio"}
GENERIC_PAGES = [page for page in PAGES if not own_test(page)]
PROGRAMS = {
    f"{page}:{file_name(program) or f'program{number}.py'}": program
    for page in GENERIC_PAGES
    for number, program in enumerate(blocks(page, "python"))
}


@pytest.mark.parametrize("page", PAGES)
def test_no_block_escapes_the_tests(page):
    """A block in another spelling, such as ``py`` or ``bash``, or in a quotation, would be neither run nor parsed."""
    found = all_blocks(page)
    assert {language for language, _ in found} <= {"python", "console", "sh", "toml", "yaml", "nginx", "text", ""}
    assert read(page).count("```") == 2 * len(found)
    if test := own_test(page):
        assert page in read(test)
        for program in blocks(page, "python"):
            assert file_name(program).removesuffix(".py") in read(test)
    else:
        assert sum(name.startswith(f"{page}:") for name in PROGRAMS) == len(blocks(page, "python")), (
            "repeated file name"
        )


@pytest.mark.parametrize("program", sample(PROGRAMS, quick=list(PROGRAMS)[::4]))
@pytest.mark.slow
def test_program_runs(program, tmp_path):
    name = program.partition(":")[2]
    (tmp_path / name).write_text(PROGRAMS[program], "utf-8")
    command = [sys.executable, "-W", "error", *(["-m", "pytest", "-q"] if name.startswith("test_") else []), name]
    env = os.environ | PLUGINS | {"PYTHONPATH": os.pathsep.join((str(ROOT), str(ROOT / "transports")))}
    ran = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr


def run_pipeline(line, hosts):
    """Return the output of a command line. ``trioquorum`` runs in this process, and other programs in a shell."""
    piped, shown = b"", ""
    *sources, last = line.split(" | ")
    for part in (*sources, last):
        words = shlex.split(part)
        if words[0] == "trioquorum":
            done = CliRunner().invoke(cli.app, words[1:], input=piped, env={"TRIOQUORUM_ENSEMBLE": hosts})
            piped, shown = done.stdout_bytes, shown + (done.output if part is last else done.stderr)
        else:
            piped = subprocess.run(["sh", "-c", part], input=piped, capture_output=True, check=True).stdout
            shown += piped.decode() if part is last else ""
    return shown


@pytest.mark.long
@pytest.mark.parametrize("page", [page for page in GENERIC_PAGES if blocks(page, "console")])
def test_transcript_matches_output(page, tmp_path):
    transcript = steps("".join(blocks(page, "console")))
    assert transcript
    port, admin = free_ports(2)
    url = f"http://127.0.0.1:{admin}"
    serve = [sys.executable, "-m", "trioquorum", "serve", "--data-dir", tmp_path, "--port", str(port), "--admin", url]
    with subprocess.Popen(serve, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
        try:
            wait_until("it serves", lambda: mode(port) == "standalone")
            for line, output in transcript:
                assert normalize(run_pipeline(line, f"127.0.0.1:{port}")) == normalize(output), line
        finally:
            server.terminate()
