"""Tests that a new account uses no ID of its source, its predecessor or another cluster."""

from __future__ import annotations

import time

import pytest

from damage_sweep import BackedUpSite, run_target
from mailraft.accounts.renaming.account import rename_account
from mailraft.client import NewMessage, Recipient
from mailraft.client.calls import INBOX_ID
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.restoring.restore import restore_account, restore_cluster
from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore import renumber
from mailraft.node.mailstore.accounts import tombstones
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.transaction import Transaction
from mailraft.node.server import NodeServer
from mailraft.node.services.accounts import first_ids
from mailraft.v1.account_pb2 import IdCounters
from mailraft.wire import errors, feature_levels, tokens
from site_builder import InProcessSite

ANN, AMY = "ann", "amy"


@pytest.fixture
def _stopped_clock(monkeypatch):
    """Stop the clock of all nodes, so that it cannot keep any IDs apart."""
    now_ms = time.time_ns() // 1_000_000
    monkeypatch.setattr(NodeServer, "wall_ms", lambda _: now_ms)


@pytest.fixture
async def site(tmp_path, _stopped_clock):
    """Yield a node whose clock stands still, and an empty backup store."""
    async with run_target(tmp_path / "old") as (target, node):
        yield BackedUpSite(target, node, DirectoryStore(tmp_path / "store", create=True))


async def add_objects(client, name, label):
    """Create mailboxes with a message each, delete the first, and return all IDs of the account."""
    mailboxes = [await client.create_mailbox(name, f"{label}{number}") for number in range(3)]
    for each in mailboxes:
        await client.append(name, [f"Subject: {each.name}\r\n\r\n".encode()], each.id)
    ids = await list_ids(client, name)
    await client.delete_mailbox(name, mailboxes[0].id, force=True)
    return ids


async def list_ids(client, name):
    """Return the incarnation of an account, and the IDs of its objects except for the INBOX."""
    ids = {(await client.get_account(name)).incarnation}
    for mailbox in await client.list_mailboxes(name):
        ids.add(mailbox.id)
        async for each in client.iter_messages(name, mailbox.id):
            ids |= {each.id, each.thread_id, each.blob_id}
    return ids - {INBOX_ID}


async def test_a_renamed_account_and_a_namesake_have_new_ids(site):
    """This holds for the objects that they create later too, and for a rename back."""
    client = site.client
    await client.create_account(ANN)
    used = await add_objects(client, ANN, "a")
    for old, new, label in ((ANN, AMY, "b"), (AMY, ANN, "c")):
        await rename_account(client, old, new)
        ids = await add_objects(client, new, label)
        assert not ids & used
        used |= ids
    await client.delete_account(ANN, force=True)
    await client.create_account(ANN)
    assert not await add_objects(client, ANN, "d") & used


@pytest.mark.parametrize("way", ["deleted", "into", "account", "cluster"])
async def test_a_restored_account_has_new_ids(site, tmp_path, way):
    """It does not use those that the account has assigned after the backup either."""
    await site.client.create_account(ANN)
    used = await add_objects(site.client, ANN, "a")
    await site.back_up()
    used |= await add_objects(site.client, ANN, "b")
    await site.client.delete_account(ANN, force=True)
    async with run_target(tmp_path / "new") as (new, _):
        client = site.client if way in ("deleted", "into") else new.client
        name = AMY if way == "into" else ANN
        if way == "cluster":
            await restore_cluster(site.store, site.cluster_id, new)
        elif way == "account":
            await restore_account(site.store, site.cluster_id, new, ANN)
        else:
            await site.restore(ANN, into=name)
        assert not await add_objects(client, name, "c") & used


@pytest.mark.parametrize("level", [feature_levels.UNIQUE_IDS - 1, feature_levels.UNIQUE_IDS])
async def test_a_rebuilt_cluster_has_new_ids(tmp_path, level):
    """The IDs of an earlier feature level, which count from 1, name nothing there either."""
    found = []
    for name, each in (("trial", level), ("final", feature_levels.UNIQUE_IDS)):
        async with InProcessSite(tmp_path / name, feature_level=each) as site:
            client = site.connect()
            await client.create_account(ANN)
            found.append(await add_objects(client, ANN, "a"))
    assert not found[0] & found[1]
    assert ({"M1", "T1", "F2"} <= found[0]) == (level < feature_levels.UNIQUE_IDS)


@pytest.mark.parametrize("level", [feature_levels.UNIQUE_IDS - 1, feature_levels.UNIQUE_IDS])
async def test_a_saved_blob_id_names_nothing_in_a_rebuilt_cluster(tmp_path, level):
    """The same position of the log holds other mail there, which no call may reach by that ID."""
    async with InProcessSite(tmp_path / "trial", feature_level=level) as site:
        client = site.connect()
        await client.create_account(ANN)
        (saved,) = await client.append(ANN, [b"Subject: old\r\n\r\n"])
    async with InProcessSite(tmp_path / "final", feature_level=feature_levels.UNIQUE_IDS) as site:
        client = site.connect()
        await client.create_account(ANN)
        (other,) = await client.append(ANN, [b"Subject: new\r\n\r\n"])
        creation_index = tokens.decode_state((await client.list_messages(ANN)).state).creation_index
        _, _, old_owner = saved.blob_id.partition("-")[2].partition("-")
        position = tokens.parse_blob_id(other.blob_id)
        assert other.blob_id == tokens.format_blob_id(*position, creation_index)
        stale = "-".join(filter(None, (tokens.format_blob_id(*position), old_owner)))
        with pytest.raises(errors.BlobNotFoundError):
            await anext(client.download(ANN, "", blob_id=stale))
        with pytest.raises(errors.BlobNotFoundError):
            await client.append(ANN, [NewMessage(blob_id=stale)])
        with pytest.raises(errors.BlobNotFoundError):
            await client.deliver(b"", to=[Recipient(ANN, blob_id=stale)])
        await client.append(ANN, [NewMessage(blob_id=other.blob_id)])


def test_a_clock_of_1970_gives_the_creation_index_of_a_new_account():
    """Otherwise the account would have the blob IDs of an earlier feature level."""
    action = command_pb2.CreateAccount()
    first_ids.set_first_numbers(action, IdCounters(), 1_000)
    assert action.first_message >= tokens.CLOCK_CREATION_INDEX_MIN


@pytest.mark.parametrize("is_archived", [False, True])
async def test_a_forced_recovery_raises_the_counters_of_accounts_and_tombstones(
    site, monkeypatch, is_archived
):
    """They are far above the floor, to which the counters of older accounts are raised."""
    if not is_archived:
        monkeypatch.setattr(feature_levels, "LEFTOVERS", feature_levels.LEVEL + 1)
    before = {}
    for name in (ANN, AMY):
        await site.client.create_account(name)
        before[name] = await site.client.get_id_counters(name)
    await site.client.delete_account(AMY)
    floor = 1 << 40
    effects = renumber.compute_effects(site.node.replica_for_account(ANN).view, floor)
    rows = {each.key: each.value for each in effects}
    account = rows[keys.account_record(account_key_prefix(ANN))]
    recovered = Transaction(site.node.replica_for_account(ANN).view)
    recovered.put_all(rows)
    for name, record in (
        (ANN, record_pb2.AccountRecord.FromString(account)),
        (AMY, tombstones.read(recovered, account_key_prefix(AMY))),
    ):
        assert record.next_message == before[name].next_message + floor
        assert record.next_mailbox == before[name].next_mailbox + renumber.MAILBOXES_LOST_MAX


def test_two_copies_of_a_source_that_is_ahead_of_the_clock_differ():
    """Both start above the numbers that the source may still assign."""
    source = IdCounters(next_message=1 << 60, next_mailbox=1 << 30)
    first, second = command_pb2.CreateAccount(), command_pb2.CreateAccount()
    first_ids.set_first_numbers(first, source, 0)
    first_ids.set_first_numbers(second, source, 5_000)
    assert first.first_message == source.next_message + first_ids.MESSAGE_MARGIN
    assert first.first_mailbox == source.next_mailbox + first_ids.MAILBOX_MARGIN
    assert second.first_message == first.first_message + 5_000 * first_ids.MESSAGES_PER_MS
    assert second.first_mailbox == first.first_mailbox + 5_000


@pytest.mark.parametrize(
    ("field", "limit"),
    [
        ("next_message", first_ids.SOURCE_MESSAGE_MAX),
        ("next_mailbox", first_ids.SOURCE_MAILBOX_MAX),
    ],
)
async def test_source_counters_must_leave_numbers_for_the_copy(site, field, limit):
    """An account with the highest allowed values works."""
    with pytest.raises(errors.BadFieldError, match=f"source_counters.{field}: must be at most"):
        await site.client.create_account(ANN, source_counters=IdCounters(**{field: limit + 1}))
    await site.client.create_account(ANN, source_counters=IdCounters(**{field: limit}))
    await add_objects(site.client, ANN, "a")
    assert getattr(await site.client.get_id_counters(ANN), field) > limit
