"""Every offline command, on every layout, with damaged and stray files, yields all data or refuses with usable advice.

After a refusal the files must be unchanged. The test then does what the message says, and repeats the command. Only
`log truncate` and `recover`, when advised, may lose data, and what remains must be a prefix of the writes.
"""

import re
import shlex
import shutil
from itertools import product

import pytest
import trio

from tests.kit.command_line import run
from tests.kit.samples import sample
from tests.protocol.recovery.disks import WRITES, disk_states
from tests.tools.backup.directories import listing
from trioquorum.server.storage.layout import Layout, record_layout
from trioquorum.server.storage.log_format import HEADER, parse_records
from trioquorum.server.storage.snapshot_files import LOG, SNAPSHOT, sorted_by_zxid
from trioquorum.tools.backup.directory import load_directory

LAYOUTS = ("one", "two recorded", "two moved together", "two of an earlier version", "ZooKeeper one", "ZooKeeper two")


def name_of(files, prefix, index):
    return sorted_by_zxid(files, prefix)[index][1]


def change(prefix, index, edit):
    def damage(files):
        name = name_of(files, prefix, index)
        files[name] = edit(files[name])

    return damage


def remove(prefix, index):
    return lambda files: files.pop(name_of(files, prefix, index))


def flip(data):
    return data[:60] + bytes([data[60] ^ 1]) + data[61:]


def zero_first_record(data):
    return data[: len(HEADER)] + bytes(40) + data[len(HEADER) + 40 :]


DAMAGE = {
    "none": lambda _: None,
    "bit in the newest snapshot": change(SNAPSHOT, -1, flip),
    "newest snapshot cut": change(SNAPSHOT, -1, lambda data: data[:-30]),
    "newest snapshot empty": change(SNAPSHOT, -1, lambda _: b""),
    "newest snapshot missing": remove(SNAPSHOT, -1),
    "bit in the oldest log": change(LOG, 0, flip),
    "bit in the newest log": change(LOG, -1, flip),
    "zeros in the oldest log": change(LOG, 0, zero_first_record),
    "zeros in the middle log": change(LOG, -2, zero_first_record),
    "middle log missing": remove(LOG, -2),
    "middle log and newest snapshot missing": lambda files: (remove(LOG, -2)(files), remove(SNAPSHOT, -1)(files)),
    "newest log missing": remove(LOG, -1),
    "newest log empty": change(LOG, -1, lambda _: b""),
}
LOST_TAILS = ("newest log missing", "newest log empty")
"""ZooKeeper's files do not show these."""

STRAYS = {
    "none": lambda _: {},
    "snapshot named by date": lambda files: {"snapshot.20261227": files[name_of(files, SNAPSHOT, 1)]},
    "snapshot named by time": lambda files: {"snapshot.202612271200": files[name_of(files, SNAPSHOT, 1)]},
    "partial copies": lambda files: {f"{name}.part": data[:50] for name, data in files.items()},
    "log named by time": lambda files: {"log.202612271200": files[name_of(files, LOG, 0)]},
}


class Site:
    """One server's directories, and the operator who runs commands on them."""

    def __init__(self, top, layout, damage, stray):
        files = dict(disk_states()["current"].files)
        self.last_zxid = parse_records(files[name_of(files, LOG, -1)], len(HEADER), whole=True).records[-1][0]
        strays = STRAYS[stray](files)
        DAMAGE[damage](files)
        if "ZooKeeper" in layout:
            del files["origin"], files["complete"]
        self.top, self.options, self.accepted_loss = top, [], False
        self._lay_out(top / "srv", layout, files | strays)
        if "moved" in layout:
            (top / "srv").rename(top / "moved")
            self.data, self.logs = top / "moved/data", top / "moved/logs"

    def _lay_out(self, home, layout, files):
        self.data, self.logs = home / "data", home / ("logs" if "two" in layout else "data")
        folders = Layout(self.data / "version-2", self.logs / "version-2")
        for folder in folders.directories:
            folder.mkdir(parents=True)
        for name, data in files.items():
            ((folders.logs if name.startswith((LOG, "complete")) else folders.snapshots) / name).write_bytes(data)
        if layout in LAYOUTS[:3]:
            record_layout(folders)

    def state(self):
        return {name: data for name, data in listing(self.top).items() if not name.endswith(".lock")}

    def run(self, *words):
        """Run a command until it succeeds, following the advice of each refusal. Return its output."""
        for _ in range(5):
            before = self.state()
            code, out, err = run(*words, *self.options)
            if not code:
                return out
            assert self.state() == before, "a refused command changed files"
            self.follow(out + err)
        raise AssertionError(f"the advice does not help: {out}{err}")

    def follow(self, message):
        if "specify the log directory" in message:
            assert not self.options, message
            self.options = ["--log-dir", self.logs]
        elif found := re.search(r"(log\.\w+) is misnamed: .* move it out", message):
            (self.logs / "version-2" / found[1]).unlink()
        else:
            found = re.search(r"`trioquorum ((?:log verify|log truncate|purge|recover) [^`]+)`", message)
            assert found, f"no advice in: {message}"
            words = shlex.split(found[1])
            code, out, err = run(*words, *["--go"] * (words[0] == "recover"))
            self.accepted_loss |= "truncate" in words or "recover" in words
            if code:
                assert "verify" in words, f"the advised command fails: {out}{err}"
                self.follow(out + err)
            elif words[0] == "recover":
                self.options, self.logs = [], self.data

    def check(self, paths):
        kept = [path for path in WRITES if path in paths]
        assert kept == list(WRITES[: len(kept)] if self.accepted_loss else WRITES)

    def check_directory(self, data_dir, log_dir=None):
        self.check(trio.run(load_directory, data_dir, log_dir).tree.nodes)


def backup(site):
    site.run("backup", site.top / "saved", "--data-dir", site.data)
    assert run("restore", site.top / "saved", site.top / "new")[0] == 0
    site.check_directory(site.top / "new")


def import_(site):
    out = site.run("import", site.data, "--to", site.top / "new")
    site.accepted_loss |= "\nloss: " in out
    assert bool(trio.run(load_directory, site.top / "new").loss) == ("\nloss: " in out)
    site.check_directory(site.top / "new")


def recover(site):
    site.accepted_loss |= "incomplete: " in site.run("recover", site.data, "--go")
    site.check_directory(site.data)


def purge(site):
    site.run("purge", site.data, "--keep", 1)
    site.check_directory(site.data, site.logs)


def verify(site):
    site.run("log", "verify", site.data)
    site.check_directory(site.data, site.logs)


def truncate(site):
    for _ in range(2):
        code, _, err = run("log", "truncate", site.data, "--to", hex(site.last_zxid), *site.options)
        if "specify the log directory" in err:
            site.follow(err)
    if code:
        verify(site)
    else:
        site.check_directory(site.data, site.logs)


def past(site):
    for _ in range(2):
        code, out, err = run("ls", "/", "--at", hex(site.last_zxid), "--data-dir", site.data, *site.options)
        if "specify the log directory" in err:
            site.follow(err)
    if not code:
        site.check({f"/{name}" for name in out.split()})


COMMANDS = {command.__name__: command for command in (backup, import_, recover, purge, verify, truncate, past)}


def cases():
    """Return all combinations. CI runs every command on every intact layout, and a sample of the others."""
    everything = [
        case
        for case in product(COMMANDS, LAYOUTS, DAMAGE, STRAYS)
        if not ("ZooKeeper" in case[1] and case[2] in LOST_TAILS)
    ]
    intact = [case for case in everything if case[2:] == ("none", "none")]
    return sample(everything, quick=intact, long=100)


@pytest.mark.sampled(26)
@pytest.mark.slow
@pytest.mark.parametrize(("command", "layout", "damage", "stray"), cases())
def test_command_keeps_all_data_or_gives_working_advice(command, layout, damage, stray, tmp_path):
    COMMANDS[command](Site(tmp_path, layout, damage, stray))


@pytest.mark.parametrize("copy", ["srv/copy", "elsewhere/data", "srv/data/version-2.old"])
@pytest.mark.parametrize("words", [("purge", "--keep", 1), ("log", "truncate", "--to", "0x100000003")])
def test_copy_of_a_data_directory_never_leads_to_the_logs_of_the_original(copy, words, tmp_path):
    site = Site(tmp_path, "two recorded", "none", "none")
    shutil.copytree(site.data / "version-2" if "version-2" in copy else site.data, tmp_path / copy)
    before = site.state()
    code, _, err = run(*words, tmp_path / copy)
    assert (code, "moved or copied" in err, site.state()) == (3, True, before)


def test_copy_of_both_directories_is_independent_of_the_original(tmp_path):
    site = Site(tmp_path, "two recorded", "none", "none")
    shutil.copytree(tmp_path / "srv", tmp_path / "copy")
    before = listing(tmp_path / "srv")
    assert run("purge", tmp_path / "copy/data", "--keep", 1)[0] == 0
    assert listing(tmp_path / "srv") == before != listing(tmp_path / "copy")
    site.check_directory(tmp_path / "copy/data")


@pytest.mark.parametrize("layout", ["two recorded", "ZooKeeper two"])
def test_unmounted_log_directory_is_refused(layout, tmp_path):
    site = Site(tmp_path, layout, "none", "none")
    shutil.rmtree(site.logs / "version-2")
    for options in ((), ("--log-dir", site.logs)):
        code, _, err = run("backup", tmp_path / "saved", "--data-dir", site.data, *options)
        assert (code, "--log-dir" in err) == (3, True)


def test_mismatched_and_swapped_directories_are_refused(tmp_path):
    one, other = (Site(tmp_path / name, "two recorded", "none", "none") for name in "ab")
    assert "the logs of another server" in run("purge", one.data, "--log-dir", other.logs)[2]
    assert f"specify its data directory, which was {one.data}" in run("purge", one.logs)[2]


def test_recover_uses_the_log_directory_of_every_survivor(tmp_path):
    sites = [Site(tmp_path / name, "two recorded", "none", "none") for name in "ab"]
    assert run("recover", *(site.data for site in sites), "--go")[0] == 0
    for site in sites:
        site.check_directory(site.data)
        assert not (site.logs / "version-2").exists()


def test_dry_runs_change_nothing(tmp_path):
    site = Site(tmp_path, "two recorded", "none", "none")
    assert run("backup", tmp_path / "saved", "--data-dir", site.data)[0] == 0
    before = listing(tmp_path)
    code, out, _ = run("log", "truncate", site.data, "--to", "0x100000003", "--dry-run")
    assert (code, "would shorten log.100000001\nwould remove log." in out) == (0, True)
    code, out, _ = run("restore", tmp_path / "saved", tmp_path / "new", "--dry-run")
    assert (code, "would begin at" in out) == (0, True)
    assert run("restore", tmp_path / "saved", site.data, "--dry-run")[0] == 3
    assert (listing(tmp_path), (tmp_path / "new").exists()) == (before, False)


@pytest.mark.parametrize("zxid", ["100000005", "0x5", "0x100000fff", "0x200000000", "-1", "1_0", "0b1", "010"])
def test_truncate_refuses_a_zxid_that_does_not_exist(zxid, tmp_path):
    site = Site(tmp_path, "one", "none", "none")
    before = site.state()
    assert (run("log", "truncate", site.data, f"--to={zxid}")[0], site.state()) == (2, before)
