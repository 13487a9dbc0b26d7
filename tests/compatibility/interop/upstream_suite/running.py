"""Runs test classes in JVMs of their own, and keeps the results of each finished class."""

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import trio

from tests.compatibility.interop.upstream_suite import building
from tests.compatibility.interop.upstream_suite.results import (
    ALL_METHODS,
    EXCLUDED,
    INTENDED,
    OURS,
    REFEREE,
    WHOLE_CLASS,
    count,
    failed_methods,
    method_of,
    read_results,
    simple_name,
)

TEST_TIMEOUT_S = 300
CLASS_TIMEOUT_S = 3600
EXIT_AFTER_TEST_TIMEOUT = 3

OPENS = [f"--add-opens=java.base/java.{name}=ALL-UNNAMED" for name in ("lang", "util", "util.concurrent", "net")]
FULL_JIT = ["-XX:TieredStopAtLevel=4"]
"""For classes that generate RSA keys, which takes minutes without the optimizing compiler."""
SUPER_USER = "-Dzookeeper.DigestAuthenticationProvider.superDigest=super:D/InIHSb7yEEbrWz8b9l71RjZJU="
"""The digest of super:test, which ZooKeeper's build sets for all its tests."""


async def run_suite(selected, out, *, jobs=1):
    """Run ``selected``, which maps classes to a pattern of methods, and then the failures with the referee."""
    suite = Suite(out)
    limiter = trio.CapacityLimiter(jobs)

    async def compare(name, methods, *, task_status):
        async with limiter:
            task_status.started()
            await suite.run_class(OURS, name, methods)
            if failed := failed_methods(name, read_results(out / OURS / f"{name}.tsv")):
                await suite.run_class(REFEREE, name, methods if failed == ALL_METHODS else failed)

    async with trio.open_nursery() as nursery:
        for name, methods in selected.items():
            await nursery.start(compare, name, methods)
    return count(out, selected)


class Suite:
    """Writes ``SERVER/CLASS.tsv`` (the outcome of each test) and ``SERVER/CLASS.log`` below ``out``."""

    def __init__(self, out):
        self._out = out
        self._isolation = _isolation()
        self._jars = building.jars()

    async def run_class(self, server, name, methods):
        """Run the methods of a class that match the pattern ``methods``, unless their results are already there."""
        final, partial, selection, log = (
            self._out / server / f"{name}.{suffix}" for suffix in ("tsv", "partial", "selection", "log")
        )
        if final.exists() and selection.read_text() in (methods, ALL_METHODS):
            return
        final.parent.mkdir(parents=True, exist_ok=True)
        final.unlink(missing_ok=True)
        partial.write_text("")
        log.write_text("")
        began = time.monotonic()
        problem = f"timeout after {CLASS_TIMEOUT_S} s"
        with trio.move_on_after(CLASS_TIMEOUT_S):
            code = await self._run_methods(server, name, methods, partial)
            problem = f"exit code {code}" if code else "" if read_results(partial) else "no tests"
        if problem:
            partial.write_text(f"{partial.read_text()}{WHOLE_CLASS}\tfailed\t0\t{problem}\n")
        selection.write_text(methods)
        partial.rename(final)
        outcomes = [outcome for outcome, _ in read_results(final).values()]
        counts = ", ".join(f"{outcomes.count(each)} {each}" for each in sorted(set(outcomes), reverse=True))
        print(f"{simple_name(name)} with {server}: {counts} in {time.monotonic() - began:.0f} s", file=sys.stderr)

    async def _run_methods(self, server, name, methods, results):
        """Run each method once, in a new JVM after every test that timed out. Return the last exit code."""
        skipped = {
            key.partition("#")[2]
            for key, reason in EXCLUDED.items()
            if key.startswith(f"{simple_name(name)}#") and "[" not in key and not reason.startswith(INTENDED)
        }
        code = EXIT_AFTER_TEST_TIMEOUT
        while code == EXIT_AFTER_TEST_TIMEOUT:
            done = {method_of(line.split("\t")[0]) for line in results.read_text().splitlines()}
            code = await self._launch(server, name, results, methods, "|".join(map(re.escape, skipped | done)))
        return code

    async def _launch(self, server, name, results, methods, skipped):
        log = results.with_suffix(".log")
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch, log.open("a") as output:
            Path(scratch, "hosts").write_text(_hosts(name))
            jvm = [*building.JVM, f"-Djdk.net.hosts.file={scratch}/hosts"]
            options = [*OPENS, "-Xmx512m", f"-Djava.io.tmpdir={scratch}", f"-Dbuild.test.dir={scratch}/build"]
            options += [f"-Dtest.data.dir={building.TEST_DATA}", "-cp", ":".join([str(building.CLASSES), *self._jars])]
            options += [SUPER_USER] if name.startswith("org.apache.zookeeper.") else []
            options += FULL_JIT if "SSL" in name else []
            runner = ["suite.Runner", name, results, str(TEST_TIMEOUT_S), methods, skipped]
            process = await trio.lowlevel.open_process(
                [*self._isolation, *jvm, *options, *runner],
                env={**_environment(), "SUITE_COMMAND": "\n".join(self._command(server, jvm)), "SUITE_LOG": str(log)},
                cwd=scratch,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
                umask=0o077,  # The server warns about files that others can read.
            )
            try:
                return await process.wait()
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                with trio.CancelScope(shield=True):
                    await process.wait()

    def _command(self, server, jvm):
        """Return the command that starts a server when the path of a ``zoo.cfg`` is appended."""
        if server == OURS:
            return [sys.executable, "-m", "trioquorum", "serve", "--config"]
        jars = ":".join(jar for jar in self._jars if not re.search(r"-tests\.jar$|/curator-[^/]*$", jar))
        return [*jvm, "-Xmx256m", "-cp", jars, "org.apache.zookeeper.server.quorum.QuorumPeerMain"]


def _hosts(name):
    """Return the hosts file for the class ``name``."""
    # This class expects that the machine's name does not match a certificate for localhost, even by reverse lookup.
    separator = "\n127.0.1.1 " if simple_name(name) == "ClientSSLTest" else " "
    return f"127.0.0.1 localhost{separator}{socket.gethostname()}\n::1 ip6-localhost\n"


def _environment():
    """Return an environment in which servers, which run in another directory, import the same build as this process."""
    return {**os.environ, "PYTHONPATH": os.pathsep.join(str(Path(each).absolute()) for each in sys.path)}


def _isolation():
    """Return the command prefix for a network namespace with only loopback, so that no test reaches anything else."""
    for flags in ("-n", "-rn") if shutil.which("unshare") else ():
        prefix = ["unshare", flags, "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
        if subprocess.run([*prefix, "true"], capture_output=True, check=False).returncode == 0:
            return prefix
    raise building.SetupFailed("cannot create a network namespace; this needs unshare, ip, and root or user namespaces")
