"""Tests that restoring an account while it is in use neither loses nor duplicates messages."""

from __future__ import annotations

import datetime as dt
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from backed_up_shard import CLUSTER, GROUP, START_MS, BackedUpShard
from mailraft.client import AsyncClient
from mailraft.client.options import Consistency, MailboxRole
from mailraft.client.results import NewMessage
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.store import Folder
from mailraft.cluster.backup.nodes import Nodes
from mailraft.cluster.backup.restoring import account_writer
from mailraft.cluster.backup.restoring.account import AccountAt, account_at
from mailraft.cluster.backup.restoring.account_writer import AccountWriter, Manner, Written
from mailraft.cluster.backup.restoring.contents import Contents
from mailraft.cluster.backup.restoring.replay import shard_at
from mailraft.cluster.backup.restoring.restore import Target, restore_account, restore_cluster
from mailraft.cluster.errors import ClusterError
from mailraft.internal.v1 import command_pb2
from mailraft.node.consensus.forcing import FORCED_VERSION
from mailraft.wire import errors
from mailraft.wire.credentials import Insecure
from three_nodes import SHARD, all_up
from three_nodes import Nodes as Cluster

SEED = 11
Shown = dict[str, list[int]]


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    """Yield three running nodes with one shard."""
    async with all_up(tmp_path / "nodes") as running:
        yield running


@pytest.fixture
async def target(cluster: Cluster) -> AsyncIterator[Target]:
    """Yield the cluster as the target of a restore."""
    async with cluster.client() as client, Nodes(cluster.map, Insecure()) as nodes:
        yield Target(client, nodes)


@pytest.fixture
def shard(tmp_path: Path) -> Iterator[BackedUpShard]:
    """Yield the shard that the tests back up."""
    made = BackedUpShard(tmp_path / "shard")
    yield made
    made.close()


@pytest.fixture
def store(tmp_path: Path) -> Folder:
    """Return an empty backup store."""
    return Folder(tmp_path / "store", create=True)


def mail(number: int) -> bytes:
    """Return a numbered message.

    All have the same size, so only their content distinguishes them.
    """
    return b"Subject: %04d\r\n\r\nmail\r\n" % number


def at(ms: int) -> dt.datetime:
    """Return the time that is `ms` milliseconds after START_MS."""
    return dt.datetime.fromtimestamp((START_MS + ms) / 1000, dt.UTC)


async def shown(client: AsyncClient, account: str) -> Shown:
    """Return the sorted message numbers of each mailbox, keyed by its path such as a/b."""
    boxes = {each.id: each for each in await client.list_mailboxes(account)}
    found = {}
    for box in boxes.values():
        path, up = box.name, box.parent_id
        while up:
            path, up = f"{boxes[up].name}/{path}", boxes[up].parent_id
        raws = [
            await client.fetch_body(account, each.id)
            async for each in client.iter_messages(
                account, box.id, consistency=Consistency.LINEARIZABLE
            )
        ]
        found[path] = sorted(int(raw.split()[1]) for raw in raws)
    return found


@contextmanager
def backed_up(shard: BackedUpShard, store: Folder, folder: Path) -> Iterator[AccountAt]:
    """Back up the shard and yield the snapshot of alice's account from that backup."""
    shard.backup(store, "b-1")
    with shard_at(store, CLUSTER, GROUP, None, folder=folder) as then:
        was = account_at(then, "alice")
        assert was is not None
        yield was


async def in_place(target: Target, was: AccountAt, *, keep: bool, told: bool = True) -> Written:
    """Restore alice in place.

    If `reports_hashes` is false, simulate nodes that cannot report hashes.
    """

    async def ask() -> Any:
        return await target.nodes.contents(SHARD, "alice") if told else None

    contents = Contents(target.client, "alice", ask)
    manner = Manner(same_account=True, keep=keep)
    return await AccountWriter(target.client, was, "alice", manner, contents).write()


@pytest.mark.parametrize("told", [True, False], ids=["hashes from nodes", "nodes of 0.3.0"])
async def test_lost_messages_are_restored_although_their_numbers_were_reused(
    target: Target, shard: BackedUpShard, store: Folder, tmp_path: Path, told: bool
) -> None:
    """Messages lost in a forced recovery are restored, and those that reuse their numbers are
    unchanged.
    """
    client = target.client
    shard.create("alice")
    for number in range(1, 9):
        shard.deliver("alice", mail(number), number)
    flag = command_pb2.ModifyKeywords(account_id="alice", add=["$flagged"])
    flag.messages.messages.extend([6, 7])
    shard.do(command_pb2.Command(time_ms=START_MS + 9, modify_keywords=flag))
    await client.create_account("alice")
    # The first new message also has the same date as the lost one.
    times = {1: 1, 2: 2, 3: 3, 4: 4, 5: 5, 101: 6, 102: 102}
    made = [NewMessage(mail(number), (), at(ms)) for number, ms in times.items()]
    ids = [each.message_id for each in await client.append("alice", made)]
    with backed_up(shard, store, tmp_path) as was:
        done = await in_place(target, was, keep=True, told=told)
        assert (done.messages, done.appended, done.changed, done.kept) == (8, 3, 0, 2)
        assert await shown(client, "alice") == {"INBOX": [*range(1, 9), 101, 102]}
        assert not (await client.get_message("alice", ids[5])).keywords
        again = await in_place(target, was, keep=True, told=told)
        assert (again.appended, again.changed, again.kept) == (0, 0, 2)
        done = await in_place(target, was, keep=False, told=told)
        assert (done.appended, done.changed, done.expunged) == (0, 0, 2)
        assert await shown(client, "alice") == {"INBOX": list(range(1, 9))}


async def test_before_recovery_restores_only_what_was_lost(
    target: Target, shard: BackedUpShard, store: Folder
) -> None:
    """With --before-recovery, later changes to existing messages and later expunges are kept."""
    client = target.client
    await client.create_account("alice")
    born_ms = (await client.get_account("alice")).created_time_ms - START_MS
    shard.create("alice", born_ms)
    for number in range(1, 9):
        shard.deliver("alice", mail(number), born_ms + number)
    flag = command_pb2.ModifyKeywords(account_id="alice", add=["$flagged"])
    flag.messages.messages.extend([1, 2])
    # The recovery loses this change.
    shard.do(command_pb2.Command(time_ms=START_MS + born_ms + 9, modify_keywords=flag))
    shard.backup(store, "b-1")
    made = [NewMessage(mail(number), (), at(born_ms + number)) for number in range(1, 6)]
    ids = [each.message_id for each in await client.append("alice", made)]
    for _ in range(10):
        await client.modify_keywords("alice", ids[:1], add=["$seen"])
        await client.modify_keywords("alice", ids[:1], remove=["$seen"])
    await client.expunge_messages("alice", ids[2:3])

    async def bring_back() -> Written:
        return await restore_account(store, CLUSTER, target, "alice", before_recovery=True)

    target.nodes.map.cluster_id = CLUSTER
    with pytest.raises(ClusterError, match="never had a forced recovery"):
        await bring_back()
    target.nodes.map.shards[0].configuration_version = FORCED_VERSION
    done = await bring_back()
    assert (done.appended, done.changed, done.deleted) == (3, 1, 1)
    assert await shown(client, "alice") == {"INBOX": [1, 2, 4, 5, 6, 7, 8]}
    flagged = [list((await client.get_message("alice", each)).keywords) for each in ids[:2]]
    assert flagged == [[], ["$flagged"]]


async def test_keep_new_keeps_later_messages_and_mailboxes(target: Target, store: Folder) -> None:
    """--keep-new keeps later messages, even imports with old dates, and the current mailboxes.

    A restored mailbox whose name or role is in use gets another name or no role, and this is
    reported.
    """
    client, cluster_id = target.client, target.map.cluster_id
    await client.create_account("alice")
    archive = await client.create_mailbox("alice", "archive", role=MailboxRole.ARCHIVE)
    plans = await client.create_mailbox("alice", "plans")
    work = await client.create_mailbox("alice", "work")
    below = await client.create_mailbox("alice", "below", parent_id=work.id)
    for number, box in enumerate((archive, plans, work, below), 1):
        await client.append("alice", [mail(number)], box.id)
    await create(target.nodes, store)

    await client.delete_mailbox("alice", archive.id, force=True)
    await client.delete_mailbox("alice", below.id, force=True)
    await client.delete_mailbox("alice", work.id, force=True)
    await client.update_mailbox("alice", plans.id, name="work")  # This frees the name "plans".
    papers = await client.create_mailbox("alice", "papers", role=MailboxRole.ARCHIVE)
    newer = await client.create_mailbox("alice", "below")
    await client.append("alice", [NewMessage(mail(60), (), at(-86_400_000))], papers.id)
    await client.append("alice", [mail(61)], newer.id)

    restored = {
        "INBOX": [],
        "archive": [1],
        "work": [2],
        "work (restored)": [3],
        "work (restored)/below": [4],
        "papers": [60],
        "below": [61],
    }
    for appended in (3, 0):
        done = await restore_account(store, cluster_id, target, "alice", keep_new=True)
        assert (done.appended, done.expunged, done.kept) == (appended, 0, 2)
        assert await shown(client, "alice") == restored
        if appended:
            assert done.notes == [
                "'archive' was restored without its role archive: 'papers' has it",
                "'work' was restored as 'work (restored)': the name is in use",
            ]
    roles = {each.name: each.role for each in await client.list_mailboxes("alice")}
    assert roles["papers"] == int(MailboxRole.ARCHIVE)
    assert roles["archive"] == int(MailboxRole.NONE)


class Broken(Exception):
    """The injected failure that interrupts a restore."""


class Breaking:
    """A client that interrupts the restore at a random call, either before or after it takes
    effect.
    """

    def __init__(self, client: AsyncClient, chance: random.Random) -> None:
        self._client, self._chance, self._left = client, chance, chance.randrange(1, 14)

    def __getattr__(self, name: str) -> Callable[..., Any]:
        call = getattr(self._client, name)
        if name == "iter_messages":
            return call  # type: ignore[no-any-return]

        async def breaking(*args: Any, **named: Any) -> Any:
            self._left -= 1
            if not self._left and self._chance.random() < 0.5:
                raise Broken
            mine = self._left
            try:
                return await call(*args, **named)
            finally:
                if not mine:
                    raise Broken

        return breaking


def fill(shard: BackedUpShard, accounts: list[str]) -> Shown:
    """Give each account the same messages: some in the INBOX, some in another mailbox, some in
    both.
    """
    for account in accounts:
        shard.create(account)
        box = command_pb2.CreateMailbox(account_id=account, name="work", subscribed=True)
        shard.do(command_pb2.Command(time_ms=START_MS, create_mailbox=box))
        for number in range(1, 13):
            shard.deliver(account, mail(number), number)
        both = command_pb2.UpdateMemberships(account_id=account)
        both.messages.messages.extend([1, 2, 3, 4])
        both.add.add(mailbox=2)
        shard.do(command_pb2.Command(time_ms=START_MS + 20, update_memberships=both))
        only = command_pb2.UpdateMemberships(account_id=account, remove=[1])
        only.messages.messages.extend([1, 2])
        shard.do(command_pb2.Command(time_ms=START_MS + 21, update_memberships=only))
    return {"INBOX": list(range(3, 13)), "work": [1, 2, 3, 4]}


async def until_done(
    target: Target, chance: random.Random, restore: Callable[[Target], Awaitable[object]]
) -> AsyncIterator[int]:
    """Repeat a restore with random interruptions until it completes, yielding after each one."""
    for number in range(100):
        breaking = Breaking(target.client, chance)
        try:
            await restore(Target(breaking, target.nodes))  # type: ignore[arg-type]
        except Broken:
            yield number
        else:
            return
    raise AssertionError("the restore never completed")


async def test_an_interrupted_restore_resumes(
    target: Target, shard: BackedUpShard, store: Folder, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An interrupted restore recovers each message once, and keeps changes made between
    attempts.
    """
    monkeypatch.setattr(account_writer, "APPEND_MESSAGES_MAX", 2)  # More calls to interrupt.
    client, chance = target.client, random.Random(SEED)
    accounts = [f"user-{number}" for number in range(3)]
    wanted = fill(shard, accounts)
    shard.backup(store, "b-1")
    new = dict.fromkeys(accounts, 0)
    gone: dict[str, int] = {}

    async def all_of_it(where: Target) -> None:
        await restore_cluster(store, CLUSTER, where)

    breaks = 0
    async for _ in until_done(target, chance, all_of_it):
        breaks += 1
        account = chance.choice(await there(client, accounts) or [""])
        if account:
            new[account] += 1
            await client.deliver(mail(1_000 + new[account]), to=[account])
        if account and account not in gone and (some := await one_of(client, account)):
            gone[account], message_id = some
            await client.expunge_messages(account, [message_id])
    assert breaks > 3, "void"
    assert gone, "void"
    for account in accounts:
        came = [1_000 + number for number in range(1, new[account] + 1)]
        expected = {"INBOX": [*wanted["INBOX"], *came], "work": wanted["work"]}
        left = {
            path: [each for each in found if each != gone.get(account)]
            for path, found in expected.items()
        }
        assert await shown(client, account) == left, account
    done = await restore_cluster(store, CLUSTER, target)
    assert (done.appended, done.deleted, done.kept) == (0, len(gone), sum(new.values()))


async def there(client: AsyncClient, accounts: list[str]) -> list[str]:
    """Return the accounts that the restore has created so far."""
    found = []
    for account in accounts:
        with suppress(errors.AccountNotFoundError):
            await client.get_account(account)
            found.append(account)
    return found


async def one_of(client: AsyncClient, account: str) -> tuple[int, str] | None:
    """Return the number and ID of a message that was restored into the INBOX, if there is one."""
    async for each in client.iter_messages(account):
        number = int((await client.fetch_body(account, each.id)).split()[1])
        if number < 1_000:
            return number, each.id
    return None


async def test_restoring_into_another_account_keeps_its_messages(
    target: Target, shard: BackedUpShard, store: Folder, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Restoring into another account keeps its messages, even across interrupted attempts."""
    monkeypatch.setattr(account_writer, "APPEND_MESSAGES_MAX", 2)
    client, chance = target.client, random.Random(SEED)
    wanted = fill(shard, ["alice"])
    shard.backup(store, "b-1")
    await client.create_account("bob")
    await client.deliver(mail(2_000), to=["bob"])
    came = [2_000]

    async def into(where: Target) -> None:
        await restore_account(store, CLUSTER, where, "alice", into="bob")

    async for number in until_done(target, chance, into):
        came.append(2_001 + number)
        await client.deliver(mail(came[-1]), to=["bob"])
    expected = {"INBOX": [*wanted["INBOX"], *came], "work": wanted["work"]}
    assert await shown(client, "bob") == expected


async def test_a_second_inbox_is_restored_under_another_name(
    target: Target, shard: BackedUpShard, store: Folder
) -> None:
    """A second mailbox named Inbox in an old backup is renamed, because it can no longer be
    created.
    """
    shard.create("alice")
    box = command_pb2.CreateMailbox(account_id="alice", name="Inbox")
    shard.do(command_pb2.Command(time_ms=START_MS, create_mailbox=box))
    shard.deliver("alice", mail(1), 1)
    both = command_pb2.UpdateMemberships(account_id="alice")
    both.messages.messages.append(1)
    both.add.add(mailbox=2)
    shard.do(command_pb2.Command(time_ms=START_MS + 2, update_memberships=both))
    shard.backup(store, "b-1")
    for _ in range(2):
        done = await restore_account(store, CLUSTER, target, "alice")
        assert await shown(target.client, "alice") == {"INBOX": [1], "Inbox (restored)": [1]}
        assert done.notes == [
            "'Inbox' was restored as 'Inbox (restored)': the INBOX has that name",
        ]
