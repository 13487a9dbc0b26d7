"""The client in processes that real libraries have changed. Each runs in its own process, and exports nothing."""

import os
import signal
import subprocess
import sys
import textwrap
import urllib.request
from types import SimpleNamespace

import pytest

from tests.kit.launcher import free_ports, wait_until
from trioquorum.client import blocking
from trioquorum.system.introspection.fork_hooks import is_uwsgi_worker_without_hooks

pytestmark = [pytest.mark.long, pytest.mark.realtime, pytest.mark.timeout(120)]

ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith(("SENTRY_", "OTEL_"))}

HOLDER = """
import asyncio, sys, threading
from trioquorum.client import connect_tcp, recipes

async def cancel_a_holder(client, to_thread):
    started, finish = threading.Event(), threading.Event()
    lock = recipes.Lock(client, "/lock", timeout=30)

    async def hold():
        async with lock:
            await to_thread(lambda: (started.set(), finish.wait(60)))

    holder = asyncio.create_task(hold())
    while not started.is_set():
        assert not holder.done(), holder.result()
        await asyncio.sleep(0.01)
    holder.cancel()
    await asyncio.sleep(0.2)
    holder.cancel()  # asgiref answers the first one by waiting for the thread.
    await asyncio.wait([holder], timeout=2)
    taken = await recipes.Lock(client, "/lock").acquire(blocking=False)
    finish.set()
    assert not taken, "two holders"
    async with lock:
        pass

async def main():
    async with connect_tcp(sys.argv[1]) as client:
        for to_thread in instrument():
            await cancel_a_holder(client, to_thread)

asyncio.run(main())
"""

INSTRUMENTS = {
    "sentry_sdk": """
        import anyio, sentry_sdk
        from sentry_sdk.integrations.asyncio import AsyncioIntegration
        sentry_sdk.init(auto_enabling_integrations=False, integrations=[AsyncioIntegration()])
        return asyncio.to_thread, anyio.to_thread.run_sync
    """,
    "opentelemetry.instrumentation.threading": """
        import anyio
        from opentelemetry import trace
        from opentelemetry.instrumentation.asyncio import AsyncioInstrumentor
        from opentelemetry.instrumentation.threading import ThreadingInstrumentor
        from opentelemetry.sdk.trace import TracerProvider
        trace.set_tracer_provider(TracerProvider())
        ThreadingInstrumentor().instrument()
        AsyncioInstrumentor().instrument()
        return asyncio.to_thread, anyio.to_thread.run_sync
    """,
    "asgiref": """
        from asgiref.sync import sync_to_async
        return [lambda work, shared=shared: sync_to_async(work, thread_sensitive=shared)() for shared in (True, False)]
    """,
}


def run(program, *arguments):
    command = [sys.executable, "-c", textwrap.dedent(program), *arguments]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=100, env=ENVIRONMENT, check=False)
    assert ran.returncode == 0, ran.stderr


@pytest.mark.parametrize("package", INSTRUMENTS)
def test_a_cancelled_holder_keeps_its_lock_for_its_thread(package, zookeeper):
    pytest.importorskip(package)
    run(f"def instrument():{INSTRUMENTS[package].rstrip()}\n{HOLDER}", zookeeper.hosts)


FROZEN = """
    import sys, time
    import freezegun, pytest, time_machine
    from tests.client.cells import run_on
    from trioquorum.client import TimedOut, blocking
    from trioquorum.testing import ZooKeeper

    async def times_out(api):
        async with api.enter(api.r.Lock(api.client, "/lock", timeout=30)):
            with pytest.raises(TimedOut):
                await api.do(api.r.Lock(api.client, "/lock").acquire(timeout=0.1))

    with ZooKeeper() as earlier, blocking.Client(earlier.hosts) as client:
        for freeze in freezegun.freeze_time("2020-01-01"), time_machine.travel(1_577_836_800, tick=False):
            with blocking.Lock(client, "/held") as handle, freeze, ZooKeeper(peers=3) as ensemble:
                assert time.time() == 1_577_836_800
                run_on("threads", ensemble.hosts, times_out)
                with pytest.raises(TimedOut):
                    blocking.Lock(client, "/held").acquire(timeout=0.1)
                handle.check()
        for backend in ("trio", "asyncio"):
            with time_machine.travel(0, tick=False):
                run_on(backend, earlier.hosts, times_out)
            with freezegun.freeze_time("2020-01-01"), pytest.raises(RuntimeError, match="freezegun has stopped"):
                run_on(backend, earlier.hosts, times_out)
        with freezegun.freeze_time("2020-01-01", real_asyncio=True):
            run_on("asyncio", earlier.hosts, times_out)
"""


def test_frozen_time_works_or_is_refused_at_once():
    pytest.importorskip("freezegun")
    pytest.importorskip("time_machine")
    run(FROZEN)


DJANGO_APP = """
import os
import django.conf, django.core.wsgi, django.db, django.http, django.urls
from trioquorum.client.blocking import Client, Election, Lock, NodeCache

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
django.conf.settings.configure(
    ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], SECRET_KEY="test", DEBUG=True, DATABASES={"default": database}
)
client = Client(os.environ["HOSTS"]).start()
cache, master = NodeCache(client, "/").start(), client.session

def query(handle):
    with django.db.connection.cursor() as cursor:
        return cursor.execute("select 1").fetchone()[0]

def view(request):
    with Lock(client, "/lock", timeout=30):
        facts = (client.session != master, Election(client, "/leader").run(query), cache.get("/") is not None)
    return django.http.HttpResponse(repr(facts))

urlpatterns = [django.urls.path("", view)]
application = django.core.wsgi.get_wsgi_application()
"""


@pytest.fixture
def uwsgi(tmp_path, zookeeper):
    """Start uWSGI with a Django application that opens its client before the fork; return its port and its log."""
    pytest.importorskip("django")
    (tmp_path / "app.py").write_text(DJANGO_APP)
    (port,), log, started = free_ports(1), tmp_path / "log", []

    def start():
        command = [sys.executable, "-c", "import pyuwsgi, sys; pyuwsgi.run(sys.argv[1:])", "--master", "--need-app"]
        command += ["--processes", "2", "--http-socket", f"127.0.0.1:{port}", "--module", "app"]
        command += ["--py-call-uwsgi-fork-hooks"]
        environment = ENVIRONMENT | {"HOSTS": f"localhost:{zookeeper.port}"}
        with log.open("w") as out:
            process = subprocess.Popen(command, cwd=tmp_path, env=environment, stderr=out, start_new_session=True)
        started.append(process)
        return port, log

    yield start
    for process in started:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def test_django_under_uwsgi_with_the_fork_hooks_that_the_manual_requires(uwsgi):
    port, log = uwsgi()
    wait_until("the workers have started", lambda: "spawned uWSGI worker 2" in log.read_text())
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for _ in range(4):
        with direct.open(f"http://127.0.0.1:{port}/", timeout=60) as response:
            assert response.read() == b"(True, 1, True)", log.read_text()
    assert "forked the worker" not in log.read_text()


def test_uwsgi_worker_without_hooks_is_recognized(monkeypatch):
    """Such a worker can crash at random, so a changed process id stands in for the fork."""
    monkeypatch.setitem(sys.modules, "uwsgi", SimpleNamespace())
    assert not is_uwsgi_worker_without_hooks()
    with monkeypatch.context() as patch:
        patch.setattr(os, "getpid", lambda: -1)
        assert is_uwsgi_worker_without_hooks()


def test_uwsgi_without_threads_is_refused(monkeypatch):
    """Current releases always have threads, so this stands in for the module of an older one."""
    monkeypatch.setitem(sys.modules, "uwsgi", SimpleNamespace(has_threads=0))
    with pytest.raises(RuntimeError, match="--enable-threads"):
        blocking.Client("127.0.0.1:1").start()
