"""Cuts during and after the commands that write files.

After exit code 0, the result must be complete. After a cut in the middle, the old data or a second run must work.
"""

import random
import re
import signal
from functools import partial
from time import monotonic as now

from tests.compatibility.interop.power_loss.servers import Failure, Ledger


def cut_commands(trial, kind):
    """Run each command on the same prepared disks, and cut its recording at the end and in the middle."""
    checker, servers = CommandChecker(trial, kind), trial.servers
    cases = checker.list_cases()
    for name, command, check in random.sample(cases, len(cases)):
        if (now() > trial.deadline and trial.cuts) or not re.search(trial.options.phase, name):
            continue
        servers.kill()
        trial.disks.boot("prepared", now(), "all")
        if name == "export":
            servers.start()
            servers.wait()
        elif name == "restore":
            checker.move_data()
        start, checker.command = now(), command
        servers.run(*command)
        end, events = now(), trial.disks.call("save", "run")
        with trial.cut(f"after {name}", "run", end, "none"):
            check(finished=True)
        for moment in trial.moments(events, start, end)[: max(trial.options.cuts // len(cases), 1)]:
            with trial.cut(f"during {name}", "run", moment):
                check(finished=False)


class CommandChecker:
    """Prepares a stopped server and a first backup, and checks the disks after a cut of ``command``."""

    def __init__(self, trial, kind):
        servers, ledger = trial.begin(kind, 3, **{"autopurge.purgeInterval": 0})
        self.trial, self.run, self.command = trial, servers.run, ()
        self.data, self.out = servers.data(0), trial.disks.paths[2]
        servers.start()
        servers.write(ledger, 6, large=True, batch=3)
        servers.write(ledger, 200)
        self.early_acks = list(ledger.acks)
        servers.write(ledger, 150)
        self.acks = ledger.acks
        servers.kill(None, signal.SIGTERM)
        self.run("backup", self.out / "rotated", "--keep", 1, "--data-dir", self.data)
        (self.out / "empty").mkdir()
        (self.first_backup,) = (self.out / "rotated").glob("*Z")
        trial.disks.unmount()
        trial.disks.call("save", "prepared")

    def list_cases(self):
        """Return the name, the arguments and the check of each command."""
        data, out, zxid = self.data, self.out, hex(self.early_acks[-1][4])
        source, new, empty = ("--data-dir", data), out / "a/b/new", out / "empty"
        return [
            ("backup", ("backup", new, *source), partial(self.check_backup, new)),
            ("backup into a directory", ("backup", empty, *source), partial(self.check_backup, empty)),
            ("backup --keep", ("backup", out / "rotated", "--keep", 1, *source), self.check_rotation),
            ("export", ("export", "/", out / "tree.json", "--no-types"), self.check_export),
            ("restore", ("restore", self.first_backup, data), self.check_restore),
            ("recover", ("recover", data, "--yes"), partial(self.check_data, self.acks, "*recovery*")),
            ("truncate", ("log", "truncate", data, "--to", zxid), partial(self.check_data, self.early_acks, "*trunc*")),
            ("purge", ("purge", data, "--keep", 1), partial(self.check_data, self.acks, None)),
        ]

    def move_data(self):
        for n in range(self.trial.servers.disk_count):
            (self.trial.servers.data(n) / "version-2").rename(self.trial.disks.paths[n] / "before-restore")

    def check_backup(self, folder, *, finished):
        if not finished and not (folder / "backup.json").exists():
            self.run(*self.command)
        self.move_data()
        self.run("restore", folder, self.data)
        self.trial.verify(Ledger(self.acks))

    def check_rotation(self, *, finished):
        found = sorted((self.out / "rotated").glob("*Z"))
        if not found or (finished and found == [self.first_backup]):
            raise Failure("MISSING: the backup is gone")
        self.check_backup(found[-1], finished=True)
        self.run(*self.command)

    def check_export(self, *, finished):
        if (file := self.out / "tree.json").exists():
            if missing := {each[1][1:] for each in self.acks} - set(re.findall(r"n\d+", file.read_text())):
                raise Failure(f"LOST: the export lacks {len(missing)} znodes")
        elif finished:
            raise Failure("MISSING: the exported file is gone")

    def check_restore(self, *, finished):
        if not finished and (self.trial.disks.paths[0] / "before-restore").exists():
            self.run(*self.command)
        self.trial.verify(Ledger(self.acks))
        if finished and not (self.data / "restored-epoch").exists():
            raise Failure("MISSING: the restore was undone")

    def check_data(self, acks, copy, *, finished):
        """Check that the data has exactly ``acks``, and that the old data is in a directory that matches ``copy``."""
        if not finished and random.random() < 0.5:
            self.run(*self.command)
            finished = True
        self.trial.verify(Ledger(acks))
        if finished and copy and not any(self.data.glob(f"{copy}/snapshot.*")):
            raise Failure("MISSING: the copy of the old data is gone")
        if finished and acks != self.acks and self.acks[len(acks)][1][1:] in self.run("ls", "/").split():
            raise Failure("MISSING: the truncation was undone")
