"""Read-only mode: a peer without a quorum serves reads to the clients that allow it."""

from trioquorum.errors import Code
from trioquorum.server.pipeline.connection_state import ClientState
from trioquorum.server.pipeline.local_sessions import LocalSessions
from trioquorum.server.pipeline.service import Service
from trioquorum.wire.client import REQUEST_HEADER
from trioquorum.wire.records import WRITES, ConnectRequest, Op

REFUSED_OPS = WRITES | {Op.CHECK, Op.SYNC}


class ReadOnlyService(Service):
    """The service of a peer without a leader (ZooKeeper's ``ReadOnlyZooKeeperServer``; client-protocol §19).

    It serves possibly stale reads and watches, and rejects requests that need a leader with NOTREADONLY. Its sessions
    are local.
    """

    mode = "read-only"
    read_only = True

    def _local_sessions(self) -> LocalSessions:
        return LocalSessions(self, upgrading=False)

    def connect(self, client: ClientState, request: ConnectRequest, read_only: bool | None) -> None:
        """Accept only clients that set the read-only flag (§19)."""
        if read_only:
            super().connect(client, request, read_only)
        else:
            client.close()

    def validate(self, client: ClientState) -> None:
        """Renew a session of this service. For any other, close without a response: it may not have expired (§19)."""
        if self.local is not None and self.local.renew(client):
            self.answer_connect(client, valid=True)
        else:
            client.close()
            self.closed(client)

    def expire(self) -> None:
        """Expire every session whose timeout has passed."""
        if self.local is not None:
            self.local.expire()
        self.flush()

    def request(self, client: ClientState, payload: bytes) -> None:
        """Answer a read, or reject a write with NOTREADONLY."""
        if len(payload) < REQUEST_HEADER.size:
            client.close()
            return
        xid, op = REQUEST_HEADER.unpack_from(payload)
        if op in REFUSED_OPS:
            self.reply_in_order(client, xid, Code.NOTREADONLY)
        else:
            super().request(client, payload)
