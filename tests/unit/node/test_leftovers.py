"""No scan reads what was deleted long ago, and what a deletion leaves behind expires."""

from __future__ import annotations

import asyncio
import time
from contextlib import aclosing

import pytest

from background import run_tasks
from mailraft.accounts.keywords import KeywordSpellings, parse_spellings
from mailraft.client import errors
from mailraft.internal.v1.command_pb2 import PointerChange
from mailraft.node.engine import keys
from mailraft.node.engine.store import NodeStore
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts import pointer_expiry, tombstones
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.queries import queries
from mailraft.node.runtime import deletion_markers
from mailraft.node.services.leftovers.cleanup import ShardCleanup
from mailraft.node.services.names.shard_calls import PointerClient
from mailraft.v1.common_pb2 import GRANTEE_KIND_ACCOUNT, Grantee
from mailraft.v1.login_pb2 import HolderQuery
from mailraft.v1.rights_pb2 import Grant
from mailraft.wire import feature_levels, share_pointers
from mailraft.wire.reserved_attributes import RENAME_COPY
from site_builder import InProcessSite

DAY_MS = 86_400_000
MAIL = b"Subject: hello\r\n\r\ntext\r\n"


class AgeingSite(InProcessSite):
    """A node and a client whose wall clock jumps.

    A shard counts a jump as age until `check_clocks` has run.
    """

    offset_ms = 0

    async def pass_days(self, count):
        """Advance the clock, and run the pass that is then due."""
        self.offset_ms += count * DAY_MS
        await run_tasks("housekeeper", "leftovers")

    async def check_clocks(self):
        """Let the shards record the jumps of the clock, and follow it back."""
        while await self.running[1].shard_clocks.run_round():
            pass

    def list_views(self):
        return [each.view for each in self.running[1].replicas()]

    def list_rows(self, start=b"", end=b"\xff\xff\xff"):
        return [row for view in self.list_views() for row in view.scan(start, end)]

    def find(self, text):
        """Return the rows that contain a text in any letter case."""
        return [key for key, value in self.list_rows() if text in (key + value).lower()]

    async def churn(self, count):
        async def create_and_delete(name):
            await self.client.create_account(name)
            await self.client.delete_account(name)

        await asyncio.gather(*(create_and_delete(f"ticket{each}") for each in range(count)))

    async def share(self, owner, name):
        """Create an account, and give it the INBOX of an owner."""
        account = await self.client.create_account(name)
        grantee = Grantee(kind=GRANTEE_KIND_ACCOUNT, name=name, incarnation=account.incarnation)
        inbox = await self.client.find_mailbox(owner, "INBOX")
        await self.client.set_rights(
            owner, [Grant(mailbox_id=inbox.id, grantee=grantee, rights="lr")]
        )

    async def list_grantees(self, owner):
        return sorted(each.grantee.name for each in await self.client.list_rights(owner))


@pytest.fixture
async def site(tmp_path, monkeypatch):
    """Yield a node with two shards and the account ann."""
    real_time_ns = time.time_ns
    async with AgeingSite(tmp_path, shards=2) as started:
        monkeypatch.setattr(time, "time_ns", lambda: real_time_ns() + started.offset_ms * 1_000_000)
        started.client = started.connect()
        await started.client.create_account("ann")
        await started.running[1].name_pointers.run_round()
        yield started


def list_scanned_names(site):
    """Return the names that every scan of the accounts reads."""
    return [name for view in site.list_views() for name, _ in queries.scan_account_names(view, "")]


async def test_a_scan_of_the_accounts_reads_no_deleted_one(site):
    """The next account with the name still knows of its predecessor, even after years."""
    await site.churn(10)
    assert list_scanned_names(site) == ["ann"]
    for _ in range(3):
        await site.pass_days(400)
    await site.client.create_account("ticket3")
    assert (await site.client.get_account("ticket3")).predecessor_deleted_time_ms


@pytest.mark.parametrize("page_size", [1, 3, 20])
async def test_the_pages_of_recent_deletions_name_each_account_once(site, page_size):
    """A watch that resumes reads these pages, and must neither miss a deletion nor repeat one."""
    await site.churn(10)
    names = []
    for view in site.list_views():
        start = keys.recent_deletion(0)
        while start:
            prefixes, start = tombstones.read_recent(view, start, page_size)
            names += [keys.parse_account(each).decode() for each in prefixes]
            assert len(prefixes) <= page_size
            assert len(names) <= 10
    assert sorted(names) == [f"ticket{each}" for each in range(10)]


async def test_earlier_tombstones_are_read_in_steps_until_they_are_archived(site, monkeypatch):
    """A page of the API is full all the same."""
    monkeypatch.setattr(queries, "SKIPPED_TOMBSTONES_MAX", 3)
    with monkeypatch.context() as earlier:
        earlier.setattr(feature_levels, "LEFTOVERS", feature_levels.LEVEL + 1)
        await site.churn(30)
    await site.client.create_account("bob")
    for view in site.list_views():
        accounts, after = queries.list_accounts(view, "", 100)
        scanned = [name for name, _ in queries.scan_account_names(view, "")]
        assert scanned.index(after) + 1 == len(accounts) + 3
    listed = [each.account_id async for each in site.client.list_accounts(page_size=1)]
    assert sorted(listed) == ["ann", "bob"]
    await site.pass_days(0)
    assert sorted(list_scanned_names(site)) == ["ann", "bob"]
    assert (await site.client.look_up_name("ticket7")).deleted_time_ms


async def test_a_shard_is_compacted_when_most_of_its_accounts_are_deleted(site, monkeypatch):
    """Until then, the markers of deleted rows at most double the cost of a scan."""
    compacted = []
    monkeypatch.setattr(deletion_markers, "DELETIONS_MIN", 2)
    monkeypatch.setattr(NodeStore, "compact_state", lambda _, start, _end: compacted.append(start))
    await asyncio.gather(*(site.client.create_account(f"user{each}") for each in range(20)))
    await run_tasks("deletion markers")
    await site.churn(6)
    await run_tasks("deletion markers")
    assert not compacted
    monkeypatch.setattr(deletion_markers, "PAUSE_FACTOR", 0)
    await site.churn(40)
    await run_tasks("deletion markers")
    await site.churn(1)
    await run_tasks("deletion markers")
    assert len(compacted) == len(set(compacted)) == 2


async def test_a_few_deletions_do_not_rewrite_a_large_shard(site, monkeypatch):
    """The compaction would cost far more than the scans that it speeds up."""
    compacted = []
    monkeypatch.setattr(deletion_markers, "DELETIONS_MIN", 2)
    monkeypatch.setattr(NodeStore, "compact_state", lambda _, start, _end: compacted.append(start))
    monkeypatch.setattr(NodeStore, "estimate_compaction_bytes", lambda *_: 100 * 1024**2)
    await run_tasks("deletion markers")
    await site.churn(10)
    await run_tasks("deletion markers")
    assert not compacted


async def test_a_watcher_that_resumes_learns_of_an_archived_deletion(site):
    """The scan of the accounts no longer finds it."""
    await site.client.create_account("bob")
    shard = site.running[1].replica_for_account("bob").group
    site.offset_ms += 10
    await site.client.create_mailbox("bob", "Work")
    async with aclosing(site.client.watch_shard(shard)) as stream:
        cursor = (await anext(stream)).cursor
    await site.client.delete_account("bob")
    async with aclosing(site.client.watch_shard(shard, cursor)) as stream:
        await anext(stream)
        response = await anext(stream)
    assert [each.account_id for each in response.changes] == ["bob"]


async def test_a_rewind_of_the_clock_redates_an_archived_tombstone(site):
    """A deletion in the future would make the new owner's aliases look stale."""
    await site.check_clocks()
    await site.client.create_account("bob")
    site.offset_ms = 365 * DAY_MS
    await site.client.delete_account("bob")
    site.offset_ms = 0
    await site.check_clocks()
    view = site.running[1].replica_for_account("bob").view
    [(key, _)] = view.scan(*keys.RECENT_DELETIONS)
    deleted_ms = queries.deletion_time_ms(view, "bob")
    assert keys.parse_recent_deletion(key) == (deleted_ms, account_key_prefix("bob"))
    assert deleted_ms < site.running[1].wall_ms() + DAY_MS


async def test_no_row_has_a_deleted_name_after_a_month(site):
    """A gateway that knows the address still finds the deleted account in its spelling."""
    client = site.client
    await client.set_alias("kept@example.org", ["ann"])
    await site.share("ann", "Former.User@example.org")
    await client.set_alias("former.alias@example.org", ["ann"])
    await site.share("Former.User@example.org", "bob")
    await client.delete_alias("former.alias@example.org")
    await client.delete_account("Former.User@example.org")
    for days in (0, 1, 33):
        assert site.find(b"former")
        await site.pass_days(days)
    # A write removes the expired replies, and the changes of the pass expire a month later.
    await site.pass_days(33)
    await site.churn(6)
    assert site.find(b"former") == []
    found = await client.look_up_name("former.user", "former.user@example.org")
    assert (found.address_spellings, found.complete) == (["Former.User@example.org"], True)
    assert (await client.look_up_name("kept", "kept@example.org")).address_spellings
    holders = await client.look_up_name("ann", "ann", holders=HolderQuery())
    assert holders.address_spellings == ["kept@example.org"]


async def test_the_pointer_of_a_name_that_is_created_during_the_pass_stays(site, monkeypatch):
    """The pass has found the pointer unused twice, and proposes its removal too late."""
    await site.client.set_alias("info@example.org", ["ann"])
    await site.client.delete_alias("info@example.org")
    await site.pass_days(0)
    commit = ShardCleanup.commit
    actions = set()

    async def create_first(cleanup, command):
        actions.update(each.action for each in command.remove_leftovers.pointers)
        await site.client.set_alias("info@example.org", ["ann"])
        await commit(cleanup, command)

    before = site.list_rows(*keys.NAME_POINTERS)
    assert all(pointer_expiry.parse_mark_ms(value) for _, value in before)
    monkeypatch.setattr(ShardCleanup, "commit", create_first)
    await site.pass_days(1)
    assert actions == {PointerChange.ACTION_REMOVE}
    assert site.list_rows(*keys.NAME_POINTERS) == [(key, b"") for key, _ in before]


async def test_a_jump_of_the_clock_removes_no_pointer(site):
    """The call that stored the pointer may still be about to create its name."""
    await site.check_clocks()
    await site.running[1].name_pointers.prepare_name("info@example.org", float("inf"))
    await site.pass_days(0)
    await site.pass_days(365)
    assert len(site.list_rows(*keys.NAME_POINTERS)) == 1


async def test_nothing_is_removed_while_the_shard_of_a_name_does_not_answer(site, monkeypatch):
    """The pass is repeated when it does."""
    await site.share("ann", "bob@example.org")
    await site.client.delete_account("bob@example.org")
    before = site.list_rows(*keys.NAME_POINTERS)

    async def fail(*_):
        raise errors.NoLeaderError("the shard is down")

    with monkeypatch.context() as outage:
        outage.setattr(PointerClient, "describe", fail)
        for _ in range(2):
            await site.pass_days(1)
    assert site.list_rows(*keys.NAME_POINTERS) == before
    assert await site.list_grantees("ann") == ["bob@example.org"]
    site.offset_ms += DAY_MS // 12
    await site.pass_days(0)
    assert await site.list_grantees("ann") == []


async def test_only_the_shares_of_deleted_accounts_are_removed(site):
    """A new account with a used name keeps its grant, and so does an unfinished rename."""
    client = site.client
    for name in ("deleted", "reused", "renamed", "kept"):
        await site.share("ann", name)
    await site.share("deleted", "bob")
    await client.delete_account("deleted")
    await client.delete_account("reused")
    await site.share("ann", "reused")
    await client.create_account("copy", attributes={RENAME_COPY: "renamed"})
    await client.delete_account("renamed", alias_target="copy")
    await site.pass_days(0)
    assert await site.list_grantees("ann") == ["kept", "renamed", "reused"]
    assert not await client.get_documents("bob", [share_pointers.locate_pointer("deleted")])
    assert await client.get_documents("kept", [share_pointers.locate_pointer("ann")])


async def test_deleted_grantees_are_removed_at_the_limit(site, monkeypatch):
    """The limit still applies to those that exist."""
    monkeypatch.setattr(rules, "MAILBOX_GRANTEES_MAX", 2)
    await site.share("ann", "first")
    await site.share("ann", "second")
    await site.client.delete_account("first")
    await site.share("ann", "third")
    with pytest.raises(errors.LimitReachedError):
        await site.share("ann", "fourth")
    assert await site.list_grantees("ann") == ["second", "third"]


async def test_a_spelling_is_removed_after_its_last_message_is_purged(site):
    """A new spelling stays for a day, because its messages may be about to arrive."""
    client = site.client

    async def list_spellings():
        inbox = await client.find_mailbox("ann", "INBOX")
        assert inbox.attributes["colour"] == "red"
        return sorted(parse_spellings(inbox.attributes).values())

    inbox = await client.find_mailbox("ann", "INBOX")
    await client.update_mailbox("ann", inbox.id, attributes={"colour": "red"})
    await KeywordSpellings(client, "ann").register(["Expunged", "Kept", "Unused"])
    await client.deliver(MAIL, to=["ann"], keywords=["expunged"])
    await client.expunge_messages(
        "ann", [each.id async for each in client.iter_messages("ann", inbox.id)]
    )
    await client.deliver(MAIL, to=["ann"], keywords=["kept"])
    await site.pass_days(0)
    assert await list_spellings() == ["Expunged", "Kept", "Unused"]
    await site.pass_days(2)
    assert await list_spellings() == ["Expunged", "Kept"]
    await site.pass_days(8)
    assert await list_spellings() == ["Kept"]


@pytest.mark.parametrize("is_jump", [False, True])
async def test_the_deletion_log_expires_with_age_but_not_with_a_jump(site, is_jump):
    """Its records name accounts and mailboxes."""
    if is_jump:
        await site.check_clocks()
    await site.churn(1)
    site.running[1]._deletion_log.flush()

    def has_record():
        return any(b"ticket0" in each.read_bytes() for each in site.directory.rglob("main-*.jsonl"))

    site.offset_ms = 399 * DAY_MS
    await run_tasks("deletion log expiry")
    assert has_record()
    site.offset_ms = 401 * DAY_MS
    await run_tasks("deletion log expiry")
    assert has_record() == is_jump
