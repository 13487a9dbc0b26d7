"""The maps in ``how-it-works.md`` match the code: the packages and the task tree."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.kit.launcher import free_ports
from tests.kit.processes import Ensemble
from tests.project.docs.pages import all_blocks, blocks

ROOT = Path(__file__).parents[3]
PACKAGE = ROOT / "trioquorum"
PAGE = (ROOT / "ops/docs/how-it-works.md").read_text()
COLLAPSED = " …"


def test_every_package_has_one_row():
    listed = re.findall(r"^\| `([\w/]+)/` \|", PAGE, re.MULTILINE)
    found = [file for top in ("", "server", "system") for file in (PACKAGE / top).glob("*/__init__.py")]
    assert sorted(listed) == sorted(file.parent.relative_to(PACKAGE).as_posix() for file in found)


def paths(lines):
    """Convert (depth, name) pairs in tree order to the set of paths from the root."""
    stack, found = [], set()
    for depth, name in lines:
        stack[depth:] = [name]
        found.add(tuple(stack))
    return found


def parse_drawing(drawing):
    """Return the paths of all tasks in a drawn tree."""
    lines = [re.match(r"([│├└─ ]*)(.*?)(?:  |$)", line).groups() for line in drawing.splitlines()]
    return paths((len(indent) // 3, name) for indent, name in lines)


def drawn_tasks(role):
    """Return the paths in the drawing that apply to ``role``, and those whose descendants it leaves out."""
    (drawing,) = (text for _, text in all_blocks("ops/docs/how-it-works.md") if "role: LEADING" in text)
    every = parse_drawing(drawing)
    own = {path for path in every if all(name == role or not name.startswith("role: ") for name in path)}
    plain = {path: tuple(name.removesuffix(COLLAPSED) for name in path) for path in own}
    return set(plain.values()), {plain[path] for path in own if path[-1].endswith(COLLAPSED)}


def running_tasks(admin):
    """Return the paths that ``trioquorum tasks`` prints from ``peer`` down, with ids and addresses as placeholders."""
    command = [sys.executable, "-m", "trioquorum", "tasks", "--admin", admin]
    printed = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout
    generic = re.sub(r"\d+", "N", re.sub(r"\w+://\S+", "ADDRESS", printed))
    every = paths(((len(line) - len(line.lstrip())) // 2, line.strip()) for line in generic.splitlines())
    return {path[path.index("peer") :] for path in every if "peer" in path}


@pytest.mark.realtime
@pytest.mark.slow
@pytest.mark.long
def test_task_diagram_matches_running_peers(tmp_path):
    with Ensemble(tmp_path, tick_time_ms=2000) as ensemble:
        admins = [f"http://127.0.0.1:{port}" for port in free_ports(3)]
        for peer in ensemble.ids:
            ensemble.start(peer, options=["--admin", admins[peer - 1]])
        ensemble.wait_serving()
        peers = {"role: LEADING": ensemble.leader(), "role: FOLLOWING": ensemble.followers()[0]}
        trees = {role: running_tasks(admins[peer - 1]) for role, peer in peers.items()}
    where = "'The tasks of a peer' in ops/docs/how-it-works.md"
    for role, running in trees.items():
        drawn, collapsed = drawn_tasks(role)
        assert ("peer", role) in drawn
        assert drawn - running == set(), f"these tasks do not run with {role}: rename or remove them in {where}"
        parents = {path[:-1] for path in running if len(path) > 1}
        shown = {path for path in parents if not any(path[:depth] in collapsed for depth in range(len(path)))}
        assert shown - drawn == set(), f"these tasks have children: draw them in {where} ('…' hides the children)"


def test_readme_draws_only_tasks_of_the_verified_diagram():
    (drawing,) = blocks("README.md", "text")
    assert parse_drawing(drawing) <= drawn_tasks("role: LEADING")[0] | drawn_tasks("role: FOLLOWING")[0]
