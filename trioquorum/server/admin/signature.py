"""How a SASL user authenticates a history query on the admin port.

Over plain HTTP, a SASL password must not cross the network. So the client signs the request's path
and query string with its password. An eavesdropper can repeat that one query and test guesses of the password, but
cannot use the signature for another query or on the client port.
"""

import hmac
from typing import Final
from urllib.parse import quote, unquote

SASL_HEADER: Final = "trioquorum-sasl"


def sign(user: str, password: str, target: str) -> str:
    """Return the value of ``SASL_HEADER`` for a request to ``target``, which is a path with its query string."""
    name = quote(user, safe="")
    return f"{name}:{hmac.digest(password.encode(), f'{SASL_HEADER} {name} {target}'.encode(), 'sha256').hex()}"


def claimed_user(header: str) -> str:
    """Return the user name in a value of ``SASL_HEADER``, without verifying the signature."""
    return unquote(header.partition(":")[0])
