"""Finds out whether a server's replacement would refuse to start because its peer ports are open.

``takeover`` usually reads one ``zoo.cfg``, but each server starts from its own. If clients log in and the peer ports
are open, every one of those files needs the declaration of a trusted network. A replacement without it would not start,
after its predecessor has been stopped. So the server itself is asked:

- Its election port shows whether it authenticates peers, whatever the local file says.
- ZooKeeper turns each unknown line of its file into a system property, which its admin port shows.

A server that needs the declaration is replaced only on evidence that it has it: its own file, that property, or the
operator's ``--set``. A missing property does not refute ``--set``, because the line may have been added since ZooKeeper
started. So such a server is replaced, but the operator is warned.
"""

import ssl
from collections.abc import Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import Final

import trio
from msgspec import structs

from trioquorum.config.peer_ports import DECLARATION_KEY, has_users, is_local, judge_peer_port
from trioquorum.config.server import PEER_ID_MAX
from trioquorum.errors import TrioquorumError
from trioquorum.server.tls.settings_checks import has_shared_ca
from trioquorum.tools.monitor.admin_client import Credentials, get_json
from trioquorum.tools.takeover.checks import Server
from trioquorum.tools.takeover.files import File
from trioquorum.transport import Address, ByteLink, Transports
from trioquorum.wire.election import Notification, PeerState, encode_java_hello, encode_java_notification

PROBE_TIMEOUT_S: Final = 3.0
_VOTE_BYTES_MAX: Final = 1 << 20
_VOTE_WITHOUT_CONFIG_BYTES: Final = 40

_UNCONFIRMED: Final = (
    f"clients log in and the peer ports are open, so a replacement starts only with {DECLARATION_KEY}=true, and only "
    "the local zoo.cfg can be read from here. If only the servers can reach those ports, add that line to the zoo.cfg "
    f"of every server, and confirm it with --set {DECLARATION_KEY}=true. Otherwise protect the ports first, as "
    "ops/docs/security.md describes"
)
_UNVERIFIED: Final = (
    f"it cannot be verified that the zoo.cfg there has {DECLARATION_KEY}=true. A replacement does not get the --set "
    "of this command, and does not start without that line"
)


class DeclarationCheck:
    """Asks each ZooKeeper server whether its replacement would lack the declaration. ``tls`` is for admin ports."""

    def __init__(self, files: Sequence[File], tls: ssl.SSLContext | None) -> None:
        self._files = files
        self._credentials = Credentials(tls=tls)
        self._cleared = {file.my_id for file in files}  # ``read_file`` has judged a server's own file.
        self._vouched: set[int] = set()  # The only evidence for these servers is the operator's --set.

    async def find_problems(self, servers: Sequence[Server]) -> list[str]:
        """Return the reason why some of the running ZooKeeper ``servers`` must not be replaced, if there is one."""
        asked = [each for each in servers if each.kind == "ZooKeeper" and each.member.id not in self._cleared]
        async with trio.open_nursery() as nursery:
            for server in asked:
                nursery.start_soon(self._ask, server)
        return _name_servers({each.member.id for each in asked} - self._cleared, _UNCONFIRMED)

    def remarks(self) -> list[str]:
        """Return a warning about the servers that ``find_problems`` has accepted only because of ``--set``."""
        return _name_servers(self._vouched, _UNVERIFIED)

    async def _ask(self, server: Server) -> None:
        if self._all_declare() or not await self._needs_declaration(server) or await self._reports_declaration(server):
            self._cleared.add(server.member.id)
        elif any(file.is_trusted_by_override for file in self._files):
            self._cleared.add(server.member.id)
            self._vouched.add(server.member.id)

    def _all_declare(self) -> bool:
        """Return whether as many files declare the network trusted as there are servers."""
        declaring = {file.path.resolve() for file in self._files if file.config.trust_peer_network}
        return len(declaring) >= len(self._files[0].config.peers)

    async def _needs_declaration(self, server: Server) -> bool:
        """Return whether the files show that ``server`` needs the declaration, or else its election port does."""
        configs = [file.config for file in self._files if has_users(file.config)]
        election = next(spec.election for spec in self._files[0].config.peers if spec.id == server.member.id)
        if all(is_local(config, election) for config in configs):
            return False
        for config in configs:
            undeclared = structs.replace(config, trust_peer_network=False)
            shares_ca = has_shared_ca(config, election.scheme)
            if judge_peer_port(undeclared, election, carries_sasl=False, shares_ca=shares_ca).is_open:
                return config.trust_peer_network  # Otherwise ``read_file`` has reported the refusal.
        return await answers_strangers(election)

    async def _reports_declaration(self, server: Server) -> bool:
        """Return whether the admin port of ``server`` shows that it was started with the declaration."""
        if (admin := self._files[0].zookeeper_admin) is None:
            return False
        url = str(structs.replace(admin, host=server.member.host))
        request = partial(get_json, url, "/commands/system_properties", self._credentials, PROBE_TIMEOUT_S)
        properties = await trio.to_thread.run_sync(request, abandon_on_cancel=True)
        return str(properties.get(f"zookeeper.{DECLARATION_KEY}")).lower() == "true"


def _name_servers(ids: set[int], text: str) -> list[str]:
    """Return one line with the servers ``ids`` and ``text``, or no line if ``ids`` is empty."""
    names = " and ".join(f"server {each}" for each in sorted(ids))
    return [f"{names}: {text}"] if ids else []


async def answers_strangers(election: Address) -> bool:
    """Return whether the election port at ``election`` responds to a peer without credentials.

    The probe asks for the leader as an unlisted observer would, which changes no election. Its id is the highest
    possible one, so the server does not call back.
    """
    question = Notification(PeerState.OBSERVING, PEER_ID_MAX, zxid=0, round=0, peer_epoch=0, version=1)
    with trio.move_on_after(PROBE_TIMEOUT_S), suppress(OSError, TrioquorumError):
        async with aclosing(await Transports()["tcp"].connect(election, frame_bytes_max=_VOTE_BYTES_MAX)) as link:
            assert isinstance(link, ByteLink)
            await link.write(encode_java_hello(PEER_ID_MAX, ["0.0.0.0:0"]))
            await link.send(encode_java_notification(question)[:_VOTE_WITHOUT_CONFIG_BYTES])
            await link.receive()
            return True
    return False
