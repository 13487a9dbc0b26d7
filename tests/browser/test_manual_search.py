"""The search of the built manual finds the right page for a reader's question."""

import subprocess
from pathlib import Path
from urllib.parse import quote

import pytest

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

QUESTIONS = {
    "What happens to my lock in a partition?": "tasks/lock",
    "run one celery beat": "tasks/scheduler",
    "How do I reload configuration when it changes?": "tasks/reload-configuration",
    "How do I discover services?": "tasks/service-discovery",
    "What is an ephemeral node?": "concepts",
    "How many servers, on what hardware?": "production",
    "How do I back up?": "backup",
    "How do I upgrade?": "restart",
    "How do I replace a dead server?": "resize",
    "How do I turn on TLS?": "tls",
    "How do I require a password?": "passwords",
    "my disk is full": "runbook",
    "maxClientCnxns": "configuration",
    "torn_tail_cut": "log-events",
    "Lock.acquire": "api/locks",
}


@pytest.fixture(scope="module")
def search(browser, tmp_path_factory):
    """Build the manual, and return a function that gives the links of a query's first five results."""
    pytest.importorskip("furo", reason="needs the extra docs")
    site = tmp_path_factory.mktemp("manual")
    subprocess.run([Path(__file__).parents[2] / "ops/manual", site], check=True)
    page = browser.new_page()

    def search(query):
        page.goto(f"{(site / 'html/search.html').as_uri()}?q={quote(query)}")
        return [link.get_attribute("href") for link in page.locator("#search-results a").all()[:5]]

    return search


@pytest.mark.parametrize("question", QUESTIONS)
def test_right_page_is_among_the_first_five(search, question):
    assert QUESTIONS[question] in [link.partition(".html")[0] for link in search(question)]


def test_unknown_word_is_ignored(search):
    assert search("xyzzy") == []
    assert search("xyzzy backup") == search("backup") != []
