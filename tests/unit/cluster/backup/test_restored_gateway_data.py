"""Tests that the data of gateways survives a restore and an account rename.

That data consists of duplicated messages, keyword spellings, forwarding addresses and an internal
date of zero.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.aliases import table as alias_table
from mailraft.accounts.aliases.references import AliasChange, AliasReferences
from mailraft.accounts.keywords import KeywordSpellings
from mailraft.accounts.renaming.account import AccountRename
from mailraft.client import AsyncClient, Consistency, NewMessage, paths
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.restoring.restore import (
    RestoreTarget,
    restore_account,
    restore_cluster,
)
from mailraft.common.progress import show_progress
from mailraft.v1 import message_pb2
from mailraft.wire.credentials import Insecure
from three_nodes import run_three_nodes

ALICE = "alice@example.org"
RAW = b"Subject: one\r\n\r\ntext\r\n"
EPOCH = dt.datetime.fromtimestamp(0, dt.UTC)


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    """Return an empty backup store."""
    return DirectoryStore(tmp_path / "store", create=True)


@pytest.fixture
async def target(tmp_path: Path, store: DirectoryStore) -> AsyncIterator[RestoreTarget]:
    """Yield a backed-up cluster in which alice has a message, its duplicate, and forwarding."""
    async with (
        run_three_nodes(tmp_path / "nodes") as cluster,
        cluster.client() as client,
        BackupNodeClient(cluster.map, Insecure()) as nodes,
    ):
        for account in (ALICE, "bob"):
            await client.create_account(account)
        await alias_table.set_alias(client, ALICE, [ALICE, "bob"])
        await KeywordSpellings(client, ALICE).register(["ToDo"])
        [original] = await client.append(ALICE, [NewMessage(RAW, ["todo"], EPOCH)], "INBOX")
        other = await client.create_mailbox(ALICE, "Other")
        reply = await client.copy_messages(ALICE, [original.message_id], other.id, duplicate=True)
        await client.modify_keywords(ALICE, [reply.copied[0].new_message_id], add=["$seen"])
        await create(nodes, store)
        yield RestoreTarget(client, nodes)


async def read_only_message(client: AsyncClient, account: str, path: str) -> message_pb2.Message:
    """Return the single message of a mailbox."""
    mailboxes = await client.list_mailboxes(account, consistency=Consistency.LINEARIZABLE)
    mailbox_id = paths.find(mailboxes, path).id
    page = await client.list_messages(account, mailbox_id, consistency=Consistency.LINEARIZABLE)
    [message] = page.messages
    return message


async def check_messages(client: AsyncClient, account: str) -> None:
    """Check that the message and its duplicate each have their own date, keywords and body."""
    original = await read_only_message(client, account, "INBOX")
    duplicate = await read_only_message(client, account, "Other")
    assert (set(original.keywords), set(duplicate.keywords)) == ({"todo"}, {"todo", "$seen"})
    for message in (original, duplicate):
        assert message.internal_time_ms == 0
        assert await client.fetch_body(account, message.id) == RAW
    assert await read_spelling(client, account, "todo") == "ToDo"


async def read_spelling(client: AsyncClient, account: str, keyword: str) -> str:
    """Return a keyword in the letter case in which a gateway sends it."""
    spellings = KeywordSpellings(client, account)
    await spellings.load([keyword])
    return spellings.restore_case([keyword])[0]


async def check_forwarding(client: AsyncClient, account: str) -> None:
    """Check that mail for the account is delivered to it and to bob."""
    destinations = await AddressResolver(client).find_destinations(account)
    assert destinations == ((account, ""), ("bob", ""))


async def test_a_restore_in_place(target: RestoreTarget, store: DirectoryStore) -> None:
    """A duplicate keeps its EMAILID when its expunged original is restored."""
    client = target.client
    original = await read_only_message(client, ALICE, "INBOX")
    await client.expunge_messages(ALICE, [original.id])
    result = await restore_account(store, target.map.cluster_id, target, ALICE)
    assert (result.appended, result.changed, result.expunged) == (1, 0, 0)
    await check_messages(client, ALICE)
    await check_forwarding(client, ALICE)
    assert (await read_only_message(client, ALICE, "Other")).original_id == original.id


async def test_a_restore_of_a_deleted_account(target: RestoreTarget, store: DirectoryStore) -> None:
    """A recreated account has all its data, and its disconnected aliases are reported."""
    client = target.client
    await client.set_alias("info", [ALICE])
    await client.delete_account(ALICE, force=True)
    await restore_account(store, target.map.cluster_id, target, ALICE)
    await check_messages(client, ALICE)
    await check_forwarding(client, ALICE)
    stale = await (await AliasReferences.load(client)).find_stale(ALICE)
    assert [(each.holder.name, each.target) for each in stale] == [("info", ALICE)]


async def test_a_restore_into_an_account_in_use(
    target: RestoreTarget, store: DirectoryStore
) -> None:
    """Restored keywords get their spelling, and the spellings of the target account are kept."""
    client = target.client
    await KeywordSpellings(client, "bob").register(["Later"])
    await restore_account(store, target.map.cluster_id, target, ALICE, into="bob")
    await check_messages(client, "bob")
    assert await read_spelling(client, "bob", "later") == "Later"


async def test_a_restore_of_the_cluster(
    target: RestoreTarget, store: DirectoryStore, tmp_path: Path
) -> None:
    """A new cluster has all the data, and forwards mail as the old one did."""
    async with (
        run_three_nodes(tmp_path / "new") as cluster,
        cluster.client() as client,
        BackupNodeClient(cluster.map, Insecure()) as nodes,
    ):
        await restore_cluster(store, target.map.cluster_id, RestoreTarget(client, nodes))
        await check_messages(client, ALICE)
        await check_forwarding(client, ALICE)


async def test_a_rename_and_its_reversal(target: RestoreTarget) -> None:
    """A rename keeps all the data and the aliases, even if the new name was in use before."""
    client = target.client
    await client.set_alias("info", [ALICE])
    for old, new in ((ALICE, "ann@example.org"), ("ann@example.org", ALICE)):

        async def plan_aliases(old: str = old, new: str = new) -> list[AliasChange]:
            return await (await AliasReferences.load(client)).plan_rename(old, new)

        with show_progress("renaming", 0) as bar:
            await AccountRename(client, old, new, bar, client, plan_aliases).run()
        await check_messages(client, new)
        await check_forwarding(client, new)
        assert (new, "") in await AddressResolver(client).find_destinations("info")
