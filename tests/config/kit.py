"""Helpers of the configuration tests: sample files, and the membership of a server that starts on them."""

from trioquorum.events import DynamicFileNotWritten, Events, MembershipKept
from trioquorum.server.peer.membership.members import Members
from trioquorum.server.storage.epochs import Membership
from trioquorum.server.storage.memory_disk import MemoryDisk
from trioquorum.zab.reconfig import parse_config

THREE = """
[ensemble]
tick_time_ms = 500
four_letter_words = ["ruok"]

[limits]
snap_count = 7

[[peer]]
id = 3
quorum = "tcp://127.0.0.1:2883"
election = "tcp://127.0.0.1:3883"
role = "observer"

[[peer]]
id = 1
quorum = "tcp://127.0.0.1:2881"
election = "tcp://127.0.0.1:3881"
client = "tcp://127.0.0.1:2181"
admin = "http://127.0.0.1:8081"

[[peer]]
id = 2
quorum = "tcp://[::1]:2882"
election = "ws://h2:3882"
client = "tcp://[::]:2181"
observer_master = "tcp://[::1]:2892"
weight = 2
"""

FIRST, SECOND, THIRD = 0x100000000, 0x100000005, 0x200000003


def versioned(lines, version):
    return parse_config(f"{lines}\nversion={version:x}")


def write_files(directory, members, static="clientPort=2181\n", dynamic=None):
    (directory / "myid").write_text("1")
    if dynamic:
        (directory / dynamic).write_text(members)
        members = f"dynamicConfigFile={(directory / dynamic).as_posix()}\n"
    settings = f"# ours\ninitLimit=10\nsyncLimit=5\nreconfigEnabled=true\ndataDir={directory.as_posix()}\n"
    (directory / "zoo.cfg").write_bytes(f"{settings}{static}{members}".encode())
    return directory / "zoo.cfg"


class Listeners:
    """Stands in for the election and the client ports, which these tests do not run."""

    def __getattr__(self, name):
        return self

    def __call__(self, *arguments, **options):
        pass


async def start(config, disk=None):
    """Start the membership of a server as ``server/peer/run.py`` does; by default, its data directory is empty."""
    events = []
    members = Members(
        config, await Membership.load(disk or MemoryDisk(), config.quorum_config()), Events(events.append)
    )
    await members.reconcile_files()
    members.attach(Listeners(), Listeners())
    return members, events


def warnings_in(events):
    return [event for event in events if isinstance(event, (DynamicFileNotWritten, MembershipKept))]
