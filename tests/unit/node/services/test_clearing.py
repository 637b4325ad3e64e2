"""Tests of the period in which a large deleted mailbox or account is still being removed.

In these tests a maintenance step removes 3 messages, and steps run only when a test or a call
triggers them.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress

import pytest

from mailraft.client import Ack, AsyncClient, ObjectType, errors
from mailraft.internal.v1 import command_pb2
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.maintenance import task_queue
from mailraft.node.mailstore.queries import deleted_mailboxes
from mailraft.node.runtime import housekeeper
from mailraft.node.services.accounts import clearing
from mailraft.node.services.accounts.usage import UsageCalculator
from mailraft.node.services.base import HandlerCall
from mailraft.v1 import cluster_pb2, error_pb2
from mailraft.v1.message_service_pb2 import ExpungedSince
from one_node import DEADLINE_S, OneNode

STEP = 3
ALL_TIME = ExpungedSince(from_ms=0)


@pytest.fixture(scope="module")
def _running() -> Iterator[OneNode]:
    """A node that all tests of this module share."""
    running = OneNode()
    running.set_clock(time.time_ns() // 1_000_000)
    yield running
    running.close()


@pytest.fixture
def node(_running: OneNode, monkeypatch: pytest.MonkeyPatch) -> OneNode:
    """The shared node, configured with small maintenance steps."""
    monkeypatch.setattr(rules, "MESSAGES_PER_COMMAND_MAX", STEP)
    monkeypatch.setattr(deleted_mailboxes, "ROWS_MAX", 2)
    monkeypatch.setattr(housekeeper, "STEPS_PER_ROUND_MAX", 1)
    return _running


async def append(mail: AsyncClient, name: str, mailbox: str, sizes: Sequence[int]) -> list[str]:
    """Append messages of the given sizes to a mailbox, and return their ids."""
    ids: list[str] = []
    for start in range(0, len(sizes), STEP):
        raws = [b"x" * size for size in sizes[start : start + STEP]]
        ids += [each.message_id for each in await mail.append(name, raws, mailbox)]
    return ids


async def create_and_delete_large_mailbox(
    mail: AsyncClient, name: str, linked: int = 0
) -> list[str]:
    """Fill a new mailbox with twelve messages of 1 to 12 bytes, delete it, and return their ids.

    The first `linked` messages are also in the INBOX.
    """
    mailbox = (await mail.create_mailbox(name, "large")).id
    ids = await append(mail, name, mailbox, range(1, 13))
    for each in ids[:linked]:
        await mail.copy_messages(name, [each], "INBOX")
    await mail.delete_mailbox(name, mailbox, force=True)
    return ids


async def get_usage(mail: AsyncClient, name: str) -> tuple[int, int]:
    """Return an account's message and byte usage, checking that GetAccount and listings agree."""
    one = (await mail.get_account(name)).usage
    listed = [each.usage async for each in mail.list_accounts() if each.account_id == name]
    assert listed == [one]
    return one.messages, one.bytes


# ---- Quota usage ---------------------------------------------------------------------------------


class AccountModel:
    """A model of an account in which a user randomly changes messages and deletes mailboxes."""

    def __init__(self, mail: AsyncClient, seed: int) -> None:
        self.mail, self.name, self.rng = mail, f"model{seed}", random.Random(seed)
        self.sizes: dict[str, int] = {}
        self.memberships: dict[str, set[str]] = {}  # The mailboxes of each existing message.
        self.expunged: set[str] = set()
        self.mailboxes: list[str] = []

    async def act(self) -> None:
        """Perform one random operation on the account and on the model."""
        rng, mail, name = self.rng, self.mail, self.name
        mailbox = rng.choice(self.mailboxes)
        one = rng.choice(sorted(self.memberships)) if self.memberships else ""
        match rng.randint(0, 9):
            case 0:
                await mail.delete_mailbox(name, mailbox, force=True)
                self.mailboxes.remove(mailbox)
                for each in sorted(self.memberships):
                    self._leave(each, {mailbox})
                await self.create()
            case 1 | 2 | 3:
                sizes = [rng.randint(1, 99) for _ in range(rng.randint(1, 9))]
                ids = await append(mail, name, mailbox, sizes)
                self.sizes |= dict(zip(ids, sizes, strict=True))
                self.memberships |= {each: {mailbox} for each in ids}
            case 4 | 5 if one:
                await mail.copy_messages(name, [one], mailbox)
                self.memberships[one].add(mailbox)
            case 6 if one:
                source = rng.choice(sorted(self.memberships[one]))
                await mail.move_messages(name, [one], mailbox, source=source)
                self.memberships[one] = self.memberships[one] - {source} | {mailbox}
            case 7 if one:
                await mail.expunge_messages(name, [one])
                self._leave(one, set(self.mailboxes))
            case 8 if self.expunged:
                ids = rng.sample(sorted(self.expunged), min(len(self.expunged), STEP))
                await self.undelete(ids, mailbox)

    async def create(self) -> None:
        """Create another mailbox."""
        created = await self.mail.create_mailbox(self.name, f"box{self.rng.random()}")
        self.mailboxes.append(created.id)

    async def undelete(self, selector: Sequence[str] | ExpungedSince, mailbox: str) -> bool:
        """Undelete messages into a mailbox, and return whether more remain."""
        reply = await self.mail.undelete_messages(self.name, selector, to=mailbox)
        assert not reply.not_found_ids
        restored = {each.id for each in reply.messages}
        assert restored <= self.expunged
        self.expunged -= restored
        self.memberships |= {each: {mailbox} for each in restored}
        return reply.more

    def _leave(self, message: str, mailboxes: set[str]) -> None:
        self.memberships[message] -= mailboxes
        if not self.memberships[message]:
            del self.memberships[message]
            self.expunged.add(message)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_usage_and_undeletion_are_exact_at_any_moment(node: OneNode, seed: int) -> None:
    """Usage and undelete are exact at every point during the removal of deleted mailboxes."""

    async def run() -> None:
        model = AccountModel(node.client, seed)
        await node.client.create_account(model.name)
        for _ in range(3):
            await model.create()
        for _ in range(60):
            await model.act()
            if model.rng.random() < 0.3:
                await node.run_maintenance_pass()
            total = sum(model.sizes[each] for each in model.memberships)
            assert await get_usage(node.client, model.name) == (len(model.memberships), total)
        while await model.undelete(ALL_TIME, model.mailboxes[0]):
            pass
        assert not model.expunged

    node.wait(run())
    node.audit()


def test_update_account_reports_exact_usage(node: OneNode) -> None:
    """The usage in an UpdateAccount response excludes the messages of deleted mailboxes."""

    async def run() -> None:
        await node.client.create_account("updated")
        await create_and_delete_large_mailbox(node.client, "updated", linked=5)
        changed = await node.client.update_account("updated", max_messages=7)
        assert (changed.usage.messages, changed.usage.bytes) == (5, 15)

    node.wait(run())


# ---- Calls that deleted messages must not block --------------------------------------------------


def test_deleted_messages_do_not_cause_quota_errors(
    node: OneNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The messages of a deleted mailbox never cause an addition to exceed the quota.

    This holds for appends, deliveries, copies and uploads. A real excess is still rejected.
    """
    policy = cluster_pb2.LevelPolicy(allow_accepted=True)
    monkeypatch.setattr(node._node, "policy", lambda: policy)

    async def run() -> None:
        mail = node.client
        full = []
        for method in ("append", "deliver", "accepted", "copy", "upload"):
            name = f"full-{method}"
            await mail.create_account(name, max_messages=13, max_bytes=2_000_000)
            kept = await append(mail, name, "INBOX", [1])
            await create_and_delete_large_mailbox(mail, name)
            match method:
                case "append":
                    await append(mail, name, "INBOX", [1] * 12)
                case "deliver":
                    full.append(name)
                case "accepted":
                    await mail.deliver(b"x", [name], ack=Ack.ACCEPTED)
                    full.append(name)
                case "copy":
                    await mail.copy_messages(name, kept, "INBOX", duplicate=True)
                case "upload":
                    await mail.append(name, [b"x" * 1_999_990])
        result = await mail.deliver(b"y", ["full-append", *full])
        assert list(result.failed) == ["full-append"]
        assert isinstance(result.failed["full-append"], errors.OverQuotaError)
        assert [await get_usage(mail, each) for each in full] == [(2, 2), (3, 3)]

    node.wait(run())
    node.audit()


def test_all_deliveries_of_a_call_can_use_the_freed_quota(node: OneNode) -> None:
    """All concurrent deliveries succeed, not only the one that triggers the pending removal."""

    async def run() -> None:
        mail = node.client
        await mail.create_account("together", max_messages=12)
        await create_and_delete_large_mailbox(mail, "together")
        await asyncio.gather(*(mail.deliver(b"x", ["together"]) for _ in range(12)))
        assert await get_usage(mail, "together") == (12, 12)

    node.wait(run())


def test_an_account_with_only_deleted_messages_is_empty(node: OneNode) -> None:
    """An account whose messages await removal can be deleted without force and recreated."""

    async def run() -> None:
        mail = node.client
        await mail.create_account("empty")
        await create_and_delete_large_mailbox(mail, "empty")
        await mail.delete_account("empty")
        await mail.create_account("empty")
        await append(mail, "empty", "INBOX", [1] * 12)
        with pytest.raises(errors.AccountNotEmptyError):
            await mail.delete_account("empty")
        await mail.delete_account("empty", force=True)
        await mail.create_account("empty")
        assert await get_usage(mail, "empty") == (0, 0)

    node.wait(run())
    node.audit()


# ---- Undelete and the change feed ----------------------------------------------------------------


def test_messages_can_be_undeleted_right_after_a_mailbox_deletion(node: OneNode) -> None:
    """The messages of a just-deleted mailbox can be previewed and undeleted by id or by time."""

    async def run() -> None:
        mail = node.client
        await mail.create_account("ids")
        created = await create_and_delete_large_mailbox(mail, "ids")
        first, last = created[:STEP], created[-STEP:]
        done = await mail.undelete_messages("ids", first, to="INBOX")
        assert [each.id for each in done.messages] == first
        assert task_queue.next_clearing_command(
            node._node.replica_for_account("ids").view, account_key_prefix("ids")
        )
        preview = await mail.undelete_messages("ids", last, validate_only=True)
        assert ([each.id for each in preview.messages], preview.more) == (last, False)
        await mail.create_account("time")
        ids = await create_and_delete_large_mailbox(mail, "time", linked=2)
        preview = await mail.undelete_messages("time", ALL_TIME, validate_only=True)
        assert ([each.id for each in preview.messages], preview.more) == (last[::-1], True)
        restored, more = [], True
        while more:
            reply = await mail.undelete_messages("time", ALL_TIME, to="INBOX")
            restored += [each.id for each in reply.messages]
            more = reply.more
        assert sorted(restored) == sorted(ids[2:])

    node.wait(run())


def test_a_call_that_runs_out_of_time_is_retryable(node: OneNode, monkeypatch) -> None:
    """A call that cannot finish a pending removal gets DEADLINE_EXCEEDED, and retries progress."""
    run_step = clearing._run_step

    async def time_out_after_step(*arguments: object) -> None:
        await run_step(*arguments)
        raise TimeoutError

    async def retry[T](attempt: Callable[[], Awaitable[T]]) -> tuple[int, T]:
        for count in range(20):
            with suppress(errors.DeadlineExceededError):
                return count, await attempt()
        raise AssertionError("the retries make no progress")

    async def run() -> None:
        await node.client.create_account("late")
        await create_and_delete_large_mailbox(node.client, "late", linked=1)
        shards = node._node
        replica, usage, call = (
            shards.replica_for_account("late"),
            UsageCalculator(),
            HandlerCall(shards, 0.0),
        )
        count, record = await retry(lambda: usage.read_account(replica, "late", call))
        assert (count, record.used_messages, record.used_bytes) == (4, 1, 1)
        refusal = command_pb2.Refusal(reason=error_pb2.ERROR_REASON_OVER_QUOTA)
        assert not await clearing.finish_for_retry(replica, {"late": refusal}, call)
        assert refusal.reason == error_pb2.ERROR_REASON_DEADLINE_EXCEEDED

        monkeypatch.setattr(clearing, "_run_step", time_out_after_step)
        long_call = HandlerCall(shards, shards.now_s() + DEADLINE_S)
        count, _ = await retry(lambda: clearing.finish(replica, "late", long_call))
        assert count > 0
        assert not await clearing.finish(replica, "late", call)

    node.wait(run())


def test_the_change_feed_reports_each_removed_message(node: OneNode) -> None:
    """A client that follows the change feed through a mailbox deletion reaches the right state."""
    mail = node.client

    async def begin() -> tuple[list[str], str]:
        await mail.create_account("followed")
        mailbox = (await mail.create_mailbox("followed", "large")).id
        ids = await append(mail, "followed", mailbox, range(1, 13))
        await mail.copy_messages("followed", ids[:2], "INBOX")
        state = (await mail.search_messages("followed")).state
        await mail.delete_mailbox("followed", mailbox, force=True)
        return ids, state

    ids, state = node.wait(begin())
    existing = set(ids)
    for run_maintenance in (
        lambda: node.wait(node.run_maintenance_pass()),
        node.run_maintenance,
        node.run_maintenance,
    ):
        page = node.wait(mail.list_changes("followed", state, types=[ObjectType.MESSAGE]))
        state = page.new_state
        for each in page.changes:
            assert not each.created
            assert existing.issuperset(each.updated)
            existing -= set(each.destroyed)
        run_maintenance()
    assert existing == set(ids[:2])
