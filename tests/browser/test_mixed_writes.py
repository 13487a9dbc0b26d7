"""Seeded mixes of a user's writes with faults and another client's writes.

After each step, every znode must be as the page has reported: a write that it calls saved was applied once, any other
was not applied, and nothing else has changed. A write that the other client has made obsolete must not be saved.
"""

import random
import re
from collections import deque
from itertools import count, product

import pytest
from playwright.sync_api import expect

from tests.browser.editing import User, interrupt_move, other_client
from tests.browser.kit import log_in
from trioquorum.wire.records import Acl, Perm

pytestmark = [pytest.mark.realtime, pytest.mark.long]

ACTIONS = ("value", "acl", "create", "delete")
RIVALS = ("none", "before", "recreates", "during")
"""The other client changes the same thing between the page's read and its write, or while the write is trapped."""

FAULTS = [*product(("request", "reply"), ("release", "cut", "kill")), ("request", "pause")]
"""The delayed message, and whether it then arrives, is lost with its connection, or is lost with its server.

After ``pause``, the request reaches a frozen server, which resumes only when the page has reported an outcome.
"""

DETOUR_SHARE = 0.5
LOGIN_SHARE = 0.25
PADDINGS = (b"", b"", b" long" * 2200, b" line\n" * 7000)
"""The endings of values. The editor shows the largest in only one pane."""

OPEN = Acl(Perm.ALL, "world", "anyone")
IS_TRAPPED_OR_OVER = "(n) => wire.isSprung || document.querySelectorAll('.writes li:not([data-state=pending])')[n - 1]"
STEPS = 8
SEEDS = [seed if seed < 2 else pytest.param(seed, marks=pytest.mark.nightly) for seed in range(40)]


class Mix:
    """``expected`` maps each path to its value, its ACL and their versions, according to the reports so far."""

    def __init__(self, user, client, seed):
        self.user, self.client, self.rng = user, client, random.Random(seed)
        self.top, self.numbers, self.expected = f"/mix{seed}", count(1), {}
        self.faults = deque(self.rng.sample(FAULTS, len(FAULTS)))
        self.submitted = 0  # the writes of the current login
        self.create(self.top)

    def read_tree(self, path):
        (data, stat), (acl, _) = self.client.get(path), self.client.get_acl(path)
        found = {path: {"value": (data or b"", stat.version), "acl": (acl, stat.aversion)}}
        for name in self.client.get_children(path):
            found |= self.read_tree(f"{path}/{name}")
        return found

    def create(self, path):
        data = b"theirs %d" % next(self.numbers) + self.rng.choice(PADDINGS)
        self.client.create(path, data)
        self.note_created(path, data)

    def note_created(self, path, data):
        self.expected[path] = {"value": (data, 0), "acl": ([OPEN], 0)}

    def note_set(self, path, part, content):
        self.expected[path][part] = (content, self.expected[path][part][1] + 1)

    def note_deleted(self, path):
        self.expected = {each: node for each, node in self.expected.items() if not f"{each}/".startswith(f"{path}/")}

    def interfere(self, action, path, child):
        """Make the other client's change that conflicts with ``action``. Return a function that notes it."""
        number = next(self.numbers)
        data, acl = b"theirs %d" % number, [OPEN, Acl(Perm.READ, "ip", f"10.0.0.{number}")]
        if action == "acl":
            self.client.set_acl(path, acl)
            return lambda: self.note_set(path, "acl", acl)
        sets_value = action == "value" or (action == "delete" and self.client.exists(path) and self.rng.choice((0, 1)))
        if sets_value or (action == "create" and self.client.exists(child)):
            target = path if sets_value else child
            self.client.set(target, data)
            return lambda: self.note_set(target, "value", data)
        target = child if self.client.exists(path) else path
        self.client.create(target, data)
        return lambda: self.note_created(target, data)

    def prepare(self, action, path, child):
        """Type the user's change. Return the button that submits it, and a function that notes it."""
        user, number = self.user, next(self.numbers)
        text = f"mine\n{number}"
        user.go(path)
        user.page.click("#znode-data")
        expect(user.value).to_have_value(self.expected[path]["value"][0].decode())
        if action == "value":
            text += self.rng.choice(PADDINGS).decode()
            user.paste_over_value(text)
            return user.button("Save value"), lambda: self.note_set(path, "value", text.encode())
        if action == "create":
            user.page.fill(".child-name", child.rpartition("/")[2])
            user.page.fill(".child-data", text)
            return user.button("Create"), lambda: self.note_created(child, text.encode())
        if action == "delete":
            user.button("Delete…").click()
            expect(user.page.locator("dialog .danger")).to_be_visible()
            return user.page.locator("dialog .danger"), lambda: self.note_deleted(path)
        user.page.click("#znode-acl")
        acl = self.expected[path]["acl"][0]
        expect(user.page.locator(".acl tbody tr")).to_have_count(len(acl))
        user.page.get_by_label("Add an entry").click()
        user.page.get_by_label("Scheme").last.select_option("ip")
        user.page.locator(".acl-id").last.fill(f"10.1.0.{number}")
        acl = [*acl, Acl(Perm.READ, "ip", f"10.1.0.{number}")]
        return user.button("Save ACL"), lambda: self.note_set(path, "acl", acl)

    def check_tree(self):
        self.client.sync("/")
        assert self.read_tree(self.top) == self.expected

    def save_at_unread_znode(self, path, neighbour):
        """Turn from the draft for ``path`` to a znode whose value does not arrive, try to save there, and return."""
        user = self.user
        user.trap("read")
        user.go(neighbour)
        user.wait_trapped()
        user.page.locator('.znode [role="tab"][aria-selected="true"]').press("Control+s")
        user.page.evaluate("wire.release()")
        user.go(path)
        self.check_tree()

    def change_user(self, name):
        """Log in as another user, who must see nothing of the previous one's drafts and writes."""
        page = self.user.page
        session = page.locator(".at-session", has_text="at peer").inner_text().split()[1]
        had_login = page.locator(".login .user b").count()
        log_in(page, f"{name}:secret")
        expect(page.locator(".at-session")).not_to_contain_text(session)
        expect(self.user.writes).to_have_count(0)
        assert "mine" not in str(page.locator("textarea").evaluate_all("(all) => all.map((it) => it.value)"))
        self.submitted = 0
        if had_login:
            page.go_back()
            expect(page).to_have_url(re.compile("#tree/$"))
            expect(page.locator(".znode h2")).to_have_text("/")

    def resume_move(self):
        """Repeat an interrupted move, after the other client has written at its source, its target or neither."""
        user, source, target = self.user, f"{self.top}-source", f"{self.top}-target"
        interrupt_move(self.client, source, target)
        written = self.rng.choice((None, source, target))
        if written:
            self.client.set(f"{written}/child", b"theirs")
        user.go(source)
        user.button("Copy or move…").click()
        user.page.fill("dialog input", target)
        if written == target:
            expect(user.page.locator("dialog")).to_contain_text("another value than its original")
            user.button("Cancel").click()
        else:
            user.button("Move 2 znodes").dblclick()
            self.submitted += 1
            assert user.outcome(self.submitted) == "saved"
            expect(user.page.locator(".znode h2")).to_have_text(target)
        self.client.sync("/")
        assert self.client.get(f"{target}/child")[0] == (b"theirs" if written else b"original")
        assert bool(self.client.exists(source)) == (written == target)

    def save_in_recording(self):
        """Open a recording while a draft is shown, and try to save that draft."""
        page = self.user.page
        self.prepare("value", self.top, None)
        with page.expect_download() as download:
            page.click("#save")
        self.user.watched.open_paused(download.value.path())
        expect(page.locator("#summary")).to_contain_text("Recording")
        for button in self.user.button("Save value").all():
            button.click()
            self.user.outcome(self.submitted + 1)
        self.check_tree()

    def end_fault(self, peer, end):
        """Deliver or lose what is held back."""
        if end in ("kill", "pause"):
            self.user.order(peer, end)
        if end == "pause":
            expect(self.user.page.locator(f'#controls tr[data-peer="{peer}"] [data-do="resume"]')).to_be_enabled()
        if end != "kill":
            self.user.page.evaluate("wire.cut()" if end == "cut" else "wire.release()")

    def step(self, number, action, rival):
        user, (held, end) = self.user, self.faults[0]
        print(f"step {number}: {action=}, {rival=}, {held=}, {end=}")
        # Each step has its own znode, because a failed write leaves a draft. All have version 0 at first.
        path, neighbour = f"{self.top}/{number}", f"{self.top}/{number}-other"
        child = f"{path}/child"
        for each in (path, neighbour):
            self.create(each)
        submit, note_mine = self.prepare(action, path, child)
        if action != "delete" and self.rng.random() < DETOUR_SHARE:
            self.save_at_unread_znode(path, neighbour)
        if rival == "before":
            self.interfere(action, path, child)()
        elif rival == "recreates":
            self.client.delete(path)
            self.create(path)
        is_obsolete = rival == "before" or (rival == "recreates" and action != "create")
        peer = user.session_peer()
        user.trap(held)
        submit.click(click_count=self.rng.choice((1, 2)))
        self.submitted += 1
        user.page.wait_for_function(IS_TRAPPED_OR_OVER, arg=self.submitted)
        is_trapped, note_theirs = user.page.evaluate("wire.isSprung"), None
        if is_trapped and rival == "during":
            self.client.sync("/")
            note_theirs = self.interfere(action, path, child)
            is_obsolete = held == "request"
        if action != "delete":  # The user turns to another znode, and tries to save there.
            user.go(neighbour)
            user.page.click("#znode-data")
            user.page.keyboard.press("Control+s")
        if is_trapped:
            self.end_fault(peer, end)
            self.faults.rotate()
        outcome = user.outcome(self.submitted)
        if is_trapped and end == "kill":
            user.restart(peer)
        elif is_trapped and end == "pause":
            user.resume(peer)
        user.page.evaluate("wire.trap = null; document.querySelector('dialog')?.close()")

        should_save = not is_obsolete and (held == "reply" or end == "release" or not is_trapped)
        assert outcome == ("saved" if should_save else "not-saved"), user.writes.first.inner_text()
        for note in filter(None, (outcome == "saved" and note_mine, note_theirs)):
            note()
        self.check_tree()
        if outcome != "saved" and action == "value":
            user.go(path)
            assert user.value.input_value().startswith("mine\n"), "the typed work is lost"


@pytest.mark.daily
@pytest.mark.timeout(240)
@pytest.mark.parametrize("seed", SEEDS)
def test_every_znode_is_as_the_page_reports(blank, running, seed):
    with other_client(running) as client:
        mix = Mix(User(blank, running), client, seed)
        blank.page.on("dialog", lambda question: question.accept())  # It asks before it discards drafts.
        # Two consecutive seeds cover every pair of an action and a rival.
        pairs = list(product(ACTIONS, RIVALS))
        random.Random(seed // 2).shuffle(pairs)
        for number, (action, rival) in enumerate(pairs[seed % 2 * STEPS :][:STEPS], 1):
            mix.step(number, action, rival)
            if mix.rng.random() < LOGIN_SHARE:
                mix.change_user(f"user{number}")
        mix.resume_move()
        mix.save_in_recording()
    assert [each for each in blank.problems if each.startswith("error")] == []
