"""The page's list of connected clients, with the ephemeral znodes of each."""

from collections.abc import Collection
from itertools import islice
from typing import Final

from trioquorum.server.admin.feed import (
    ClientInfo,
    Clients,
    Problem,
)
from trioquorum.server.client_port.admission import ClientSide
from trioquorum.server.client_port.four_letter import refusal
from trioquorum.server.client_port.hidden_paths import PathMask
from trioquorum.server.pipeline.connection_state import ClientState
from trioquorum.tree.acl import identity_names

IDENTITIES_MAX: Final = 4
IDENTITY_CHARS_MAX: Final = 100
CLIENTS_MAX: Final = 500
PATHS_MAX: Final = 20
"""The maximum number of ephemeral paths listed per client."""

PATH_BYTES_MAX: Final = 100 << 10
"""The maximum total size of the listed paths."""

CLIENTS_HIDDEN_REASON: Final = (
    "clients are named only where cons is allowed: if four_letter_words (4lw.commands.whitelist) lists it, or, "
    "without that setting, on the server's own machine and to callers with the token"
)


def list_clients(
    shared: ClientSide | None, ip: str, search: str = "", *, has_certificate: bool = False
) -> Clients | Problem:
    """List the clients that match ``search`` for a page at ``ip``, under the access rule of ``cons``.

    ``ip`` is empty if the page has the token. Only text that the page may see is searched, because a match would reveal
    the rest.
    """
    if shared is None or shared.service is None:
        return Clients(clients=[], left_out=0)
    if refusal(shared.config, "cons", ip):
        return Problem(what="clients", reason=CLIENTS_HIDDEN_REASON)
    owned, watches = shared.service.tree.ephemerals, shared.service.tree.watches
    # The routes show znodes only if ``dump`` is allowed, and identities (``top``) only if ``wchp`` is.
    hides_paths, hides_users = (refusal(shared.config, word, ip) for word in ("dump", "wchp"))
    mask = PathMask(shared.config, shared.service.tree, "dump", "" if has_certificate else ip)

    def visible_paths(client: ClientState) -> Collection[str]:
        """Return all paths of a client that has few, and otherwise the first ones that match."""
        paths = () if hides_paths else owned.get(client.session, ())
        if len(paths) <= PATHS_MAX:
            return [*filter(mask.is_visible, paths)]
        matching = (path for path in paths if search in path.lower() and mask.is_visible(path))
        return list(islice(matching, PATHS_MAX)) if search else ()

    def visible_identities(client: ClientState) -> list[str]:
        names = [] if hides_users else identity_names(client.auth)
        return [name[:IDENTITY_CHARS_MAX] for name in names[:IDENTITIES_MAX]]

    def matches(client: ClientState) -> bool:
        texts = (f"{client.session % (1 << 64):#x}", client.address, *visible_identities(client))
        return search in "\n".join((*texts, *visible_paths(client))).lower()

    search = search.lower()
    connected = [client for client in shared.clients() if client.session and not client.closing]
    found = list(filter(matches, connected)) if search else connected
    infos, bytes_left = [], PATH_BYTES_MAX
    for client in found[:CLIENTS_MAX]:
        paths = sorted(visible_paths(client))
        bytes_left -= sum(map(len, paths))
        infos.append(
            ClientInfo(
                session=client.session,
                address=client.address,
                timeout_ms=client.timeout_ms,
                requests=client.traffic.received,
                ephemerals=len(owned.get(client.session, ())),
                paths=paths if bytes_left > 0 else [],
                identities=visible_identities(client),
                watches=watches.data.watched_by(client) + watches.child.watched_by(client),
            )
        )
    return Clients(clients=infos, left_out=len(connected) - len(infos), unmatched=len(connected) - len(found))
