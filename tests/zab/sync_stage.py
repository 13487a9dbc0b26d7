"""The interpreter of the scripts that test how a leader plans to synchronize a learner."""

from collections.abc import Callable

from tests.protocol.scripts.runner import Command
from tests.zab.kit import payload, show, show_all, zx
from trioquorum.zab.sync_plan import DiskRecords, Record, SyncView, plan_sync, should_read_log


def records(text: str) -> list[Record]:
    """Parse a list of records such as ``2,3,5..8``, or with epochs ``1.1,1.2``."""
    found: list[Record] = []
    for part in filter(None, text.split(",")):
        first, _, last = part.partition("..")
        found += [(zxid, payload(zxid)) for zxid in range(zx(first), zx(last or first) + 1)]
    return found


def sync_stage() -> Callable[[Command], str]:
    view = SyncView(last_processed=0, committed=[])
    disk: list[Record] | None = None

    def run(command: Command) -> str:
        nonlocal view, disk
        if command.name == "leader":
            committed, force = records(command.options.get("C", "")), "snapshots" in command.words
            view = SyncView(last_processed=zx(command.options["L"]), committed=committed, force_snapshot=force)
            disk = records(command.options["T"]) if "T" in command.options else None
            return ""
        peer = zx(command.words[0])
        wanted = should_read_log(peer, view)
        plan = plan_sync(peer, view, DiskRecords(disk) if wanted and disk is not None else None)
        assert all(data == payload(zxid) for zxid, data in plan.proposals)
        source = " (disk)" if wanted and disk is not None else ""
        reason = f" ({plan.reason.name})" if plan.reason else ""
        first = f"{show(peer)}{source}: {plan.mode} {show(plan.zxid)}{reason}"
        return f"{first}, {show_all(zxid for zxid, _ in plan.proposals)}, forward from {show(plan.current)}"

    return run
