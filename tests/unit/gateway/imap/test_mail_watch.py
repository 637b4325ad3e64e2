"""A session gets no events for its own changes, and misses none of another client."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from contextlib import contextmanager
from unittest import mock

import pytest
from tests.unit.gateway.imap.test_idle import MAIL, start_idle

import imap_gateway
from imap_client import connect_client
from mailraft.client import AsyncClient
from mailraft.gateway.common.watching import AccountWatchRegistry
from mailraft.gateway.imap.mail_watch import PAUSED_EVENTS_MAX, MailWatch
from mailraft.gateway.imap.sharing.monitor import MailboxMonitor
from mailraft.node.services.watching import watch
from mailraft.v1 import change_pb2, common_pb2
from mailraft.wire import tokens
from store_calls import record_store_calls
from three_nodes import run_three_nodes, wait_until

KEY = "alice", "incarnation"
NOTIFY = (
    "NOTIFY SET (selected (MessageNew MessageExpunge FlagChange)) "
    "(personal (MessageNew MessageExpunge FlagChange SubscriptionChange))"
)


class ScriptedWatch:
    """A MailWatch whose events the test sends. It also serves as the pool and the registry."""

    def __init__(self):
        self.changed = asyncio.Event()
        self.mail_watch = MailWatch(self, self.changed)
        self.watcher = None

    def choose_registry(self, _):
        return self

    @contextmanager
    def watch(self, _account, _incarnation, watcher):
        self.watcher = watcher
        yield
        self.watcher = None

    def send(self, modseq, mailboxes=1):
        """Report the changes up to a MODSEQ."""
        change = change_pb2.WatchChange(state=tokens.encode_state(tokens.StateToken(0, 1, modseq)))
        for _ in range(mailboxes):
            change.mailboxes.add()
        self.watcher.account_changed(change_pb2.WatchResponse(change=change))

    def wait(self):
        """Let the connection wait for a command, and return whether it is woken."""
        self.mail_watch.resume({KEY})
        is_woken = self.changed.is_set()
        self.changed.clear()
        self.mail_watch.pause()
        return is_woken


@pytest.fixture
def scripted():
    """Return a watch whose subscription has begun at the MODSEQ 10."""
    scripted = ScriptedWatch()
    assert scripted.wait()
    scripted.send(10, mailboxes=0)
    assert scripted.wait()
    return scripted


@pytest.mark.parametrize("is_own", list(itertools.product([True, False], repeat=4)), ids=str)
def test_a_merged_event_wakes_unless_all_its_changes_are_own(scripted, is_own):
    """A change of another client wakes a connection wherever it lies among its own changes."""
    scripted.send(14)  # The event overtakes the responses.
    for modseq in itertools.compress(range(11, 15), is_own):
        scripted.mail_watch.record_own_modseq(KEY, modseq)
    assert scripted.wait() == (not all(is_own))


def test_late_events_are_recognized_again_after_another_change(scripted):
    """Only the event with the change of another client wakes a connection that keeps writing."""
    for modseq in (12, 13, 14, 15):
        scripted.mail_watch.record_own_modseq(KEY, modseq)
    for modseq, is_woken in ((12, True), (14, False), (15, False), (16, True)):
        scripted.send(modseq)
        assert scripted.wait() == is_woken


def test_an_own_change_of_two_mailboxes_wakes(scripted):
    """NOTIFY reports the other mailbox of a message whose flags the connection has changed."""
    scripted.mail_watch.record_own_modseq(KEY, 11)
    scripted.send(11, mailboxes=2)
    assert scripted.wait()


def test_a_connection_that_no_longer_waits_unsubscribes(scripted):
    """Unused events end the subscription, and the next wait begins with a read."""
    for modseq in range(11, 11 + PAUSED_EVENTS_MAX):
        scripted.mail_watch.record_own_modseq(KEY, modseq)
        scripted.send(modseq)
    assert scripted.watcher is None
    assert scripted.wait()
    assert scripted.watcher is not None


@pytest.fixture
def events(monkeypatch):
    """Return the changes that the gateways of the test receive, which nodes do not merge."""
    received = []
    dispatch = AccountWatchRegistry._dispatch

    def record(registry, event):
        received.append(event.change)
        dispatch(registry, event)

    monkeypatch.setattr(AccountWatchRegistry, "_dispatch", record)
    monkeypatch.setattr(watch, "MERGE_INTERVAL_S", 0.0)
    return received


async def toggle_flag(session, times):
    """Set and clear a flag of the first message."""
    for sign in itertools.islice(itertools.cycle("+-"), times):
        await session.ok(f"UID STORE 1 {sign}FLAGS.SILENT (\\Answered)")


async def read_until(session, text):
    """Read responses until one contains a text."""
    while text not in (line := await session.read_line()):
        assert line


async def test_flag_changes_cause_no_events(events, node, imap_client):
    """The gateway of a session without IDLE and NOTIFY learns only of changes to the account."""
    await wait_until(lambda: bool(events))
    await imap_client.append("INBOX", MAIL)
    await imap_client.ok("SELECT INBOX")
    await toggle_flag(imap_client, 4)
    async with AsyncClient(node, insecure=True) as mail:
        await mail.update_account("alice", attributes={"changed": "yes"})
    await wait_until(lambda: len(events) > 1)
    assert [list(each.types) for each in events] == [[], [common_pb2.OBJECT_TYPE_ACCOUNT]]


async def test_notify_reads_nothing_for_own_flag_changes(events, port, imap_client, monkeypatch):
    """With NOTIFY, only the change of another client makes the gateway list the mailboxes."""
    reads = []
    read = MailboxMonitor.read

    async def record(monitor):
        reads.append(monitor)
        return await read(monitor)

    monkeypatch.setattr(MailboxMonitor, "read", record)
    await imap_client.ok("CREATE Work")
    await imap_client.append("INBOX", MAIL)
    await imap_client.ok("SELECT INBOX")
    await imap_client.ok(NOTIFY)
    await wait_until(lambda: sum(each.subscribed for each in events) == 2)
    await imap_client.ok("NOOP")
    await imap_client.ok("NOOP")
    reads.clear()
    await toggle_flag(imap_client, 6)
    assert not reads
    async with connect_client(port) as other:
        await other.append("Work", MAIL)
    await read_until(imap_client, 'STATUS "Work"')


async def test_idle_reports_changes_after_its_subscription_has_ended(events, port, imap_client):
    """A client that returns to IDLE after many commands gets the earlier and the later changes."""
    await imap_client.append("INBOX", MAIL)
    await imap_client.ok("SELECT INBOX")
    await start_idle(imap_client)
    await wait_until(lambda: sum(each.subscribed for each in events) == 2)
    imap_client.send("DONE\r\n")
    await imap_client.read_until_tag("i")
    while len(events) < 2 + PAUSED_EVENTS_MAX:
        await toggle_flag(imap_client, 2)
    async with connect_client(port) as other:
        await other.append("INBOX", MAIL)
        await start_idle(imap_client)
        await read_until(imap_client, "* 2 EXISTS")
        await other.append("INBOX", MAIL)
        await read_until(imap_client, "* 3 EXISTS")
    await wait_until(lambda: sum(each.subscribed for each in events) == 3)


@pytest.mark.parametrize("flag", ["\\Flagged", "\\Seen"], ids=["changed", "unchanged"])
async def test_store_reads_the_changes_only_if_it_may_have_missed_one(port, imap_client, flag):
    """A STORE needs no read if the account has not changed since the session's last read."""
    await imap_client.ok("CREATE Work")
    await imap_client.append("INBOX", MAIL, MAIL, MAIL, flags="\\Seen")
    await imap_client.ok("SELECT INBOX")
    async with connect_client(port) as other:
        await other.ok("SELECT INBOX")
        await other.append("Work", MAIL)
        await imap_client.ok("NOOP")
        with record_store_calls() as calls:
            assert not await imap_client.ok(f"STORE 1 +FLAGS.SILENT ({flag})")
        assert calls.batched + calls.tunneled + calls.separate == Counter(["ModifyKeywords"])
        await other.ok("STORE 3 +FLAGS (\\Draft)")
        [missed] = await imap_client.ok(f"STORE 2 +FLAGS.SILENT ({flag})")
        assert missed.startswith("* 3 FETCH")


@pytest.mark.slow
async def test_changes_around_a_failover_are_reported(tmp_path):
    """IDLE and NOTIFY get the changes before and after a failover, and a deletion ends them."""
    async with run_three_nodes(tmp_path) as nodes, nodes.client() as mail:
        await mail.create_account("carol")
        leader = nodes.leader
        follower = next(each for each in nodes.map.nodes if each.id != leader)
        async with (
            imap_gateway.run_gateway(follower.address) as port,
            connect_client(port, "carol") as idling,
            connect_client(port, "carol") as notified,
            connect_client(port, "carol") as other,
        ):
            await other.append("INBOX", MAIL, MAIL)
            for session in (idling, notified, other):
                await session.ok("SELECT INBOX")
            await start_idle(idling)
            await notified.ok(NOTIFY)
            await toggle_flag(notified, 3)
            await other.ok("STORE 2 +FLAGS (\\Draft)")
            await nodes.stop(leader)
            await other.ok("STORE 2 +FLAGS (\\Flagged)")
            for session in (idling, notified):
                await read_until(session, "\\Flagged")
            await toggle_flag(other, 3)
            await mail.delete_account("carol", force=True)
            for session in (idling, notified, other):
                await read_until(session, "* BYE")


def test_each_outage_causes_one_warning(scripted):
    """A second outage is reported however soon it follows the first."""
    scripted.mail_watch.resume({KEY})
    for _ in range(2):
        scripted.watcher.account_unreachable()
        assert scripted.mail_watch.take_outage_warning()
        scripted.watcher.account_unreachable()
        assert not scripted.mail_watch.take_outage_warning()
        scripted.watcher.account_recovered()


def test_only_a_lasting_outage_of_the_own_account_disconnects(scripted, monkeypatch):
    """The grace period needs a warning and that outage, and starts again after a recovery."""
    clock = mock.Mock()
    monkeypatch.setattr("mailraft.gateway.imap.mail_watch.time", clock)
    mail_watch = scripted.mail_watch
    mail_watch.resume({KEY})

    def is_disconnected_at(now_s):
        clock.monotonic.return_value = now_s
        scripted.changed.clear()
        mail_watch.handle_own_outage()
        assert scripted.changed.is_set() == mail_watch.must_disconnect
        return mail_watch.must_disconnect

    assert not is_disconnected_at(0)
    scripted.watcher.account_unreachable()
    assert not is_disconnected_at(100)
    mail_watch.handle_own_recovery()
    assert not is_disconnected_at(200)
    assert not is_disconnected_at(229)
    assert is_disconnected_at(260)
