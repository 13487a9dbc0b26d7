"""A server's configuration file as ``takeover`` has read it, and the implementations that can run it."""

from pathlib import Path
from typing import Literal

import msgspec

from trioquorum.config import ServerConfig
from trioquorum.tools.backup.archive import Counts
from trioquorum.tools.takeover import needs
from trioquorum.transport import Address

Kind = Literal["trioquorum", "ZooKeeper"]


class File(msgspec.Struct, kw_only=True):
    """One server's ``zoo.cfg``. ``my_id``, ``holds`` and ``data_needs`` are known only if its data is on this machine.

    ``refused`` is the reason why trioquorum would not start from the file or the data. ``certificates`` are the reasons
    why others would reject its certificates. ``fips`` is the file's ``fips-mode``. ``jvm_options`` are the names of the
    effective ``-D`` options in the scripts beside the file; their values may be secret. ``is_trusted_by_override``: the
    operator has confirmed with ``--set`` that the other files declare the peer network trusted. ``zookeeper_admin`` has
    the scheme and the port of ZooKeeper's admin port, unless the file turns that off.
    """

    path: Path
    config: ServerConfig
    warnings: list[str]
    my_id: int | None = None
    holds: Counts | None = None
    data_needs: needs.DataRequirements | None = None
    refused: str = ""
    certificates: list[str] = []
    pending: bool = False
    fips: bool | None = None
    jvm_options: list[str] = []
    is_trusted_by_override: bool = False
    zookeeper_admin: Address | None = None
