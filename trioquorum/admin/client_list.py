"""The page's list of connected clients, with the ephemeral znodes of each."""

from typing import Final

from trioquorum.admin.feed import (
    ClientInfo,
    Clients,
    Problem,
)
from trioquorum.server.admission import ClientSide
from trioquorum.server.four_letter import refusal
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


def list_clients(shared: ClientSide | None, ip: str) -> Clients | Problem:
    """List the clients for a page at ``ip``, under the access rule of ``cons``. ``ip`` is empty if the page has the
    token.
    """
    if shared is None or shared.service is None:
        return Clients(clients=[], left_out=0)
    if refusal(shared.config, "cons", ip):
        return Problem(what="clients", reason=CLIENTS_HIDDEN_REASON)
    owned, bytes_left = shared.service.tree.ephemerals, PATH_BYTES_MAX
    found = [client for client in shared.clients() if client.session and not client.closing]
    # The routes show znodes only if ``dump`` is allowed, and identities (``top``) only if ``wchp`` is.
    hides_paths, hides_users = (refusal(shared.config, word, ip) for word in ("dump", "wchp"))
    infos, watches = [], shared.service.tree.watches
    for client in found[:CLIENTS_MAX]:
        paths = owned.get(client.session, ())
        shown = sorted(paths)[:PATHS_MAX] if len(paths) <= PATHS_MAX else []
        identities = [each[:IDENTITY_CHARS_MAX] for each in identity_names(client.auth)[:IDENTITIES_MAX]]
        bytes_left -= sum(map(len, shown))
        infos.append(
            ClientInfo(
                session=client.session,
                address=client.address,
                timeout_ms=client.timeout_ms,
                requests=client.traffic.received,
                ephemerals=len(paths),
                paths=shown if bytes_left > 0 and not hides_paths else [],
                identities=[] if hides_users else identities,
                watches=watches.data.watched_by(client) + watches.child.watched_by(client),
            )
        )
    return Clients(clients=infos, left_out=len(found) - len(infos))
