"""One scenario on one file system: it records the disks, cuts the recording, and verifies each restart."""

import collections
import contextlib
import os
import random
import re
import shutil
import subprocess
import tempfile
from pathlib import Path
from time import monotonic as now

from tests.compatibility.interop.power_loss.servers import Failure, Ledger, Servers
from tests.kit.launcher import WITHIN_S
from trioquorum.server.storage.advice import TORN_FLUSH_TEXT
from trioquorum.server.storage.log_format import RECORD_HEADER_BYTES, SECTOR_BYTES

EVENTS = r"torn_tail_cut|disk_full|log_truncated|data_quarantined|damage_found|data_untrusted|\bSNAP\b|\bTRUNC\b"


class Trial:
    """One scenario on one file system."""

    def __init__(self, options, disks, fs, name, deadline):
        self.deadline = deadline
        self.options, self.disks, self.fs, self.name = options, disks, fs, name
        self.cuts, self.seen, self.failures = collections.Counter(), collections.Counter(), []
        self.distinct, self.servers = set(), None

    def begin(self, kind, disk_count=0, **settings):
        if self.servers:
            self.servers.kill()
        self.servers = Servers(self.options.program, self.disks, kind, settings)
        self.disks.format(self.fs, disk_count or self.servers.disk_count)
        self.slow_down()
        self.ledger, self.phases = Ledger(), []
        return self.servers, self.ledger

    def slow_down(self):
        self.disks.call("set_delays", self.options.write_ms / 1000, 0.001)

    @contextlib.contextmanager
    def phase(self, name):
        start = now()
        yield
        self.phases.append((name, start, now()))

    def count_events(self):
        self.seen.update(set(re.findall(EVENTS, "".join(map(self.servers.log, self.servers.ids)))))

    def moments(self, events, start, end):
        """Return the times to cut at, shuffled: just before each flush completes, and before some writes."""
        found = [at for at, _, blocks in events if start <= at <= end and (not blocks or random.random() < 0.1)]
        return random.sample(found, len(found))

    @contextlib.contextmanager
    def judging(self, label, detail=""):
        try:
            yield
        except Failure as failure:
            line = f"{self.name} on {self.fs}, {label}{detail}: {failure}".replace(str(self.disks.top), "")
            self.failures.append(line)
            if self.name != "control":
                print("  FAULT", line, flush=True)
            if self.options.keep and self.name != "control":
                self.servers.kill()
                kept = Path(tempfile.mkdtemp(prefix=f"{self.name}-{self.fs}-", dir=self.options.keep))
                (kept / "fault").write_text(line + "\n")
                with contextlib.suppress(OSError):
                    shutil.copytree(self.disks.top, kept, dirs_exist_ok=True, ignore=shutil.ignore_patterns("*.img"))
        self.count_events()

    @contextlib.contextmanager
    def cut(self, label, recording, moment, mode=None, seed=None):
        mode = mode or random.choice(self.options.modes.split(","))
        self.servers.kill()
        self.servers.clear_logs()
        self.disks.boot(recording, moment, mode, seed or random.random())
        (self.disks.paths[0] / "ballast").unlink(missing_ok=True)
        self.label = label
        self.cuts[label] += 1
        self.seen["unfinished snapshot"] += any(self.disks.top.glob("disk?/lib/data/version-2/tmp.snapshot*"))
        with self.judging(label, f", unflushed blocks kept: {mode}"):
            yield

    def verify(self, ledger):
        """Start the servers, which must have every write in ``ledger`` and accept more."""
        try:
            self._start_and_verify(ledger)
        except Failure as failure:
            blocked = [n for n in self.servers.ids if self._has_ambiguous_hole(n)]
            if not blocked or str(failure).startswith("LOST"):
                raise
            self.servers.kill()
            for n in blocked:
                self._truncate_as_advised(n)
            self._verify_after_truncation(ledger)

    def _verify_after_truncation(self, ledger):
        """If a truncated server has the most data, the runbook's next step is to run ``recover`` there."""
        servers = self.servers
        servers.clear_logs()
        try:
            self._start_and_verify(ledger)
        except Failure as failure:
            best = re.search(r"server (\d) has the most recent data", "".join(map(servers.log, servers.ids)))
            if not best or str(failure).startswith("LOST"):
                raise
            servers.kill()
            servers.run("recover", servers.data(int(best[1]) - 1), "--yes")
            self._start_and_verify(ledger)

    def _has_ambiguous_hole(self, n):
        """Return True if server ``n`` has reported a hole that it need not recognize as an unfinished flush."""
        log = self.servers.log(n)
        if TORN_FLUSH_TEXT not in log or "damage_repaired" in log or "forceSync" in self.servers.settings:
            return False
        holes = re.findall(r"(log\.[0-9a-f]+) is damaged: no valid record at offset (\d+)", log)
        return not any(self._has_stale_sector(n, name, int(at)) for name, at in holes)

    def _has_stale_sector(self, n, name, at):
        """Return True if the log ``name`` has the evidence of an unfinished flush at offset ``at``.

        The evidence is a sector that ends with zeros where a record's header should be
        (``server/storage/torn_flush.py``). If the disk wrote that sector and left out a later one, the hole looks like
        a lost block.
        """
        disk = 1 if self.servers.kind == "split" else n
        with (self.servers.data(disk) / "version-2" / name).open("rb") as file:
            rest_of_sector = os.pread(file.fileno(), -at % SECTOR_BYTES, at)
        return len(rest_of_sector) >= RECORD_HEADER_BYTES and not any(rest_of_sector)

    def _truncate_as_advised(self, n):
        command = [self.options.program, "log", "verify", self.servers.data(n)]
        advice = subprocess.run(command, capture_output=True, text=True, timeout=WITHIN_S, check=False).stderr
        if not (found := re.search(r"`trioquorum (log truncate [^`]+)`", advice)):
            raise Failure(f"NO REMEDY from log verify: {advice}")
        self.servers.run(*found[1].split())
        self.seen["truncated as advised"] += 1

    def _start_and_verify(self, ledger):
        """Two of three servers may come up before the third, so that the election cannot rely on it."""
        servers = self.servers
        order = random.sample(servers.ids, len(servers.ids))
        self.distinct.update(each[1:3] for each in ledger.acks)
        servers.start(order[:2])
        if order[2:] and ledger.acks and random.random() < 0.5:
            try:
                servers.retry(order[0], ledger.verify, 10)
                self.seen["two served"] += 1
            except Failure as failure:
                if "NO SERVICE" not in str(failure):
                    raise
                self.seen[f"two waited in {self.label}"] += 1
        servers.start(order[2:])
        for n in order:
            servers.retry(n, ledger.verify)
        servers.write(ledger, 3)

    def cut_phases(self, count, again=0.3):
        """Cut the recording in each phase in turn. Cut some of the recoveries too."""
        events = self.disks.call("save", "run")
        self.count_events()
        phases = [(name, self.moments(events, start, end), end) for name, start, end in self.phases]
        phases = [each for each in random.sample(phases, len(phases)) if re.search(self.options.phase, each[0])]
        for n in range(count):
            label, moments, end = phases[n % len(phases)]
            recording, moment, ledger = "run", moments.pop() if moments else end, self.ledger
            while now() < self.deadline or not self.cuts:
                ledger, failures = ledger.before(moment), len(self.failures)
                with self.cut(label, recording, moment):
                    start = now()
                    self.verify(ledger)
                if len(self.failures) > failures or random.random() >= again:
                    break
                label = recording = "recovery"
                moment = [*self.moments(self.disks.call("save", recording), start, now()), now()][0]
