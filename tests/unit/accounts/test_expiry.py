"""Tests of mailboxes that expunge their old messages, by a cluster setting or by their own rule."""

from __future__ import annotations

import asyncio
import contextlib
import time

import pytest

from imap_gateway import PASSWORD, run_gateway, run_single_node
from mailraft.accounts.expiry import list_expiry, set_expiry
from mailraft.accounts.renaming.account import rename_account
from mailraft.client import AsyncClient, MailboxRole, errors
from mailraft.node.mailstore import rules
from mailraft.node.runtime import expiry_scan
from mailraft.v1.mailbox_pb2 import Retention
from one_node import OneNode

HOUR_MS = 3_600_000
AGE_MS = 10 * HOUR_MS
RAW = b"Date: Mon, 1 Jan 2001 00:00:00 +0000\r\nSubject: old\r\n\r\n"
TRASH, JUNK = MailboxRole.TRASH, MailboxRole.JUNK


class ExpiringNode(OneNode):
    """A node with the account anna, whose Trash keeps messages for AGE_MS."""

    def __init__(self):
        super().__init__()
        self.set_clock(time.time_ns() // 1_000_000)
        self.policy, self.keeper = self._node.policy(), self.create_housekeeper()
        self.policy.trash_expunge_after_ms = AGE_MS
        self.create("anna")

    def call(self, method, *arguments, **options):
        return self.wait(getattr(self.client, method)(self.account, *arguments, **options))

    def create(self, account):
        self.account = account
        self.call("create_account")
        self.trash_id = self.call("create_mailbox", "Bin", role=TRASH).id
        self.call("create_mailbox", "Spam", role=JUNK)

    def add(self, mailbox=TRASH, count=1):
        return [each.message_id for each in self.call("append", [RAW] * count, mailbox)]

    def set_age(self, after_ms):
        self.wait(set_expiry(self.client, self.account, self.trash_id, after_ms))

    def count_after(self, duration_ms, mailbox=TRASH):
        """Let time pass, finish all maintenance, and return the number of messages."""
        self.set_clock(self.now_ms() + duration_ms)
        while self.wait(self.keeper.run_round()):
            pass
        return self.call("get_mailbox", mailbox).total_messages


@pytest.fixture
def node(monkeypatch):
    """A node that takes small steps, and accepts request ids although its clock runs ahead."""
    monkeypatch.setattr(rules, "REQUEST_ID_WINDOW_MS", 1000 * HOUR_MS)
    monkeypatch.setattr("mailraft.node.server.STEP_MESSAGES", 2)
    monkeypatch.setattr(expiry_scan, "STEP_ACCOUNTS", 2)
    running = ExpiringNode()
    try:
        yield running
        running.audit(renamed=("hanna",))
    finally:
        running.close()


@pytest.fixture(params=["cluster", "mailbox"])
def either(node, request):
    """The same node, with the age from either source."""
    if request.param == "mailbox":
        node.policy.trash_expunge_after_ms = 0
        node.set_age(AGE_MS)
    return node


def test_age_counts_from_arrival_and_restarts_after_undelete(either):
    """Old mail gets the full time in the Trash, stays in other mailboxes, and can be undeleted."""
    moved, copied = either.add("INBOX", 2)
    assert either.count_after(2 * AGE_MS, "INBOX") == 2
    either.call("move_messages", [moved], TRASH, source="INBOX")
    either.call("copy_messages", [copied], TRASH)
    assert either.count_after(AGE_MS - 1) == 2
    either.add()
    assert either.count_after(HOUR_MS) == 1
    assert either.count_after(0, "INBOX") == 1
    either.call("undelete_messages", [moved])
    assert either.count_after(HOUR_MS) == 2
    assert either.count_after(AGE_MS) == 0


def test_mail_waits_until_it_can_be_undeleted(either):
    """Expiry never purges a message because the expunged mail has reached the quota."""
    either.call("update_account", max_bytes=2 * len(RAW), undelete_window_ms=2 * AGE_MS)
    either.call("expunge_messages", either.add())
    ids = either.add(count=2)
    assert either.count_after(AGE_MS) == 1
    either.count_after(AGE_MS + HOUR_MS)
    assert either.count_after(HOUR_MS) == 0
    assert len(either.call("undelete_messages", ids).messages) == 2
    # A limit on the number of messages does not wait.
    either.call("expunge_messages", ids)
    either.add(count=2)
    either.call("update_mailbox", TRASH, retention=Retention(max_messages=1))
    assert either.count_after(0) == 1


@pytest.mark.parametrize(("inbox_window_ms", "remaining"), [(AGE_MS, 1), (0, 0)])
def test_mail_waits_if_any_of_its_mailboxes_would_keep_it(node, inbox_window_ms, remaining):
    """The Trash keeps nothing for undeletion, so the message's other mailbox decides."""
    node.call("update_account", max_bytes=len(RAW), undelete_window_ms=2 * AGE_MS)
    node.call("expunge_messages", node.add())
    node.call("copy_messages", node.add("INBOX"), TRASH)
    node.call("update_mailbox", TRASH, retention=Retention(undelete_window_ms=0))
    node.call("update_mailbox", "INBOX", retention=Retention(undelete_window_ms=inbox_window_ms))
    assert node.count_after(AGE_MS) == remaining


def test_a_frozen_account_is_left_alone(either):
    """Nothing expires during the last step of a rename."""
    either.add()
    either.set_clock(either.now_ms() + AGE_MS)
    either.call("update_account", freeze_ms=60_000)
    assert either.count_after(0) == 1
    assert either.count_after(HOUR_MS) == 0


def test_setting_reaches_existing_accounts_and_can_be_turned_off(node):
    """Each role has its own setting, and a change applies from the next step."""
    accounts = [f"user{number}" for number in range(5)]
    for account in accounts:
        node.create(account)
        node.add(JUNK, 5)

    def count_all():
        node.count_after(AGE_MS)
        return sum(node.wait(node.client.get_account(each)).usage.messages for each in accounts)

    assert count_all() == 25
    node.policy.junk_expunge_after_ms = AGE_MS
    node.wait(node.keeper.run_round())
    node.policy.junk_expunge_after_ms = 0
    assert count_all() == 23
    node.policy.junk_expunge_after_ms = AGE_MS
    assert count_all() == 0


@pytest.mark.parametrize("own_ms", [0, 9 * AGE_MS])
def test_a_mailbox_overrides_the_setting(node, own_ms):
    """An override stops a scan that has already found the mailbox, and survives a rename."""
    node.call("update_mailbox", TRASH, retention=Retention(max_messages=99))
    node.add(count=3)
    node.set_clock(node.now_ms() + AGE_MS)
    node.wait(node.keeper.run_round())
    node.set_age(own_ms)
    assert node.count_after(AGE_MS) == 1
    node.wait(rename_account(node.client, "anna", "hanna"))
    node.account = "hanna"
    assert node.count_after(2 * AGE_MS) == 1
    trash, *_ = node.wait(list_expiry(node.client, "hanna"))
    assert (trash.own_ms, trash.default_ms, trash.effective_ms) == (own_ms, AGE_MS, own_ms)
    assert trash.mailbox.retention.max_messages == 99
    node.trash_id = trash.mailbox.id
    node.set_age(None)
    assert node.count_after(HOUR_MS) == 0


def test_a_rename_restarts_the_age(either):
    """The renamed account still expunges its messages, and never earlier than the old one."""
    either.add()
    assert either.count_after(AGE_MS - HOUR_MS) == 1
    either.wait(rename_account(either.client, "anna", "hanna"))
    either.account = "hanna"
    assert either.count_after(AGE_MS - 1) == 1
    assert either.count_after(HOUR_MS) == 0


def test_a_new_role_restarts_the_age(node):
    """A folder that becomes the Trash keeps its mail for the full age, and the old one forever."""
    archive = node.call("create_mailbox", "Archive").id
    node.add(archive)
    node.add()
    node.set_clock(node.now_ms() + 2 * AGE_MS)
    node.call("update_mailbox", TRASH, role=MailboxRole.NONE)
    node.call("update_mailbox", archive, role=TRASH)
    node.add()
    assert node.count_after(AGE_MS - 1) == 2
    assert node.count_after(HOUR_MS) == 0
    assert node.count_after(0, node.trash_id) == 1


def test_a_leader_with_a_wrong_clock_expunges_nothing(node):
    """The scan uses only a time that the node's peers agree with."""

    def refuse():
        raise errors.NoLeaderError("the clock is skewed")

    node.add()
    node.keeper._stamp_ms = refuse
    assert node.count_after(2 * AGE_MS) == 1


def test_imap_clients_see_the_expunges(node):
    """A client in IDLE is informed of an expired message."""
    node.add()

    async def idle():
        address = (await node.client.cluster_map()).nodes[0].address
        async with run_gateway(address) as port:
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            with contextlib.closing(writer):
                writer.write(f"a LOGIN anna {PASSWORD}\r\nb SELECT Bin\r\nc IDLE\r\n".encode())
                await reader.readuntil(b"\n+ ")
                node.set_clock(node.now_ms() + AGE_MS)
                await node.keeper.run_round()
                await reader.readuntil(b"* 1 EXPUNGE\r\n")
            await writer.wait_closed()

    node.wait(idle())


async def test_invalid_ages_and_old_clusters_are_refused(tmp_path):
    """An exemption is never accepted while an older node could drop it."""
    async with run_single_node(tmp_path, 4) as address, AsyncClient(address, insecure=True) as mail:
        await mail.create_account("anna")
        for age_ms in (-1, HOUR_MS - 1, 2**64):
            with pytest.raises(errors.BadFieldError, match="one hour"):
                await set_expiry(mail, "anna", "INBOX", age_ms)
        with pytest.raises(errors.FeatureNotEnabledError):
            await mail.update_mailbox("anna", "INBOX", retention=Retention(ignore_default=True))
        await mail.update_mailbox("anna", (await mail.create_mailbox("anna", "Bin")).id, role=TRASH)
