"""The page's ACL editor accepts and refuses the same lists as the command."""

import pytest

from tests.bulk.typed_acls import HASHED, LISTS, MISTAKES

pytestmark = [pytest.mark.realtime, pytest.mark.slow]

SAVE_EACH = """async (typed) => {
    const { aclEditor } = await import("/views/acl.js");
    const results = [];
    for (const [scheme, id] of typed) {
        const { promise, resolve } = Promise.withResolvers();
        const editor = aclEditor([{ perms: 1, scheme: "world", id: "anyone" }], resolve, () => resolve(null));
        editor.querySelector("select").value = scheme;
        editor.querySelector(".acl-id").value = id;
        editor.querySelector("#save-acl").click();
        results.push((await promise)?.map((entry) => [entry.perms, entry.scheme, entry.id]) ?? null);
    }
    return results;
}"""


def test_typed_acl_is_saved_as_meant_or_refused(modules):
    expected = {("world", text): [list(entry) for entry in entries] for text, entries in LISTS.items()}
    expected |= {("world", text): None for text in MISTAKES}
    expected |= {
        ("sasl", "billing:cdrwa,world:anyone:r"): [[31, "sasl", "billing"], [1, "world", "anyone"]],
        ("sasl", "billing:w"): [[2, "sasl", "billing"]],
        ("digest", f"{HASHED}:w"): [[2, "digest", HASHED]],
        ("x509", "CN=a,O=b"): [[1, "x509", "CN=a,O=b"]],
        ("ip", "fe80::ca"): [[1, "ip", "fe80::ca"]],
        ("sasl", ""): None,
        ("sasl", "a,b"): None,
        ("digest", "ann:"): None,
        ("auth", "billing"): None,
    }
    assert dict(zip(expected, modules.evaluate(SAVE_EACH, list(map(list, expected))), strict=True)) == expected
