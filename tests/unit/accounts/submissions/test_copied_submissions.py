"""Tests that renames and restores neither repeat a submission nor lose it silently."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest

from api_site import run_api_site
from mailraft.accounts.queue.entries import now_ms
from mailraft.accounts.renaming.account import rename_account
from mailraft.accounts.renaming.protocol import AccountRename
from mailraft.accounts.submissions.history import refuse_requests_of_old_cluster
from mailraft.client import MailboxRole, errors
from mailraft.client.ids import request_ids
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.restoring.restore import (
    RestoreTarget,
    restore_account,
    restore_cluster,
)
from mailraft.node.mailstore import renumber
from mailraft.wire.credentials import Insecure
from sending_site import ANN, BOB, TOMORROW_MS, SendingSite, list_states, run_sending_site

AMY = "amy@example.org"


async def test_a_rename_carries_submissions(site: SendingSite) -> None:
    """A retry under the new name sends nothing, during the rename and after it."""
    values = {"request_id": request_ids.next(), "send_time_ms": TOMORROW_MS}
    await site.save_draft(replace_draft_id=await site.save_draft())
    sent = await site.send(**values)
    await AccountRename(site.client, ANN, AMY).prepare()
    with pytest.raises(errors.OverloadedError, match="rename"):
        await site.send(account_id=AMY, **values)
    await AccountRename(site.client, ANN, AMY).run()
    repeated = await site.send(account_id=AMY, **values)
    [copy] = (await site.client.list_messages(AMY, MailboxRole.SENT)).messages
    assert (repeated.id, repeated.recipients) == (sent.id, sent.recipients)
    assert repeated.message_id == copy.id != sent.message_id
    assert [each.due_time_ms for each in await site.list_queue(AMY)] == [TOMORROW_MS]


async def test_a_recreated_account_inherits_nothing(site: SendingSite) -> None:
    """The queue and the records disappear with their account."""
    await site.send()
    options = {"incarnation": (await site.client.get_account(ANN)).incarnation}
    await site.client.delete_account(ANN, force=True)
    await site.client.create_account(ANN)
    with pytest.raises(errors.AccountNotFoundError):
        await site.send(write_options=options)
    assert (await site.list_ids(), await site.count()) == ([], (0, 0))


async def test_the_restore_of_an_account(site: SendingSite, tmp_path: Path) -> None:
    """In place, the current records decide. After a deletion, the operator does."""
    (tmp_path / "backup").mkdir()
    store = DirectoryStore(tmp_path / "backup")
    early = await site.send(send_time_ms=TOMORROW_MS)
    async with BackupNodeClient(await site.client.cluster_map(), Insecure()) as nodes:
        await create(nodes, store)
        restore = partial(
            restore_account, store, nodes.map.cluster_id, RestoreTarget(site.client, nodes), ANN
        )
        await site.cancel(early.id)
        request_id = request_ids.next()
        late = await site.send(request_id=request_id)
        assert (await restore(requeue=True)).requeued == 0
        assert (await site.send(request_id=request_id)).recipients == late.recipients
        assert [each.name for each in await site.list_queue()] == [f"queue/submit/{late.id}"]
        assert "another account" in (await restore(into=AMY, requeue=True)).notes[0]
        assert await site.count(AMY) == (1, 0)

        await site.client.delete_account(ANN, force=True)
        assert "1 scheduled mails" in str((await restore()).notes)
        assert list_states(await site.get(submission_id=early.id)) == ["UNKNOWN"] * 2
        with pytest.raises(errors.RequestIdTooOldError):
            await site.send(request_id=request_id)
        assert (await restore(requeue=True)).requeued == 1
    assert list_states(await site.get(submission_id=early.id)) == ["QUEUED"] * 2
    assert [each.due_time_ms for each in await site.list_queue()] == [TOMORROW_MS]


async def test_the_restore_of_a_cluster(site: SendingSite, tmp_path: Path) -> None:
    """A request is not sent again, whether or not the backup has its record."""
    (tmp_path / "backup").mkdir()
    store = DirectoryStore(tmp_path / "backup")
    request_id = request_ids.next()
    await site.send(request_id=request_id)
    async with BackupNodeClient(await site.client.cluster_map(), Insecure()) as nodes:
        await create(nodes, store)
    await site.send(account_id=BOB, request_id=request_id)
    async with (
        run_sending_site(tmp_path / "new") as new,
        BackupNodeClient(await new.client.cluster_map(), Insecure()) as new_nodes,
    ):
        await restore_cluster(store, nodes.map.cluster_id, RestoreTarget(new.client, new_nodes))
        assert "backup" in (await new.send(request_id=request_id)).recipients[0].detail
        with pytest.raises(errors.RequestIdTooOldError):
            await new.send(account_id=BOB, request_id=request_id)
        assert (await new.count(), await new.count(BOB)) == ((1, 0), (0, 0))
        await new.send()
        assert await new.count() == (2, 1)
        await AccountRename(new.client, BOB, AMY).run()
        with pytest.raises(errors.RequestIdTooOldError):
            await new.send(account_id=AMY, request_id=request_id)


@pytest.mark.parametrize("scope", ["cluster", "account", "mailbox"])
async def test_an_account_that_was_created_before_its_restore(
    site: SendingSite, tmp_path: Path, scope: str
) -> None:
    """The backup has no submission, and the old cluster outlives the creation of the account."""
    (tmp_path / "backup").mkdir()
    store = DirectoryStore(tmp_path / "backup")
    async with BackupNodeClient(await site.client.cluster_map(), Insecure()) as nodes:
        await create(nodes, store)
    async with (
        run_sending_site(tmp_path / "new") as new,
        BackupNodeClient(await new.client.cluster_map(), Insecure()) as new_nodes,
    ):
        arguments = (store, nodes.map.cluster_id, RestoreTarget(new.client, new_nodes))
        restore = {
            "cluster": partial(restore_cluster, *arguments),
            "account": partial(restore_account, *arguments, ANN),
            "mailbox": partial(restore_account, *arguments, ANN, mailbox="INBOX"),
        }[scope]
        await new.client.create_account(ANN)
        lost = request_ids.next()
        await site.send(request_id=lost)
        await restore()
        with pytest.raises(errors.RequestIdTooOldError):
            await new.send(request_id=lost)
        floor = await new.client.get_documents(ANN, ["$submissions/floor"])
        await restore()
        assert await new.client.get_documents(ANN, ["$submissions/floor"]) == floor
        await new.send(request_id=make_request_id(-1_000))
        assert await new.count() == (1, 1)


async def test_a_backup_from_the_future_raises_the_floor_once(site: SendingSite) -> None:
    """A wrong clock of the old cluster does not make each repeated restore refuse requests."""
    account = await site.client.get_account(ANN)
    await refuse_requests_of_old_cluster(site.client, account, TOMORROW_MS)
    floor = await site.client.get_documents(ANN, ["$submissions/floor"])
    assert floor
    await refuse_requests_of_old_cluster(site.client, account, TOMORROW_MS)
    assert await site.client.get_documents(ANN, ["$submissions/floor"]) == floor


def make_request_id(age_ms: int) -> bytes:
    """Return a new request ID of a caller whose clock is behind."""
    return (now_ms() - age_ms).to_bytes(6) + request_ids.next()[6:]


async def test_a_recreated_account_refuses_only_used_requests(site: SendingSite) -> None:
    """The caller's clock does not matter, and the refusal outlasts a rename."""
    used = [make_request_id(60_000), make_request_id(-60_000)]
    for request_id in used:
        await site.send(request_id=request_id)
    await site.client.delete_account(ANN, force=True)
    await site.client.create_account(ANN)
    for request_id in used:
        with pytest.raises(errors.RequestIdReusedError):
            await site.send(request_id=request_id)
    await site.send(request_id=make_request_id(60_000))
    await AccountRename(site.client, ANN, AMY).run()
    with pytest.raises(errors.RequestIdTooOldError):
        await site.send(account_id=AMY, request_id=used[0])
    assert await site.count(AMY) == (1, 1)


async def test_a_forced_recovery_refuses_earlier_requests(
    site: SendingSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A request from after the recovery is accepted, even if it precedes a rename."""
    recovered_ms = now_ms() - 120_000
    lost = make_request_id(180_000)
    with monkeypatch.context() as patch:
        patch.setattr(renumber, "read_recovery_time_ms", lambda _: recovered_ms)
        with pytest.raises(errors.RequestIdTooOldError):
            await site.send(request_id=lost)
        await AccountRename(site.client, ANN, AMY).run()
    with pytest.raises(errors.RequestIdTooOldError):
        await site.send(account_id=AMY, request_id=lost)
    await site.send(account_id=AMY, request_id=make_request_id(60_000))


async def test_a_service_renames_a_recreated_account(tmp_path: Path) -> None:
    """Carrying the floor does not require the admin certificate."""
    async with run_api_site(tmp_path, gateways=0) as api:
        service = api.connect("client")
        await service.create_account(ANN)
        await service.delete_account(ANN)
        await service.create_account(ANN)
        await rename_account(service, ANN, AMY)
        await rename_account(service, AMY, BOB)
        assert await service.get_documents(BOB, ["$submissions/floor"])
