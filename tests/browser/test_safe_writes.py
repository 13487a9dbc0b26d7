"""The page writes only what the user meant, keeps typed work, and shows one user nothing of another."""

import pytest
from playwright.sync_api import expect

from tests.browser.editing import User, other_client
from tests.browser.kit import expect_write, log_in
from trioquorum.tree.acl import digest_id
from trioquorum.wire.records import Acl, Perm

pytestmark = [pytest.mark.realtime, pytest.mark.slow]

OPEN = [Acl(Perm.ALL, "world", "anyone")]
ANN_ONLY = [Acl(Perm.ALL, "digest", digest_id(b"ann:secret"))]


@pytest.fixture
def user(blank, running):
    yield User(blank, running)
    assert [each for each in blank.problems if each.startswith("error")] == []


@pytest.fixture(scope="module")
def client(running):
    with other_client(running) as client:
        yield client


def edit(user, client, path):
    """Create a znode, and type a new value for it."""
    client.create(path, b"old")
    user.go(path)
    expect(user.value).to_have_value("old")
    user.value.fill("typed")


def value_of(client, path):
    client.sync(path)
    data, stat = client.get(path)
    return data, stat.version


def test_unread_znode_has_nothing_to_save(user, client):
    client.create("/b", b"b")
    edit(user, client, "/a")
    user.trap("reply")
    user.button("Save value").click()
    user.wait_trapped()  # No later reply arrives either, as from a frozen server.
    user.value.fill("typed, and more")
    user.page.click('.label[data-path="/b"]')
    expect(user.page.locator(".znode h2")).to_have_text("/b")
    expect(user.page.locator(".data, .znode button.main")).to_have_count(0)
    user.page.evaluate("wire.release()")
    expect(user.value).to_have_value("b")
    user.go("/a")
    expect(user.value).to_have_value("typed, and more")
    user.button("Save value").dblclick()
    assert user.outcome(2) == "saved"
    expect(user.page.locator(".znode .problem")).to_have_count(0)
    assert (value_of(client, "/a"), value_of(client, "/b")) == ((b"typed, and more", 2), (b"b", 0))


def test_recreated_znode_is_overwritten_only_on_request_or_with_a_notice(user, client):
    def recreate(acl):
        client.delete("/again")
        client.create("/again", b"theirs", acl=acl)

    edit(user, client, "/again")
    recreate([*OPEN, Acl(Perm.READ, "ip", "10.0.0.1")])
    user.button("Save value").click()
    assert (user.outcome(1), value_of(client, "/again")) == ("not-saved", (b"theirs", 0))
    expect(user.page.locator(".znode .problem")).to_contain_text("deleted and created again")
    expect(user.page.locator(".acl-summary")).to_contain_text("ip:10.0.0.1")
    user.trap("request")
    user.button("Save mine over it").click()
    user.wait_trapped()
    recreate(OPEN)  # No request can name a czxid, so this one slips between the check and the write.
    user.page.evaluate("wire.release()")
    expect_write(user.page, "Another client had just created this znode again")


def test_typed_work_survives_a_deletion_and_an_acl_change(user, client):
    page = user.page
    edit(user, client, "/work")
    page.click("#znode-acl")
    page.get_by_label("Add an entry").click()
    page.locator(".acl-id").last.fill("sasl:billing:r")
    client.set_acl("/work", [*OPEN, Acl(Perm.READ, "ip", "10.0.0.1")])
    page.keyboard.press("Control+s")
    expect_write(page, "Not saved: the ACL of /work")
    expect(page.locator(".znode .problem")).to_contain_text("Another client has changed this ACL")
    assert value_of(client, "/work") == (b"old", 0)
    for change, said in (
        (lambda: client.set_acl("/work", ANN_ONLY), "cannot be read any more"),
        (lambda: client.delete("/work"), "is deleted"),
    ):
        change()
        client.sync("/")
        user.go("/zookeeper")
        user.go("/work")
        expect(page.locator(".znode .problem")).to_contain_text([said, said])
        expect(user.value).to_have_value("typed")
        expect(page.locator(".acl-id").last).to_have_value("sasl:billing:r")


def test_refused_name_is_blamed_itself(user):
    user.go("/")
    user.page.fill(".child-name", "..")
    user.button("Create").click()
    expect_write(user.page, '".." is not a valid name')


@pytest.mark.daily
def test_recording_has_no_session(user, client):
    page = user.page
    edit(user, client, "/live")
    with page.expect_download() as download:
        page.click("#save")
    page.once("dialog", lambda question: question.accept())
    user.watched.open_paused(download.value.path())
    expect(page.locator(".view-tree")).to_have_text("A recording holds no znode data. Close it to use the live tree.")
    page.evaluate("location.hash = 'tree/zookeeper'")
    expect(page.locator(".view-tree :is(button, input, textarea)")).to_have_count(0)


def test_login_discards_what_the_previous_user_saw(user, client):
    page = user.page
    client.create("/vault", acl=ANN_ONLY)
    client.create("/vault/hidden-name", b"hidden-value", acl=ANN_ONLY)
    for leave in (lambda: log_in(page, "ben:secret"), user.button("Log out").click):
        log_in(page, "ann:secret")
        session = page.locator(".at-session").inner_text().split()[1]
        page.select_option("#find-in", "values")
        page.fill("#find", "hidden-v")
        page.keyboard.press("Enter")
        page.locator(".found button").click()
        page.click("#znode-history")
        expect(page.locator(".changes")).to_contain_text("hidden-value")
        leave()
        expect(page.locator(".znode h2")).to_have_text("/")
        expect(page.locator(".at-session")).not_to_contain_text(session)
        fields = page.locator("input, textarea").evaluate_all("(all) => all.map((it) => it.value)")
        assert "hidden-" not in f"{page.content()} {page.url} {fields}"
        user.go("/vault")
        expect(page.locator(".znode .problem")).to_contain_text("no permission")
    log_in(page, "ann:wrong")
    expect(page.locator(".znode .problem")).to_contain_text("A wrong password has the same effect")
    expect(page.locator(".view-tree")).not_to_contain_text("Logged in")


def test_unreadable_root_asks_for_a_login(blank, running, client):
    client.set_acl("/", ANN_ONLY)
    try:
        page = User(blank, running).page
        expect(page.locator(".view-tree .stale-note")).to_contain_text("no permission to read / without a login")
        log_in(page, "ann:secret")
        expect(page.locator('.label[data-path="/zookeeper"]')).to_be_visible()
        expect(page.locator(".view-tree .stale-note")).to_be_hidden()
    finally:
        client.set_acl("/", OPEN)
