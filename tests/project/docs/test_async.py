"""The programs of the pages on async code and on lost locks do what the pages say."""

import sys
from pathlib import Path

import pytest

from tests.kit.launcher import checkout_variables, wait_until
from tests.project.docs.pages import blocks, steps
from tests.project.docs.user import User, expect
from trioquorum.client.blocking import Client

pytestmark = [pytest.mark.realtime, pytest.mark.slow, pytest.mark.timeout(180)]

PAGES = ("ops/docs/async.md", "ops/docs/lost-locks.md")
SHOWN = dict(steps("".join(text for page in PAGES for text in blocks(page, "console"))))


@pytest.fixture
def user(tmp_path, zookeeper):
    user = User(tmp_path, Path(sys.executable).parent)
    user.env |= checkout_variables()
    for program in (text for page in PAGES for text in blocks(page, "python")):
        user.save(program.replace("127.0.0.1:2181", zookeeper.hosts))
    return user


@pytest.mark.parametrize("start", ["asyncio.run(main())", "import trio; trio.run(main)"])
def test_the_first_program_runs_on_both_libraries(user, start):
    user.save((user.directory / "async_lock.py").read_text().replace("asyncio.run(main())", start))
    assert user.run("python async_lock.py") == SHOWN["python async_lock.py"]


def test_the_worker_cleans_up_after_a_loss_and_works_again(user, zookeeper):
    def wait_for_updates():
        """Wait until the current holder has updated both znodes, and return its session."""
        (name,) = client.get_children("/locks/feeds")
        holder = client.exists(f"/locks/feeds/{name}")

        def is_updated(path):
            return (stat := client.exists(path)) and stat.version > 0 and stat.mzxid > holder.czxid

        wait_until("both znodes are updated", lambda: is_updated("/feeds/news") and is_updated("/feeds/weather"))
        return holder.ephemeral_owner

    with Client(zookeeper.hosts) as client, user.start("python async_worker.py") as worker:
        expect(worker, SHOWN["python async_worker.py"])
        zookeeper.expire(wait_for_updates())
        expect(worker, "cleaned up\nthe lock was lost\nworking\n")
        wait_for_updates()


def test_the_scheduler_runs_its_job(user):
    """``test_holders_during_faults.py`` checks that the scheduler stops in time."""
    pytest.importorskip("apscheduler")
    with user.start("python scheduled.py") as leader:
        expect(leader, "reporting\n")


def test_the_protected_cleanup_runs(user):
    """``tests/client/test_protected_cleanup.py`` cancels it."""
    assert user.run("python -W error protected_cleanup.py") == "working\n"
