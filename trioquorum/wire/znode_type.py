"""A trioquorum extension of getACL that reveals a znode's type (client-protocol §5).

A Stat shows the owner of a container or TTL znode as 0. If a getACL request ends with ``TYPE_QUERY``, the reply ends
with the stored owner, which encodes the type. Servers without the extension ignore the suffix.
"""

from typing import Final

from trioquorum.wire.records import AclResponse

TYPE_QUERY: Final = b"type"
_OWNER_BYTES: Final = 8


def encode_stored_owner(owner: int) -> bytes:
    """Return the suffix of the reply to a type query."""
    return owner.to_bytes(_OWNER_BYTES, "big", signed=True)


def decode_stored_owner(payload: bytes, at: int) -> tuple[int | None, int]:
    """Decode the reply to a type query. Return the owner, or None if the server did not send it, and the end offset."""
    _, end = AclResponse.decode_from(payload, at)
    if len(payload) - end != _OWNER_BYTES:
        return None, end
    return int.from_bytes(payload[end:], "big", signed=True), len(payload)
