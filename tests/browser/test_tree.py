"""The tree browser is an ordinary client: ACLs are enforced, watches fire, and text is never interpreted."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.security import make_digest_acl
from playwright.sync_api import expect

from tests.browser.conftest import WITHIN_MS, RunningEnsemble, Watched
from tests.browser.kit import choose, expect_write, log_in
from tests.kit.launcher import WITHIN_S

pytestmark = [pytest.mark.realtime, pytest.mark.slow, pytest.mark.interop]


@pytest.fixture
def client(running: RunningEnsemble) -> Iterator[Any]:
    client = KazooClient(hosts=running.hosts)
    client.start(WITHIN_S)
    yield client
    client.stop()
    client.close()


@pytest.fixture
def tree(opened: Watched) -> Watched:
    """Open the tree browser and wait for its session."""
    opened.tab("tree")
    expect(opened.page.locator(".at-session")).to_contain_text("session 0x")
    return opened


def test_create_edit_watch_and_delete_znode(tree: Watched, client: Any) -> None:
    page = tree.page
    page.click('.label[data-path="/"]')
    page.fill(".child-name", "a/b")
    page.click(".creation button")
    expect_write(page, '"a/b" is not a valid name')
    page.fill(".child-name", "made")
    page.fill('[aria-label="Data of the child"]', "by the page")
    page.click(".creation button")
    expect_write(page, "Saved: the new znode /made")
    choose(tree, "/made")
    client.sync("/made")
    assert client.get("/made")[0] == b"by the page"
    expect(page.locator(".data")).to_have_value("by the page")
    created = page.locator(".follow summary").inner_text()
    page.fill(".data", "and changed")
    page.click(".znode button.main")
    expect(page.locator(".follow summary")).not_to_have_text(created)
    expect(page.locator(".timeline li")).to_have_count(6)  # sent, proposed, three commits, replied
    kinds = page.eval_on_selector_all(".timeline li", "(all) => all.map((it) => it.dataset.kind)")
    assert kinds[0] == "sent"
    assert sorted(kinds) == sorted(["sent", "proposed", "committed", "committed", "committed", "replied"])
    client.sync("/made")
    assert client.get("/made")[0] == b"and changed"
    page.get_by_role("button", name="Delete…").click()
    assert client.exists("/made") is not None, "it asks before it deletes"
    page.get_by_role("button", name="Delete 1 znode").click()
    expect(page.locator(".znode")).to_contain_text("/made is deleted")
    client.sync("/")
    assert client.exists("/made") is None


@pytest.mark.daily
def test_znode_deep_links_and_navigation(tree: Watched, client: Any) -> None:
    """A link can be shared, reloaded and reached with Back. Unsaved input is not discarded without confirmation."""
    page = tree.page
    path = "/config/50 % of a#b.json"
    client.create(path, b"{}", makepath=True)
    home = page.url.partition("#")[0]
    name = page.locator(".znode h2")
    choose(tree, path)
    assert page.url == f"{home}#tree/config/50%20%25%20of%20a%23b.json"
    page.reload()
    expect(name).to_have_text(path)
    page.click('.label[data-path="/config"]')
    expect(name).to_have_text("/config")
    page.go_back()
    expect(name).to_have_text(path)
    page.go_forward()
    expect(name).to_have_text("/config")
    tree.tab("events")
    tree.tab("tree")
    expect(name).to_have_text("/config")
    page.goto(f"{home}#tree/zookeeper/")  # as somebody types it
    expect(name).to_have_text("/zookeeper")

    page.fill(".child-name", "typed")
    choose(tree, path)
    page.fill(".data", "typed too")
    asked = []
    page.once("dialog", lambda dialog: (asked.append(dialog.type), dialog.dismiss()))
    page.get_by_role("button", name="Reload").click()
    assert asked == ["confirm"]
    expect(page.locator(".data")).to_have_value("typed too")
    page.click('.label[data-path="/zookeeper"]')
    expect(page.locator(".child-name")).to_have_value("typed")
    with page.expect_event("dialog") as dialog:
        page.evaluate("setTimeout(() => location.reload())")
    assert dialog.value.type == "beforeunload"
    dialog.value.accept()
    expect(name).to_have_text("/zookeeper")
    client.delete("/config", recursive=True)


@pytest.mark.daily
def test_client_list_links_sessions_and_ephemerals(tree: Watched, client: Any) -> None:
    page = tree.page
    client.create("/mine", ephemeral=True)
    session = f"{client.client_id[0]:#x}"
    choose(tree, "/mine")
    page.click("#znode-metadata")
    page.get_by_role("link", name=f"session {session}").click()
    row = page.locator(".clients tbody tr")
    expect(row).to_have_count(1)
    expect(row).to_contain_text(session)
    host, port = client._connection._socket.getsockname()
    expect(row).to_contain_text(f"{host}:{port}")
    page.fill('[aria-label="Find a client"]', "")
    expect(row.filter(has_text="a web page session")).to_have_count(1)
    row.get_by_role("link", name="/mine").click()
    expect(page.locator(".znode h2")).to_have_text("/mine")
    client.delete("/mine")


def test_watched_znode_shows_updates(tree: Watched, client: Any) -> None:
    page = tree.page
    client.create("/watched", b"one")
    choose(tree, "/watched")
    page.locator(".znode").get_by_role("button", name="Watch").click()
    expect(page.locator(".znode").get_by_role("button", name="Watched")).to_be_visible()
    for data in ("two", "three"):
        client.set("/watched", data.encode())
        expect(page.locator(".data")).to_have_value(data)
    expect(page.locator(".watch-news li")).to_have_count(2)
    client.create("/watched/child", b"")
    expect(page.locator(".watch-news li").first).to_contain_text("had its children changed")
    client.delete("/watched", recursive=True)
    expect(page.locator(".znode")).to_contain_text("is deleted, or never existed")


@pytest.mark.daily
def test_watched_config_znode_shows_the_stored_text(blank: Watched, tmp_path: Path) -> None:
    """With WebSocket links, the server adds lines for Curator to a read with a watch."""
    with RunningEnsemble(tmp_path, "--transport", "ws") as running:
        blank.open_ensemble(running.url)
        blank.tab("tree")
        choose(blank, "/zookeeper/config")
        data = blank.page.locator(".data")
        expect(data).to_have_value(re.compile("^server.1=ws:"))
        stored = data.input_value()
        blank.page.locator(".znode").get_by_role("button", name="Watch").click()
        blank.page.click('.label[data-path="/zookeeper/quota"]')
        expect(data).to_have_value("")
        blank.page.click('.label[data-path="/zookeeper/config"]')
        expect(data).to_have_value(stored)


def test_protected_znode_requires_login(tree: Watched, client: Any) -> None:
    page = tree.page
    client.add_auth("digest", "ann:secret")
    client.create("/private", b"for ann only", acl=[make_digest_acl("ann", "secret", all=True)])
    choose(tree, "/private")
    expect(page.locator(".znode .problem")).to_contain_text("no permission")
    assert "for ann only" not in page.content()
    page.fill("#login", "ann:secret")
    page.keyboard.press("Enter")
    expect(page.locator(".data")).to_have_value("for ann only")
    client.delete("/private")


@pytest.mark.daily
def test_session_fails_over_to_another_peer(tree: Watched) -> None:
    page = tree.page
    status = page.locator(".at-session")
    said = status.inner_text()
    session, peer = said.split()[1], int(said.split()[-1])
    tree.order(peer, "kill")
    expect(status).not_to_contain_text(f"at peer {peer}")
    expect(status).to_contain_text(f"session {session} at peer")
    tree.order(peer, "restart")
    page.wait_for_selector(f'.peer[data-peer="{peer}"].serving')


@pytest.mark.daily
def test_session_leaves_stalled_peer_before_expiry(tree: Watched, client: Any) -> None:
    page = tree.page
    client.add_auth("digest", "ben:secret")
    client.create("/kept", b"for ben only", acl=[make_digest_acl("ben", "secret", all=True)])
    log_in(page, "ben:secret")
    choose(tree, "/kept")
    page.locator(".znode").get_by_role("button", name="Watch").click()
    expect(page.locator(".znode").get_by_role("button", name="Watched")).to_be_visible()
    status = page.locator(".at-session")
    said = status.inner_text()
    session, peer = said.split()[1], int(said.split()[-1])
    tree.order(peer, "pause")
    expect(status).not_to_contain_text(f"at peer {peer}", timeout=WITHIN_MS)
    expect(status).to_contain_text(f"session {session} at peer", timeout=WITHIN_MS)
    # The login and the watch went along.
    client.retry(client.set, "/kept", b"still for ben")
    expect(page.locator(".data")).to_have_value("still for ben", timeout=WITHIN_MS)
    tree.order(peer, "resume")
    page.wait_for_selector(f'.peer[data-peer="{peer}"].serving:not(.gone)')
    client.retry(client.delete, "/kept")


MARKUP = "<img src=x onerror=document.title='owned'>"


def test_markup_in_names_and_data_is_escaped(tree: Watched, client: Any) -> None:
    page = tree.page
    client.create(f"/{MARKUP}", f"<script>document.title='owned'</script>{MARKUP}".encode())
    page.click('.label[data-path="/"]')
    label = page.locator(".znodes .label", has_text="<img src=x")
    expect(label.locator(".name")).to_have_text(MARKUP)
    label.click()
    expect(page.locator(".znode h2")).to_have_text(f"/{MARKUP}")
    expect(page.locator(".data")).to_have_value(f"<script>document.title='owned'</script>{MARKUP}")
    page.locator(".znode").get_by_role("button", name="Watch").click()
    client.set(f"/{MARKUP}", b"\x00\xff\xfe")
    expect(page.locator(".watch-news li").first).to_contain_text(MARKUP)
    expect(page.locator(".data-hex")).to_have_value("00 ff fe")
    assert page.title() == "trioquorum"
    assert page.locator("img[src=x]").count() == 0
    client.delete(f"/{MARKUP}")
