"""The order in which ``trioquorum tasks`` prints a task tree."""

import re

import pytest

from tests.project.docs.pages import blocks
from trioquorum.server.admin.feed import TaskInfo
from trioquorum.tools.monitor.task_lines import format_tasks


def task(name, *children, left_out=0):
    return TaskInfo(name=name, nurseries=[list(children)], left_out=left_out)


@pytest.mark.completeness
def test_tasks_are_printed_in_the_order_of_the_readme():
    (drawing,) = blocks("README.md", "text")
    ancestors, expected = [task("<init>")], []
    for line in drawing.replace("ADDRESS", "tcp://127.0.0.1:1").splitlines():
        indent, name = re.match(r"([│├└─ ]*)(.*?)(?:  |$)", line).groups()
        depth = len(indent) // 3 + 1
        ancestors[depth:] = [task(name)]
        siblings = ancestors[depth - 1].nurseries[0]
        # Reverse the siblings, except for the two roles, which never run together.
        siblings.insert(len(siblings) if name == "role: FOLLOWING" else 0, ancestors[depth])
        expected.append("  " * depth + name)
    assert list(format_tasks(ancestors[0])) == [*expected, "  rest of the process"]


def test_minor_tasks_and_the_rest_of_the_process_come_last():
    peer = task("peer", task("admin", left_out=3), task("role: LOOKING"), task("client ports"), task("election"))
    assert list(format_tasks(task("<init>", task("huge pages"), task("main", peer, task("signals"))))) == [
        "  peer",
        "    election",
        "    client ports",
        "    role: LOOKING",
        "    admin",
        "      and 3 more",
        "  rest of the process",
        "    huge pages",
        "    main",
        "      signals",
    ]


@pytest.mark.parametrize(
    ("root", "lines"),
    [
        (task("peer", task("admin")), ["  peer", "    admin"]),
        (task("main", task("admin")), ["  main", "    admin"]),
        (task("main", task("peer"), task("peer")), ["  peer", "  peer", "  rest of the process"]),
    ],
    ids=["only a peer", "no peer", "two peers"],
)
def test_embedded_peers_are_printed_once(root, lines):
    assert list(format_tasks(root)) == lines
