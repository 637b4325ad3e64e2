"""Tests that restores and account renames carry documents, and send no queued mail twice."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import ANY

import pytest

from imap_gateway import run_single_node
from mailraft.accounts.aliases.references import AliasChange
from mailraft.accounts.copy.documents import DocumentWriter
from mailraft.accounts.copy.mirror import AccountMirror
from mailraft.accounts.lessons import Verdict, build_entry_ref, store_lessons
from mailraft.accounts.queue.entries import QueueEntry, now_ms
from mailraft.accounts.renaming import protocol as rename
from mailraft.accounts.scripts import out_of_office
from mailraft.client import (
    AsyncClient,
    Consistency,
    DeleteDocument,
    NewMessage,
    PutDocument,
    errors,
)
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.manifest import list_backups
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.restoring.restore import (
    RestoreTarget,
    restore_account,
    restore_cluster,
)
from mailraft.cluster.backup.stream import LogArchiver
from mailraft.cluster.backup.verify import verify
from mailraft.common.progress import show_progress
from mailraft.node.engine import keys
from mailraft.wire.credentials import Insecure
from mailraft.wire.submissions import RENAMES_DOCUMENT

LATER_MS = now_ms() + 86_400_000
ENTRY = QueueEntry(now_ms(), "nonce", size_bytes=4, chunks=1)
SCRIPTS = {"sieve/active": b"a", "sieve/scripts/a": b"keep;"}
MEMORY = {"sieve/vacation/1": b"", "sieve/duplicate/1": b""}
PORTABLE = {**SCRIPTS, **MEMORY, "webmail/settings": b"\xff"}
QUEUE = {"queue/smtp/1": ENTRY.encode(), "queue/smtp/1/0": b"mail"}
FORMER_NAME = "former-names/" + hashlib.sha256(b"alice").hexdigest()


@pytest.fixture
async def client(tmp_path: Path) -> AsyncIterator[AsyncClient]:
    """Yield a client of a node on which alice has a script, its memory and a queued mail."""
    async with (
        run_single_node(tmp_path / "node") as address,
        AsyncClient(address, insecure=True) as client,
    ):
        await client.create_account("alice")
        changes = [
            PutDocument(
                name,
                content,
                expire_time_ms=LATER_MS if name in MEMORY else 0,
                due_time_ms=5 if name == "queue/smtp/1" else 0,
            )
            for name, content in (PORTABLE | QUEUE).items()
        ]
        await client.write_documents("alice", changes)
        yield client


async def read(client: AsyncClient, account: str, field: str = "content") -> dict[str, Any]:
    """Return one field of each document by name, except for the markers of restores."""
    listing = client.list_documents(
        account, with_content=True, consistency=Consistency.LINEARIZABLE
    )
    return {
        each.name: getattr(each, field)
        async for each in listing
        if not each.name.startswith("restore/")
    }


async def read_due(client: AsyncClient, account: str) -> dict[str, int]:
    """Return the due times of the documents that have one, by name."""
    return {name: due for name, due in (await read(client, account, "due_time_ms")).items() if due}


async def finish_sending(client: AsyncClient) -> None:
    """Remove alice's queued mail, as a gateway does after sending it."""
    await client.write_documents("alice", [DeleteDocument(each) for each in QUEUE])


# ---- Restore


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    """Return an empty backup store."""
    return DirectoryStore(tmp_path / "store", create=True)


@pytest.fixture
async def restore(
    client: AsyncClient, store: DirectoryStore
) -> AsyncIterator[Callable[..., Awaitable[Any]]]:
    """Back up the node, and yield a function that restores alice."""
    async with BackupNodeClient(await client.cluster_map(), Insecure()) as nodes:
        await create(nodes, store)
        target = RestoreTarget(client, nodes)
        yield lambda **options: restore_account(
            store, nodes.map.cluster_id, target, "alice", **options
        )


async def test_a_restore_in_place(client: AsyncClient, restore: Any) -> None:
    """Scripts and duplicate memory go back in time; vacation memory and the queue do not."""
    await finish_sending(client)
    kept = {"sieve/vacation/2": b"", "queue/smtp/2": b"new"}
    newer = {"sieve/active": b"b", "sieve/scripts/b": b"stop;", "sieve/scripts/a": b"discard;"}
    newer |= {"sieve/duplicate/2": b"", **kept}
    await client.write_documents("alice", [PutDocument(*each) for each in newer.items()])
    result = await restore(keep_new=True)
    assert '"a" differs from the backup, and was kept' in result.notes[0]
    assert (await restore(dry_run=True)).documents == 4
    assert await read(client, "alice") == PORTABLE | newer

    result = await restore()
    assert (result.documents, await read(client, "alice")) == (4, PORTABLE | kept)
    replaced, deleted, queued = result.notes
    assert ('"a" was replaced' in replaced, '"b" was deleted' in deleted) == (True, True)
    assert "1 outgoing mails" in queued
    assert (await restore()).documents == 0


async def test_a_restore_keeps_the_record_of_a_rejection(client: AsyncClient, restore: Any) -> None:
    """Without the record, the retry of a rejected delivery would be reported as delivered."""
    await client.write_documents("alice", [PutDocument("sieve/rejected/1", b"no")])
    await restore()
    assert "sieve/rejected/1" in await read(client, "alice")


async def test_an_out_of_office_reply_is_only_added(
    client: AsyncClient, store: DirectoryStore
) -> None:
    """A restore neither turns a reply on again nor gives it to another account."""
    name = out_of_office.DOCUMENT
    await client.write_documents("alice", [PutDocument(name, b"on")])
    async with BackupNodeClient(await client.cluster_map(), Insecure()) as nodes:
        await create(nodes, store)
        arguments = (store, nodes.map.cluster_id, RestoreTarget(client, nodes), "alice")
        for change, content in ((PutDocument(name, b"off"), b"off"), (DeleteDocument(name), b"on")):
            await client.write_documents("alice", [change])
            assert "out-of-office reply" in (await restore_account(*arguments)).notes[0]
            assert (await read(client, "alice"))[name] == content
        await restore_account(*arguments, into="bob")
    assert name not in await read(client, "bob")


async def test_mail_that_arrives_meanwhile_is_kept(
    client: AsyncClient, restore: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An in-place restore does not expunge mail that is delivered while it writes documents."""
    write = DocumentWriter.write

    async def deliver_and_write(self: DocumentWriter, scan: Any) -> None:
        await client.deliver(b"Subject: new\r\n\r\n", to=["alice"])
        await write(self, scan)

    monkeypatch.setattr(DocumentWriter, "write", deliver_and_write)
    await restore()
    assert (await client.get_account("alice")).usage.messages == 1


async def test_queued_mail_is_sent_only_on_request(client: AsyncClient, restore: Any) -> None:
    """--requeue queues a mail once, however often the restore is repeated."""
    assert (await restore(requeue=True)).requeued == 0  # It is still in the queue.
    await client.delete_account("alice", force=True)
    assert (await restore(requeue=True, dry_run=True)).requeued == 1
    await restore()
    assert await read(client, "alice") == PORTABLE
    assert (await read(client, "alice", "expire_time_ms"))["sieve/vacation/1"] == LATER_MS
    assert (await restore(requeue=True)).requeued == 1
    assert await read(client, "alice") == PORTABLE | QUEUE
    assert list(await read_due(client, "alice")) == ["queue/smtp/1"]
    await finish_sending(client)
    result = await restore(requeue=True)
    assert (result.requeued, result.notes, await read(client, "alice")) == (0, [], PORTABLE)


async def test_a_restore_into_another_account(client: AsyncClient, restore: Any) -> None:
    """Another account gets the scripts, but neither their activation nor their memory."""
    assert "not activated" in (await restore(into="bob")).notes[0]
    assert list(await read(client, "bob")) == ["sieve/scripts/a", "webmail/settings"]


async def test_expired_documents_are_not_restored(
    client: AsyncClient, restore: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A document that has expired since the backup stays absent."""
    await client.delete_account("alice", force=True)
    monkeypatch.setattr(
        "mailraft.cluster.backup.restoring.snapshot_source.now_ms", lambda: LATER_MS
    )
    await restore()
    assert (await read(client, "alice")).keys() == PORTABLE.keys() - MEMORY.keys()


async def test_a_point_in_time(client: AsyncClient, store: DirectoryStore, restore: Any) -> None:
    """The archived log restores each version of a script, and the backups pass verification."""
    times_ms = []
    async with BackupNodeClient(await client.cluster_map(), Insecure()) as nodes:
        archiver = LogArchiver(nodes, store, lambda: create(nodes, store))
        await archiver.begin()
        for source in (b"stop;", b"discard;"):
            await asyncio.sleep(0.002)  # The versions need different timestamps.
            await client.write_documents("alice", [PutDocument("sieve/scripts/a", source)])
            times_ms.append((await read(client, "alice", "modified_time_ms"))["sieve/scripts/a"])
        await archiver.step()
        archiver.flush()
        await create(nodes, store)
    await restore(at_ms=times_ms[0])
    assert (await read(client, "alice"))["sieve/scripts/a"] == b"stop;"
    result = verify(store, nodes.map.cluster_id)
    assert (result.backups, result.problems) == (2, [])


@pytest.mark.usefixtures("restore")
async def test_verification_reads_documents(
    store: DirectoryStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A document whose content is missing from a backup is reported by name."""
    monkeypatch.setattr(keys, "document_content", lambda prefix, _: prefix + b"\xff\xff")
    problem = verify(store, list_backups(store)[0].cluster_id).problems[0]
    assert "document 'queue/smtp/1' is missing" in problem


@pytest.mark.usefixtures("restore")
async def test_a_restore_of_the_cluster(store: DirectoryStore, tmp_path: Path) -> None:
    """A new cluster gets the documents, and a second run keeps what users have deleted."""
    [manifest] = list_backups(store)
    async with (
        run_single_node(tmp_path / "new") as address,
        AsyncClient(address, insecure=True) as client,
        BackupNodeClient(await client.cluster_map(), Insecure()) as nodes,
    ):
        target = RestoreTarget(client, nodes)
        result = await restore_cluster(store, manifest.cluster_id, target)
        assert (result.documents, await read(client, "alice")) == (len(PORTABLE), PORTABLE)
        assert "alice: 1 outgoing mails" in result.notes[0]
        await client.write_documents("alice", [DeleteDocument(each) for each in SCRIPTS])
        result = await restore_cluster(store, manifest.cluster_id, target, requeue=True)
        assert (result.documents, result.requeued) == (0, 1)
        assert await read(client, "alice") == {**MEMORY, "webmail/settings": b"\xff", **QUEUE}


# ---- Rename


async def run_rename(client: AsyncClient) -> rename.AccountRename:
    """Rename alice to ann."""

    async def plan_aliases() -> list[AliasChange]:
        # From here on, gateways of 0.5.0 deliver to the new account, and must filter the mail.
        assert SCRIPTS.items() <= (await read(client, "ann")).items()
        return []

    with show_progress("renaming", 0) as bar:
        renaming = rename.AccountRename(client, "alice", "ann", bar, client, plan_aliases)
        await renaming.run()
    return renaming


async def build_former_name(client: AsyncClient) -> dict[str, bytes]:
    """Return the documents that the rename must add: the deletion time of alice, and a history."""
    with pytest.raises(errors.AccountNotFoundError) as missing:
        await client.get_account("alice", consistency=Consistency.LINEARIZABLE)
    return {FORMER_NAME: missing.value.metadata["deleted_time_ms"].encode(), RENAMES_DOCUMENT: ANY}


def run_before(
    monkeypatch: pytest.MonkeyPatch, method: str, *steps: Callable[[], Awaitable[object]]
) -> None:
    """Run one of the steps before each call of a method of AccountMirror or AccountRename.

    The freeze of the old account expires at once, so that the steps can write to it.
    """
    owner = AccountMirror if hasattr(AccountMirror, method) else rename.AccountRename
    original, pending = getattr(owner, method), list(steps)

    async def interleave(self: object, *arguments: object) -> object:
        if pending:
            await pending.pop(0)()
        return await original(self, *arguments)

    monkeypatch.setattr(owner, method, interleave)
    monkeypatch.setattr(rename, "FREEZE_MS", 0)


async def test_a_rename_keeps_documents_and_times(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The new account has every document, including those that change at the last moment."""
    large = [PutDocument(f"large/{each}", bytes([each]) * 1024 * 1024) for each in range(4)]
    for change in large:
        await client.write_documents("alice", [change])
    expiries = await read(client, "alice", "expire_time_ms")

    async def change() -> None:
        changes = [PutDocument("webmail/settings", b"new"), DeleteDocument("sieve/duplicate/1")]
        await client.write_documents("alice", changes)

    async def check_not_due() -> None:
        assert await read_due(client, "ann") == {}

    run_before(monkeypatch, "schedule_fallback", change, check_not_due)
    await run_rename(client)
    expected = PORTABLE | QUEUE | {each.name: each.content for each in large}
    expected |= await build_former_name(client)
    del expected["sieve/duplicate/1"], expiries["sieve/duplicate/1"]
    assert await read(client, "ann") == expected | {"webmail/settings": b"new"}
    assert await read(client, "ann", "expire_time_ms") == expiries | {
        FORMER_NAME: 0,
        RENAMES_DOCUMENT: 0,
    }
    assert await read_due(client, "ann") == {"queue/smtp/1": 5}


async def test_a_rename_waits_for_a_mail_that_is_being_sent(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An entry that a gateway claims just before the deletion is not sent by the new account."""

    async def claim() -> None:
        content = replace(ENTRY, claim="gateway").encode()
        await client.write_documents(
            "alice", [PutDocument("queue/smtp/1", content, due_time_ms=LATER_MS)]
        )
        run_before(monkeypatch, "catch_up", *[lambda: read(client, "alice")] * 2, finish)

    async def finish() -> None:
        await finish_sending(client)

    monkeypatch.setattr(rename, "SENDING_POLL_S", 0)
    run_before(monkeypatch, "schedule_fallback", claim)
    await run_rename(client)
    assert await read(client, "ann") == PORTABLE | await build_former_name(client)


async def test_a_rename_notices_that_the_last_document_was_deleted(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Mail that is queued during the copy and then sent does not remain in the copy."""

    async def enqueue() -> None:
        await client.write_documents("alice", [DeleteDocument(each) for each in PORTABLE | QUEUE])
        changes = [PutDocument(name, content, due_time_ms=5) for name, content in QUEUE.items()]
        await client.write_documents("alice", changes)

    run_before(monkeypatch, "schedule_fallback", enqueue, lambda: finish_sending(client))
    await rename.AccountRename(client, "alice", "ann").run()
    assert await read(client, "ann") == await build_former_name(client)


async def test_a_rename_omits_mail_that_is_sent_during_the_first_copy(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The change feed omits an entry that is both created and deleted after the rename began."""
    await finish_sending(client)
    changes = [PutDocument(name, content, due_time_ms=5) for name, content in QUEUE.items()]
    list_changes = AsyncClient.list_changes

    async def send_and_list(self: AsyncClient, *arguments: Any, **options: Any) -> object:
        await finish_sending(client)
        return await list_changes(self, *arguments, **options)

    run_before(monkeypatch, "catch_up", lambda: client.write_documents("alice", changes))
    monkeypatch.setattr(AsyncClient, "list_changes", send_and_list)
    await run_rename(client)
    assert await read(client, "ann") == PORTABLE | await build_former_name(client)


@pytest.mark.parametrize(
    ("method", "is_deleted"), [("transfer_lessons", False), ("_release", True)]
)
async def test_an_interrupted_rename(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch, method: str, is_deleted: bool
) -> None:
    """Before or after the deletion, exactly one of the accounts will send the queued mail."""

    async def fail() -> None:
        raise errors.OverloadedError("interrupted")

    run_before(monkeypatch, method, fail)
    with pytest.raises(errors.OverloadedError):
        await run_rename(client)
    accounts = [each.account_id async for each in client.list_accounts()]
    senders = [each for each in accounts if await read_due(client, each)]
    assert senders == ["ann" if is_deleted else "alice"]


async def test_a_rename_transfers_spam_lessons(client: AsyncClient) -> None:
    """A pending lesson refers to the copy of its message, or is reported if there is none."""
    kept, gone = await client.append("alice", [NewMessage(b"A: 1\r\n"), NewMessage(b"A: 2\r\n")])
    await client.expunge_messages("alice", [gone.message_id])
    ref = build_entry_ref("alice", (await client.get_account("alice")).incarnation)
    await store_lessons(client, ref, {kept.blob_id: Verdict.HAM, gone.blob_id: Verdict.SPAM})
    assert "1 pending spam lessons" in (await run_rename(client)).notes[0]
    [copy] = (await client.list_messages("ann")).messages
    lessons = {name: each for name, each in (await read(client, "ann")).items() if "s/B" in name}
    assert lessons == {f"learning/lessons/{copy.blob_id}": b"ham"}
    assert "queue/learn/lessons" in await read_due(client, "ann")
