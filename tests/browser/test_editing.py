"""Editing a znode on the page: the entered data is stored unchanged, and other clients read it."""

from base64 import b64encode
from collections.abc import Iterator
from typing import Any

import pytest
from kazoo.client import KazooClient
from playwright.sync_api import Page, expect

from tests.browser.conftest import RunningEnsemble, Watched
from tests.browser.kit import expect_write
from tests.kit.launcher import WITHIN_S
from tests.kit.samples import sample

pytestmark = [pytest.mark.realtime, pytest.mark.slow]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", ["\ufeffname", "na\ufeffme"])
def test_jute_string_round_trip_preserves_characters(modules: Page, name: str) -> None:
    read = modules.evaluate(
        """async (name) => {
            const { Reader, Writer } = await import("/net/jute.js");
            return new Reader(new Writer().string(name).done().buffer).string();
        }""",
        name,
    )
    assert read == name


ALIKE = ["a", "a ", " a", "a  ", "a\u00a0", "a\u2003", "a\u3000", "a\u3164", "a\u115f", "a\u2800", "a\ufe0f", "a\u200b"]


def test_confusable_names_are_displayed_distinctly(modules: Page) -> None:
    shown = modules.evaluate(
        """async (names) => {
            const { visible } = await import("/model/paths.js");
            return names.map((name) => visible(`/${name}/b c`));
        }""",
        ALIKE,
    )
    assert shown[:2] == ["/a/b c", "/a⟨0020⟩/b c"]
    assert all(text.isprintable() and "  " not in text for text in shown)
    assert len(set(shown)) == len(ALIKE)


ACL = [
    {"perms": 31, "scheme": "digest", "id": "ann:" + 43 * "A" + "="},
    {"perms": 1, "scheme": "digest", "id": "ben:written by hand"},
    {"perms": 1, "scheme": "sasl", "id": " a name "},
]
"""An ACL as a server may return it."""


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("digest", "name", "size"), [("SHA1", "SHA-1", 20), ("SHA-256", "SHA-256", 32)])
def test_acl_editor_keeps_entries_and_hashes_new_passwords(modules: Page, digest: str, name: str, size: int) -> None:
    saved = modules.evaluate(
        """async ([acl, digest, wanted, size]) => {
            const { AclForm } = await import("/views/acl.js");
            const known = (name) => { if (name !== wanted) throw new Error(name); };
            const subtle = { digest: async (name) => { known(name); return new Uint8Array(size).buffer; } };
            Object.defineProperty(crypto, "subtle", { value: subtle });
            const { promise, resolve } = Promise.withResolvers();
            const socket = { send: (request) => resolve(JSON.parse(request).acl), close() {} };
            const open = () => (setTimeout(() => socket.onopen()), socket);
            const form = new AclForm({ connected() {}, addEventListener() {}, open, login: {} }, digest, () => {});
            form.show(acl);
            const stored = await form.entries();
            form.root.querySelector("[aria-label='Add an entry']").click();
            const row = form.root.querySelector("tbody tr:last-child");
            row.querySelector("select").value = "digest";
            row.querySelector(".acl-id").value = "cleo:secret";
            form.entries();
            return [...stored, ...await promise]; // The peer receives only the typed row, without its password.
        }""",
        [ACL, digest, name, size],
    )
    assert saved == [*ACL, {"perms": 1, "scheme": "digest", "id": f"cleo:{b64encode(bytes(size)).decode()}"}]


# ----------------------------------------------------------------------------------------------------------------------
# What one saves in the tree browser is what every other client reads, however long it and its name are.

NAME = "n" * 300


@pytest.fixture
def client(running: RunningEnsemble) -> Iterator[Any]:
    client = KazooClient(hosts=running.hosts)
    client.start(WITHIN_S)
    yield client
    client.stop()
    client.close()


@pytest.mark.interop
@pytest.mark.parametrize("size", sample([91, 10_000, 1_000_000], long=[1_000_000]))
def test_saved_value_is_visible_to_other_client(opened: Watched, client: Any, size: int) -> None:
    page = opened.page
    path = f"/{NAME}{size}"
    client.create(path, b"before")
    opened.tab("tree")
    page.click(f'.label[data-path="{path}"]')
    expect(page.locator(".data")).to_have_value("before")
    data = ("0123456789" * (size // 10 + 1))[:size]
    page.fill(".data", data)
    page.click(".znode button.main")
    expect(page.locator(".stat")).to_contain_text(f"{size} B")
    client.sync(path)
    assert client.get(path)[0] == data.encode()
    page.reload()
    page.click(f'.label[data-path="{path}"]')
    expect(page.locator(".data")).to_have_value(data)
    client.delete(path)


@pytest.mark.daily
@pytest.mark.interop
def test_oversized_value_shows_error_and_stays_in_editor(opened: Watched, client: Any) -> None:
    page = opened.page
    client.create("/small", b"before")
    opened.tab("tree")
    page.click('.label[data-path="/small"]')
    expect(page.locator(".data")).to_have_value("before")
    page.locator(".upload").set_input_files({"name": "big", "mimeType": "text/plain", "buffer": b"x" * 1_100_000})
    page.click(".znode button.main")
    expect_write(page, "jute.maxbuffer")
    expect(page.locator(".value")).to_contain_text("1.1 MB")
    assert client.get("/small")[0] == b"before"
    client.delete("/small")
