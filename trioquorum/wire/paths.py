"""The syntax of a znode's path (client-protocol §13), which servers and clients share."""

import re
from typing import Final

ILLEGAL_IN_PATH: Final = re.compile(
    r"//|/$|/\.\.?(?:/|$)|[\0-\x1f\x7f-\x9f\ud800-\uf8ff\ufff0-\uffff\U00010000-\U0010ffff]",
)
"""Matches an empty, ``.`` or ``..`` component, or a forbidden character, in an absolute path other than the root."""
