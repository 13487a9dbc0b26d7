"""The checker predicts the result of a write, part by part, from the tree before it."""

import pytest

from trioquorum.errors import Code
from trioquorum.simulator.checkers.replies import FailedOperation, predict_refusal
from trioquorum.simulator.checkers.requests import Part
from trioquorum.simulator.model import Model, Znode
from trioquorum.wire.records import Acl, CreateFlag, Op, Perm

OPEN = (Acl(Perm.ALL, "world", "anyone"),)
CLOSED = (Acl(Perm.ADMIN, "world", "anyone"),)


def tree() -> Model:
    """Return a model with ``/a`` (version 3, one child), the ephemeral ``/owned``, and the inaccessible ``/shut``."""
    model = Model()
    model.nodes |= {
        "/a": Znode(version=3, made=1, children={"b": None}),
        "/a/b": Znode(),
        "/owned": Znode(owner=7),
        "/shut": Znode(acl=list(CLOSED)),
    }
    return model


def create(path: str, flags: int = 0) -> Part:
    return Part(Op.CREATE, path, b"", flags=flags, acl=OPEN)


@pytest.mark.parametrize(
    ("parts", "expected"),
    [
        ([create("/new")], None),
        ([create("/a")], FailedOperation(0, Code.NODEEXISTS)),
        ([create("/no/way")], FailedOperation(0, Code.NONODE)),
        ([create("/owned/x")], FailedOperation(0, Code.NOCHILDRENFOREPHEMERALS)),
        ([create("/shut/x")], FailedOperation(0, Code.NOAUTH)),
        (
            [create("/a/x", CreateFlag.PERSISTENT_SEQUENTIAL), create("/a/x0000000001")],
            FailedOperation(1, Code.NODEEXISTS),
        ),
        ([Part(Op.DELETE, "/a")], FailedOperation(0, Code.NOTEMPTY)),
        ([Part(Op.DELETE, "/a/b"), Part(Op.DELETE, "/a", version=3)], None),
        ([Part(Op.DELETE, "/a/b"), Part(Op.SET_DATA, "/a/b", b"")], FailedOperation(1, Code.NONODE)),
        ([Part(Op.SET_DATA, "/a", b"", 3), Part(Op.SET_DATA, "/a", b"", 3)], FailedOperation(1, Code.BADVERSION)),
        ([Part(Op.SET_DATA, "/a", b""), Part(Op.CHECK, "/a", version=4)], None),
        ([Part(Op.SET_DATA, "/shut", b"")], FailedOperation(0, Code.NOAUTH)),
        ([Part(Op.SET_ACL, "/shut", acl=OPEN)], None),
        ([Part(Op.SET_ACL, "/a", version=1, acl=OPEN)], FailedOperation(0, Code.BADVERSION)),
    ],
)
def test_model_predicts_write_errors(parts: list[Part], expected: FailedOperation | None) -> None:
    model = tree()
    assert predict_refusal(parts, model) == expected
    assert model.nodes["/a"] == tree().nodes["/a"], "foreseeing changes nothing"
