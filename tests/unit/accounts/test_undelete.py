"""Tests of restoring deleted mailboxes and expunged messages during the undelete window."""

from __future__ import annotations

import itertools
import time

import pytest

from mailraft.accounts.undelete import plan as planning
from mailraft.accounts.undelete import restore
from mailraft.client import MailboxRole, MessageView, errors, paths
from mailraft.common.progress import show_progress
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts import mailbox_tombstones
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.v1.mailbox_pb2 import Retention
from mailraft.wire import feature_levels
from one_node import SHARD, OneNode

NUMBERS = itertools.count()


def get_uid(message, mailbox_id):
    """Return the UID of a message in a mailbox."""
    return next(each.uid for each in message.memberships if each.mailbox_id == mailbox_id)


class User:
    """One account, with synchronous helpers that take mailbox paths."""

    def __init__(self, node):
        self.node, self.client, self.name = node, node.client, f"user{next(NUMBERS)}"
        self.call("create_account")

    def call(self, method, *args, **options):
        """Call a method of the client for this account."""
        return self.node.wait(getattr(self.client, method)(self.name, *args, **options))

    def find(self, path):
        """Return the id of a mailbox."""
        return self.call("find_mailbox", path).id

    def create(self, path, *subjects, **options):
        """Create a mailbox with messages, and return their ids."""
        parent, _, name = path.rpartition("/")
        self.call("create_mailbox", name, parent_id=parent and self.find(parent), **options)
        return self.append(path, *subjects)

    def append(self, path, *subjects):
        """Add messages to a mailbox, and return their ids."""
        raws = ([f"Subject: {each}\r\n\r\n".encode()] for each in subjects)
        return [self.call("append", raw, self.find(path))[0].message_id for raw in raws]

    def delete(self, *mailbox_paths):
        """Delete mailboxes with their messages."""
        for path in mailbox_paths:
            self.call("delete_mailbox", self.find(path), force=True)

    def plan(self, mailbox="", **options):
        """Plan an undelete."""
        return self.node.wait(
            planning.plan_undelete(self.client, self.name, mailbox=mailbox, **options)
        )

    def undelete(self, mailbox="", **options):
        """Plan and run an undelete, and return the plan."""
        plan = self.plan(mailbox, **options)
        with show_progress("", 0, visible=False) as bar:
            self.node.wait(restore.run_undelete(self.client, plan, bar))
        return plan

    def contents(self):
        """Return the subjects in each mailbox by UID, leaving out an empty INBOX."""
        result = {}
        for key, path in paths.build_paths(self.call("list_mailboxes")).items():
            page = self.call("list_messages", key, view=MessageView.ENVELOPE)
            messages = sorted(page.messages, key=lambda each, key=key: get_uid(each, key))
            result[path] = "".join(each.derived.envelope.subject for each in messages)
        return {path: text for path, text in result.items() if text or path != "INBOX"}


@pytest.fixture(scope="module")
def node():
    """A node that all tests of this module share."""
    running = OneNode()
    running.set_clock(time.time_ns() // 1_000_000)
    yield running
    running.audit()
    running.close()


@pytest.fixture
def user(node, monkeypatch):
    """A new account, with limits so small that every listing and removal takes several steps."""
    monkeypatch.setattr(rules, "MESSAGES_PER_COMMAND_MAX", 3)
    monkeypatch.setattr(planning, "PAGE_SIZE", 2)
    monkeypatch.setattr(restore, "BATCH_SIZE", 2)
    monkeypatch.setattr("mailraft.client.calls.MAILBOXES_PAGE", 2)
    return User(node)


def test_a_mailbox_returns_with_its_children_in_order(user):
    """Only the named subtree is restored, with its empty mailboxes and in the order of its UIDs."""
    [last] = user.append("INBOX", "z")
    user.create("Work", *"abcdefg", role=MailboxRole.ARCHIVE, subscribed=True)
    user.call("move_messages", [last], user.find("Work"), source=user.find("INBOX"))
    user.call("update_mailbox", user.find("Work"), retention=Retention(max_messages=99))
    user.create("Work/Old", *"hi")
    user.create("Work/Old/Empty")
    user.create("Workshop", "x")
    user.delete("Work/Old/Empty", "Work/Old", "Work", "Workshop")
    plan = user.plan("Work")
    assert [each.subject for each in plan.messages] == [*"abcdefgzhi"]
    assert not plan.warnings
    assert user.contents() == {}
    user.undelete("Work")
    expected = {"Work": "abcdefgz", "Work/Old": "hi", "Work/Old/Empty": ""}
    assert user.contents() == expected
    work = user.call("find_mailbox", "Work")
    assert (work.role, work.subscribed) == (MailboxRole.ARCHIVE, True)
    assert work.retention.max_messages == 99
    assert not user.undelete("Work").messages
    assert user.contents() == expected


def test_namesakes_are_merged(user):
    """A mailbox that was deleted twice and exists again gets all its messages, oldest first."""
    for subjects in ("ab", "cd"):
        user.create("Work", *subjects)
        user.delete("Work")
    user.create("Work", "e")
    user.undelete("Work")
    assert user.contents() == {"Work": "eabcd"}


def test_the_time_selects_deletions_and_messages(user):
    """A time leaves out earlier deletions, and includes messages expunged before a later one."""
    user.create("Work", "a")
    user.delete("Work")
    user.node.set_clock(since_ms := user.node.now_ms() + 1)
    ids = user.create("Work", *"bcd")
    user.call("expunge_messages", [ids[1]])
    user.delete("Work")
    assert [each.subject for each in user.plan("Work").messages] == [*"abd"]
    with pytest.raises(errors.MailboxNotFoundError, match="before the given time"):
        user.plan("Work", since_ms=since_ms + 1)
    user.undelete("Work", since_ms=since_ms)
    assert user.contents() == {"Work": "bcd"}


@pytest.mark.parametrize("name", ["Work/Old", "Job/Old", "old"])
def test_a_mailbox_follows_its_renamed_parent(user, name):
    """The old path, the new path and the last name all find a mailbox whose parent was renamed."""
    user.create("Work")
    user.create("Work/Old", "a")
    user.delete("Work/Old")
    user.call("update_mailbox", user.find("Work"), name="Job")
    user.undelete(name)
    assert user.contents() == {"Job": "", "Job/Old": "a"}


def test_a_deleted_parent_is_created_without_its_messages(user):
    """Restoring a child creates its parent, whose own messages can be restored later."""
    user.create("Entwürfe", "a", role=MailboxRole.DRAFTS)
    user.create("Entwürfe/日本語", "b")
    user.delete("Entwürfe/日本語", "Entwürfe")
    user.create("Drafts", role=MailboxRole.DRAFTS)
    user.undelete("Entwürfe/日本語")
    assert user.contents() == {"Drafts": "", "Entwürfe": "", "Entwürfe/日本語": "b"}
    user.undelete("entwu\u0308rfe")
    assert user.contents() == {"Drafts": "", "Entwürfe": "a", "Entwürfe/日本語": "b"}


def test_unclear_names_restore_nothing(user):
    """An ambiguous or unknown name is an error, and an existing name mentions deleted ones."""
    for parent in "AB":
        user.create(parent)
        user.create(f"{parent}/Old", "a")
        user.delete(f"{parent}/Old")
    with pytest.raises(errors.BadFieldError, match="A/Old or B/Old"):
        user.plan("Old")
    with pytest.raises(errors.MailboxNotFoundError):
        user.plan("ld")
    user.create("Old")
    assert "A/Old" in user.plan("Old").warnings[0]


def test_an_account_at_its_quota_is_restored_whole_or_not_at_all(user, monkeypatch):
    """The quota either is ignored or prevents every change, which it always does at level 4."""
    user.create("Work", *"abc")
    user.delete("Work")
    user.call("update_account", max_messages=2)
    with pytest.raises(errors.OverQuotaError):
        user.undelete("Work")
    with monkeypatch.context() as patch:
        patch.setattr(feature_levels, "IGNORE_QUOTA", feature_levels.LEVEL + 1)
        with pytest.raises(errors.OverQuotaError):
            user.undelete("Work", ignore_quota=True)
    assert user.contents() == {}
    assert "no new mail" in user.undelete("Work", ignore_quota=True).warnings[0]
    assert user.contents() == {"Work": "abc"}


def test_shared_messages_return_to_all_their_mailboxes(user):
    """An expunged message returns to each mailbox; one that stayed elsewhere is reported."""
    ids = user.create("Work", *"ab")
    user.call("copy_messages", ids, "INBOX")
    user.call("expunge_messages", ids[:1])
    user.delete("Work")
    [warning] = user.undelete(since_ms=0).warnings
    assert warning.startswith("1 of the 1 messages of Work")
    assert user.contents() == {"INBOX": "ba", "Work": "a"}


def test_an_interrupted_undelete_continues_in_order(user):
    """Running an undelete again after a part of it restores the rest behind that part."""
    user.create("Work", *"abcde")
    user.delete("Work")
    plan = user.plan("Work")
    del plan.messages[2:]
    with show_progress("", 0, visible=False) as bar:
        user.node.wait(restore.run_undelete(user.client, plan, bar))
    user.undelete("Work")
    assert user.contents() == {"Work": "abcde"}


def test_an_unrecorded_mailbox_is_restored_to_the_inbox(user, monkeypatch):
    """Below the feature level no name is stored, and the messages return to the INBOX in order."""
    monkeypatch.setattr(feature_levels, "MAILBOX_TOMBSTONES", feature_levels.LEVEL + 1)
    user.create("Work", *"abc")
    mailbox_id = user.find("Work")
    user.delete("Work")
    assert not user.call("list_deleted_mailboxes")
    assert "not recorded" in user.undelete(mailbox_id).warnings[0]
    assert user.contents() == {"INBOX": "abc"}


def test_older_servers_restore_to_the_inbox(user):
    """The procedure for servers without the listings restores every message."""
    user.create("Work", *"abcde")
    user.delete("Work")
    call = restore.undelete_without_plan(user.client, user.name, "", 0, dry_run=False)
    assert len(user.node.wait(call)[0]) == 5
    assert sorted(user.contents()["INBOX"]) == [*"abcde"]


def test_a_name_is_forgotten_after_the_window(user):
    """A deleted mailbox is neither listed nor stored once its undelete window has ended."""
    user.call("update_account", undelete_window_ms=1_000)
    user.create("Work", "a")
    user.delete("Work")
    user.node.set_clock(user.node.now_ms() + 1_000)
    assert not user.call("list_deleted_mailboxes")
    user.node.run_maintenance()
    view = user.node._node._store.view(SHARD)
    assert not list(mailbox_tombstones.scan(view, account_key_prefix(user.name), 0))


def test_an_undeleted_mailbox_does_not_expire(user):
    """The age of a deleted mailbox stays off, and that of an existing one is named."""
    rule = Retention(expunge_after_ms=86_400_000)
    for name in ("News", "Lists"):
        user.create(name, "a")
        user.call("update_mailbox", user.find(name), retention=rule)
        user.delete(name)
    assert "expiry of 'News' after 1d is not restored" in user.undelete("News").warnings[0]
    assert not user.call("find_mailbox", "News").retention.expunge_after_ms
    user.create("Lists")
    user.call("update_mailbox", user.find("Lists"), retention=rule)
    assert "expires after 1d" in user.plan("Lists").warnings[0]
