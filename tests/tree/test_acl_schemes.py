"""The id ``anyone`` is special only in the scheme ``world``."""

import pytest

from trioquorum.errors import RequestFailed
from trioquorum.tree.acl import fixup_acl
from trioquorum.wire.records import Acl


@pytest.mark.parametrize("scheme", ["ip", "digest", "unknown", "auth"])
def test_anyone_is_invalid_in_other_schemes(scheme):
    with pytest.raises(RequestFailed, match="INVALIDACL"):
        fixup_acl([Acl(1, scheme, "anyone")], [])
