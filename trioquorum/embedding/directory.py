"""Reads and records which member of which cluster a data directory belongs to.

The file ``cluster-member`` holds the owner's address, its server id, and the configuration with which its peer was
started. It is written before the peer starts, but binds the directory only once that holds data. The peer's own
``membership`` file supersedes the configuration after a resize. Directories of versions that could not resize have no
such file; their ``origin`` file has the list of members, and the server id is the position in it.

``load_state`` and ``record_plan`` must be called while no peer uses the disk.
"""

from pathlib import Path
from typing import Final

import msgspec

from trioquorum.config.server import DATA_FOLDER
from trioquorum.embedding.addresses import to_config, to_roster, uses_shared_ports
from trioquorum.embedding.membership import Plan, Report, Roster
from trioquorum.errors import ConfigError, StorageError
from trioquorum.server.storage.disk_interface import Disk
from trioquorum.server.storage.epochs import CURRENT, MEMBERSHIP_FILE, NEXT_MEMBERSHIP_FILE
from trioquorum.server.storage.provenance import Origin
from trioquorum.zab.quorum import QuorumConfig
from trioquorum.zab.reconfig import parse_config

MEMBER_FILE: Final = "cluster-member"
_ADVICE: Final = (
    "give each instance its own data_dir. If only the spelling has changed, restore it and keep the directory: "
    "a new address needs an empty data_dir, and gets the data only from a member that keeps its address"
)


class _MemberFile(msgspec.Struct, frozen=True):
    """JSON schema of ``cluster-member``. ``founds``: no cluster was known to exist when the file was written."""

    address: str
    server_id: int
    roster: Roster
    founds: bool


async def load_state(disk: Disk, name: str, me: str, wanted: tuple[str, ...]) -> Report:
    """Return the report of the instance ``me`` with the directory ``disk``, which error messages call ``name``.

    Raises:
        ConfigError: the directory holds the data of another member or another service.
        StorageError: a file cannot be read.
    """
    names = await disk.list()
    record = await _read_record(disk, name) if MEMBER_FILE in names else None
    origin = await Origin.load(disk, 0, 0)
    epoch = (await disk.read(CURRENT)).strip() if CURRENT in names else b"0"
    has_files = any(each.startswith(("log.", "snapshot.")) and each.split(".")[1] != "0" for each in names)
    if epoch == b"0" and not (has_files or origin.epoch or origin.committed):
        if record is None or record.founds or record.address != me:
            return Report(address=me, wanted=wanted)
        return Report(address=me, wanted=wanted, server_id=record.server_id, roster=record.roster)
    if record is not None and record.address != me:
        raise ConfigError(f"{name} holds the data of the member {record.address}, but this instance is {me}; {_ADVICE}")
    stored, pending = [await _read_config(disk, name, each, names) for each in (MEMBERSHIP_FILE, NEXT_MEMBERSHIP_FILE)]
    if record is None:
        record = _infer_record(name, me, wanted, [*origin.lists, *([stored] if stored else [])])
    roster = record.roster if stored is None or stored.version <= record.roster.version else to_roster(stored)
    return Report(
        address=me,
        wanted=wanted,
        has_data=True,
        cluster_id=origin.cluster_id if origin.epoch else 0,
        server_id=record.server_id,
        roster=roster,
        pending=to_roster(pending) if pending is not None and pending.version > roster.version else None,
    )


async def record_plan(disk: Disk, own: Report, plan: Plan) -> None:
    """Durably prepare the directory of ``own`` for a peer that runs by ``plan``.

    Raises:
        DiskFailed: a write failed.
    """
    roster, names = plan.roster, await disk.list()
    assert roster is not None
    files = {MEMBER_FILE: msgspec.json.encode(_MemberFile(own.address, plan.server_id, roster, plan.founds))}
    # The peer's static list must include the peer itself, so it cannot express the configuration of a newcomer.
    if roster.version or own.address not in roster.voters:
        files[MEMBERSHIP_FILE] = to_config(roster).text().encode()
    if not own.has_data:
        for leftover in (NEXT_MEMBERSHIP_FILE, MEMBERSHIP_FILE):
            if leftover in names and leftover not in files:
                await disk.remove(leftover)
    for file, data in files.items():
        if file not in names or await disk.read(file) != data:
            await disk.write_atomic(file, data)


def read_owner(data_dir: Path) -> str | None:
    """Return the address of the member that last ran a peer in ``data_dir``, or None if unknown. Needs no lock."""
    try:
        return msgspec.json.decode((data_dir / DATA_FOLDER / MEMBER_FILE).read_bytes(), type=_MemberFile).address
    except OSError, msgspec.DecodeError:
        return None


def _infer_record(name: str, me: str, wanted: tuple[str, ...], configs: list[QuorumConfig]) -> _MemberFile:
    """Return the record for data without one. Restored data has no ``configs``, and any list of members may use it."""
    if not all(map(uses_shared_ports, configs)):
        raise ConfigError(
            f"{name} holds the data of a server that was not started by cluster(); choose another data_dir"
        )
    roster = to_roster(configs[-1]) if configs else Roster.initial(wanted)
    for sid, address in roster.seats:
        if address == me:
            return _MemberFile(me, sid, roster, founds=False)
    raise ConfigError(
        f"{name} holds the data of one of {', '.join(sorted(roster.voters))}, but this instance is {me}; {_ADVICE}"
    )


async def _read_record(disk: Disk, name: str) -> _MemberFile:
    try:
        return msgspec.json.decode(await disk.read(MEMBER_FILE), type=_MemberFile)
    except msgspec.DecodeError as error:
        raise StorageError(f"{MEMBER_FILE} in {name} is corrupt ({error}); remove the file") from None


async def _read_config(disk: Disk, name: str, file: str, names: list[str]) -> QuorumConfig | None:
    try:
        return parse_config((await disk.read(file)).decode()) if file in names else None
    except (ConfigError, UnicodeDecodeError) as error:
        raise StorageError(f"{file} in {name} is corrupt ({error}); copy the file of another member") from None
