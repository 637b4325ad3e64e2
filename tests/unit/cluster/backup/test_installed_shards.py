"""Tests that `restore cluster` installs the shards of a backup, with real nodes in this process."""

from __future__ import annotations

import hashlib
import random
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from imap_client import connect_client
from imap_gateway import PASSWORD, run_gateway
from mailraft.client import MailboxRole, PutDocument, errors
from mailraft.client.ids import request_ids
from mailraft.cluster.backup.format.manifest import find_only_cluster, list_backups
from mailraft.cluster.backup.install_client import InstallClient
from mailraft.cluster.backup.restoring import install_plan
from mailraft.cluster.backup.restoring.shard_rewrite import is_installed
from mailraft.cluster.control.topology.mapfile import count_initial_shards
from mailraft.node.common import failpoints
from mailraft.wire import documents, feature_levels
from mailraft.wire.name_search import WEB_ACCOUNT
from pop3_client import read_maildrop, run_pop3
from restored_site import ControlledSite, read_mail
from sending_site import ANN, TOMORROW_MS, SendingSite, list_states
from waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.running_tasks("name pointers")]

NAMES = [f"user{number}" for number in range(8)]
VALIDATION = "(UID FLAGS BODY.PEEK[HEADER.FIELDS (MESSAGE-ID)])"


def make_message(text: object) -> bytes:
    """Return a message with its own Message-ID."""
    return f"Message-ID: <{text}@example.org>\r\nSubject: {text}\r\n\r\nHello\r\n".encode()


@pytest.fixture
async def old(tmp_path: Path) -> AsyncIterator[ControlledSite]:
    """Yield a cluster of two shards, whose accounts have gaps in their IDs and share a body."""
    async with ControlledSite(tmp_path / "old", shards=2) as site:
        client = site.client
        for name in NAMES:
            await client.create_account(name)
            await client.delete_mailbox(name, (await client.create_mailbox(name, "Gone")).id)
            folder = await client.create_mailbox(name, "Work")
            await client.append(name, [make_message(name)], folder.id)
            await client.append(name, [make_message("spam"), make_message("kept")])
            first = (await client.list_messages(name, "INBOX")).messages[0]
            await client.expunge_messages(name, [first.id])
        await client.deliver(make_message("all"), NAMES)
        await client.append(NAMES[0], [random.Random(1).randbytes(5_000_000)])
        await client.set_alias("team", NAMES[:2])
        yield site


@pytest.fixture
def disarm() -> Iterator[None]:
    """Disarm the failpoints after the test."""
    yield
    failpoints.arm("")


async def read_uid_validity(site: ControlledSite, name: str = NAMES[1]) -> int:
    """Return the UIDVALIDITY of an account's INBOX."""
    return (await site.client.list_mailboxes(name))[0].uid_validity


@pytest.mark.parametrize(("nodes", "shards"), [(1, 1), (3, 2), (1, 5)])
async def test_every_id_is_kept(old, tmp_path, nodes, shards):
    """The new cluster adopts the backup's shards, and divides them if it has more."""
    request_id = request_ids.next()
    async with old.archive():
        await old.client.deliver(make_message("late"), [NAMES[1]], request_id=request_id)
    expected = await read_mail(old.client)
    async with ControlledSite(tmp_path / "new", nodes, shards=shards) as new:
        planned = await new.restore("--dry-run")
        assert await read_mail(new.client) == {}
        result = await new.restore()
        assert result == planned
        assert result["is_installed"]
        assert (result["shards"], result["accounts"], result["messages"]) == (2, 8, 26)
        assert result["appended"] == 26
        assert len(new.get_map().shards) == max(2, shards)
        assert count_initial_shards(new.get_map()) == shards
        assert not new.get_map().HasField("restore")
        await new.client.deliver(make_message("late"), [NAMES[1]], request_id=request_id)
        assert await read_mail(new.client) == expected
        assert await read_uid_validity(new) == await read_uid_validity(old)
        assert [each.name async for each in new.client.list_aliases()] == ["team"]
        assert "missing=0 orphans=0" in await new.run("check blobs")
        if nodes > 1:
            await new.run("check hash")


async def test_later_values_name_nothing(old, tmp_path):
    """Neither the lost cluster nor another restore of its backup shares a new ID or UID."""
    name = NAMES[1]
    async with old.archive():
        state = (await old.client.list_messages(name, "INBOX")).state

    async def assign_values(site: ControlledSite) -> set[object]:
        folder = await site.client.create_mailbox(name, "New")
        await site.client.append(name, [make_message("new")])
        message = (await site.client.list_messages(name, "INBOX")).messages[-1]
        uid = message.memberships[0].uid
        return {folder.id, folder.uid_validity, message.id, message.blob_id, uid, message.modseq}

    values = await assign_values(old)
    for directory in ("first", "second"):
        async with ControlledSite(tmp_path / directory, shards=2) as new:
            await new.restore()
            with pytest.raises(errors.StateTooOldError):
                await new.client.list_changes(name, state)
            assigned = await assign_values(new)
            assert assigned.isdisjoint(values)
            values |= assigned


async def test_a_restored_cluster_can_be_split_backed_up_and_restored(old, tmp_path):
    """The backup is taken before the split, so its child is rebuilt from the log."""
    await old.back_up()
    async with ControlledSite(tmp_path / "new") as new:
        await new.restore()
        async with ControlledSite(tmp_path / "next" / "last") as last:
            new.store, new.store_path = last.store, last.store_path
            async with new.archive():
                await new.run("shard split s1")
                await wait_until(lambda: len(new.get_map().shards) == 3)
                await new.client.deliver(make_message("after"), NAMES)
            assert (await last.restore())["shards"] == 3
            assert await read_mail(last.client) == await read_mail(new.client)
            assert "missing=0 orphans=0" in await last.run("check blobs")


@pytest.mark.usefixtures("disarm")
@pytest.mark.parametrize("point", failpoints.RESTORE_NAMES)
async def test_an_interrupted_restore_resumes(old, tmp_path, point):
    """No account is reported as missing meanwhile, and the nodes may restart in between."""
    await old.back_up()
    async with ControlledSite(tmp_path / "new", 3) as new:
        failpoints.arm(f"{point}=error")
        with pytest.raises(failpoints.FailpointError):
            await new.restore()
        failpoints.arm("")
        await new.wait_for_map()
        is_unfinished = point not in ("restore.before_begin", "restore.after_finish")
        assert new.get_map().HasField("restore") == is_unfinished
        if len(new.get_map().restore.pending_shards) == 2:
            await wait_until(
                lambda: not any(each._node.replicas() for each in new.running.values())
            )
            with pytest.raises(errors.NoLeaderError, match="being restored"):
                new.running[1]._node.replica_for_account(NAMES[0])
            assert "still wait" in await new.fail_to_restore("--copy")
            assert "not restored yet" in await new.run("unsafe recover --dry-run")
            assert "cannot run" in await new.run("restore abandon", 1)
        maps = new.running[2]._maps
        await new.stop(2)
        await new.start(2, maps=maps)
        assert (await new.restore())["is_installed"]
        assert await read_mail(new.client) == await read_mail(old.client)
        await new.run("check hash")


async def test_a_repeated_restore_undoes_nothing(old, tmp_path):
    """It adds mail only if the archive has grown, and then returns no deleted password."""
    await old.client.set_password(NAMES[1], "{PLAIN-MD5}" + "0" * 32)
    await old.back_up()
    async with ControlledSite(tmp_path / "new") as new:
        await new.restore()
        await new.client.delete_account(NAMES[0], force=True)
        await new.client.delete_password(NAMES[1])
        expected = await read_mail(new.client)
        repeated = await new.restore()
        assert (repeated["is_installed"], repeated["appended"]) == (True, 0)
        assert await read_mail(new.client) == expected
        await old.client.append(NAMES[1], [make_message("later")])
        await old.back_up()
        assert "another state" in (await new.restore())["copy_reason"]
        assert len((await new.client.list_messages(NAMES[1], "INBOX")).messages) == 3
        assert not await new.client.list_passwords(NAMES[1])


@pytest.mark.parametrize("obstacle", ["account", "alias", "level", "--copy"])
async def test_other_clusters_get_a_copy(old, tmp_path, obstacle):
    """Whatever the cluster has is kept, and the operator learns why the IDs change."""
    await old.back_up()
    level = feature_levels.CLUSTER_RESTORE - 1 if obstacle == "level" else None
    async with ControlledSite(tmp_path / "new", feature_level=level) as new:
        if obstacle == "account":
            await new.client.create_account("early")
        if obstacle == "alias":
            await new.client.set_alias("early", ["someone"])
        result = await new.restore(obstacle if obstacle == "--copy" else "")
        assert not result["is_installed"]
        assert obstacle in result["copy_reason"]
        assert len(await read_mail(new.client)) == len(NAMES) + (obstacle == "account")
        await new.wait_for_map()
        assert not new.get_map().HasField("restore")


@pytest.mark.usefixtures("disarm")
async def test_an_interrupted_copy_can_be_abandoned(old, tmp_path):
    """Otherwise gateways would defer mail for ever if the backup is gone."""
    await old.back_up()
    async with ControlledSite(tmp_path / "new") as new:
        failpoints.arm("restore.after_begin=error")
        with pytest.raises(failpoints.FailpointError):
            await new.restore("--copy")
        await new.run("restore abandon --dry-run")
        await new.wait_for_map()
        assert new.get_map().restore.source_cluster_id == old.map.cluster_id
        assert "abandoned" in await new.run("restore abandon")
        assert not new.get_map().HasField("restore")
        assert "no restore" in await new.run("restore abandon")


async def test_an_account_that_overtakes_the_check_is_kept_aside(old, tmp_path, monkeypatch):
    """Its shard is replaced, but the node keeps a copy as it does after a forced recovery."""
    await old.back_up()
    async with ControlledSite(tmp_path / "new", shards=2) as new:
        await new.client.create_account("early")
        monkeypatch.setattr(install_plan, "read_empty_cluster", AsyncMock(return_value=[]))
        await new.restore()
        assert len(list((new.data_dir(1) / "kept").iterdir())) == 1


@pytest.mark.parametrize("has_web_account", [False, True])
async def test_only_the_new_cluster_s_admins_exist(old, tmp_path, has_web_account):
    """Sessions, tokens and push subscriptions of the backup may have been revoked since."""
    session = PutDocument("web/sessions/old", b"{}")
    await old.client.write_documents(NAMES[0], [session, PutDocument("app/note", b"text")])
    if has_web_account:
        await old.client.create_account(WEB_ACCOUNT)
        await old.client.write_documents(WEB_ACCOUNT, [PutDocument("web/tokens/old", b"{}")])
    await old.back_up()
    async with ControlledSite(tmp_path / "new") as new:
        await new.client.create_account(WEB_ACCOUNT)
        await new.client.write_documents(WEB_ACCOUNT, [PutDocument("web/admins/new", b"{}")])
        result = await new.restore("--keep-uidvalidity")
        assert result["is_installed"]
        assert any("admins" in each for each in result["notes"]) == has_web_account
        for account, names in ((WEB_ACCOUNT, ["web/admins/new"]), (NAMES[0], ["app/note"])):
            assert [each.name async for each in new.client.list_documents(account)] == names
        assert not (new.data_dir(1) / "kept").exists()


def test_the_documents_that_are_not_installed():
    """A new kind that a restore skips must be considered for an installation too."""
    assert {each for each in documents.KINDS if not is_installed(each)} == {
        documents.QUEUE,
        documents.QUEUED_MAIL,
        documents.SUBMITTED_MAIL,
        documents.PENDING_MOVES,
        documents.WEB_RECORDS,
        documents.WEB_SESSIONS,
        documents.LOCKS,
        documents.PUSH_SUBSCRIPTIONS,
        documents.RESTORE_MARKERS,
        documents.RESTORE_MARK,
    }


async def test_queued_mail_is_sent_only_on_request(old, tmp_path):
    """A later run can still queue it, once. A request that the backup lacks is refused."""
    await old.client.create_account(ANN)
    scheduled = await SendingSite(old.client).send(send_time_ms=TOMORROW_MS)
    await old.back_up()
    lost_request_id = request_ids.next()
    async with ControlledSite(tmp_path / "new") as new:
        sending = SendingSite(new.client)
        assert (await new.restore("--dry-run --requeue"))["requeued"] == 1
        assert any("1 scheduled mails" in each for each in (await new.restore())["notes"])
        assert await sending.list_queue() == []
        unknown = await sending.get(submission_id=scheduled.id)
        assert set(list_states(unknown)) == {"UNKNOWN"}
        assert [(await new.restore("--requeue"))["requeued"] for _ in range(2)] == [1, 0]
        assert [each.due_time_ms for each in await sending.list_queue()] == [TOMORROW_MS]
        assert await sending.get(submission_id=scheduled.id) == scheduled
        with pytest.raises(errors.RequestIdTooOldError):
            await sending.send(request_id=lost_request_id)
        assert (await new.client.list_messages(ANN, MailboxRole.SENT)).messages


async def test_a_client_with_lost_mail_is_stopped(old, tmp_path):
    """Without a log, the UIDVALIDITY changes. UIDs and UIDLs do not, so other clients continue."""
    name = NAMES[1]
    await old.client.create_account("anna")
    await old.client.set_password(
        "anna", "{PLAIN-MD5}" + hashlib.md5(PASSWORD.encode(), usedforsecurity=False).hexdigest()
    )
    await old.client.append("anna", [make_message(1), make_message(2)])
    await old.back_up()
    async with run_pop3(old.client) as port:
        maildrop = await read_maildrop(port, "anna")
    async with ControlledSite(tmp_path / "new") as new:
        assert "new UIDVALIDITY" in (await new.restore())["notes"][-1]
        assert await read_uid_validity(new, name) > await read_uid_validity(old, name)
        async with run_pop3(new.client) as port:
            assert await read_maildrop(port, "anna") == maildrop
        gateway = await new.start_gateway("imap", plain_login=True)
        await new.client.append("anna", [make_message("new")])
        uid_next = (await new.client.list_mailboxes("anna"))[0].uid_next
        async with connect_client(gateway.ports["imap"], "anna") as imap:
            await imap.ok("SELECT INBOX")
            for last in (2, uid_next - 1, "*"):
                await imap.ok(f"UID FETCH 1:{last} {VALIDATION}")
            await imap.ok("UID FETCH 1:3 (UID FLAGS)")
            refusal = (await imap(f"UID FETCH 1:3 {VALIDATION}"))[-1]
            assert "NO [CONTACTADMIN]" in refusal
            assert "from UID 3 on" in refusal


@pytest.mark.parametrize("later", ["rename", "restore"])
async def test_a_client_with_lost_mail_stays_stopped(old, tmp_path, later):
    """The UIDVALIDITY changes once more before the client returns."""
    await old.client.create_account("anna")
    await old.client.append("anna", [make_message(number) for number in range(3)])
    newest = (await old.client.list_messages("anna", "INBOX")).messages[-1]
    await old.client.expunge_messages("anna", [newest.id])
    await old.back_up()

    async def list_refused(site: ControlledSite, name: str, *uids: int) -> list[int]:
        async with (
            run_gateway(site.addresses["node"]) as port,
            connect_client(port, name) as imap,
        ):
            await imap.ok("SELECT INBOX")
            responses = {each: await imap(f"UID FETCH 1:{each} {VALIDATION}") for each in uids}
        return [uid for uid, lines in responses.items() if "CONTACTADMIN" in lines[-1]]

    async with (
        ControlledSite(tmp_path / "new") as new,
        ControlledSite(tmp_path / "next" / "last") as last,
    ):
        await new.restore()
        end = (await new.client.list_mailboxes("anna"))[0].uid_next
        # Another restore of the same backup may have assigned the UIDs at the end of the gap.
        assert await list_refused(new, "anna", 2, 3, 4, end - 2) == [4, end - 2]
        if later == "rename":
            await new.run("account rename anna emma --yes")
            assert await list_refused(new, "emma", 2, 4) == [4]
        else:
            new.store_path = last.store_path
            await new.back_up()
            await last.restore()
            assert await list_refused(last, "anna", 2, 4) == [4]


@pytest.mark.parametrize(
    ("sees_outage", "options", "is_kept"),
    [
        (True, "", True),
        (True, "--new-uidvalidity", False),
        (True, "--backup {}", False),
        (False, "", False),
    ],
)
async def test_the_uid_validity_after_an_archived_log(old, tmp_path, sees_outage, options, is_kept):
    """It is kept only for the latest state, and only if the service has outlived the cluster."""
    async with old.archive(sees_outage=sees_outage):
        await old.client.append(NAMES[1], [make_message("late")])
    [backup] = list_backups(old.store, find_only_cluster(old.store))
    async with ControlledSite(tmp_path / "new") as new:
        await new.restore(options.format(backup.id))
        assert (await read_uid_validity(new) == await read_uid_validity(old)) == is_kept


@pytest.mark.parametrize("kind", ["state", "body_chunks"])
async def test_damage_changes_nothing_unless_it_is_accepted(old, tmp_path, kind):
    """The other shard is then installed, and what is lost is named."""
    await old.back_up()
    [backup] = list_backups(old.store, find_only_cluster(old.store))
    for chunk in getattr(backup.shards[1], kind):
        old.store.delete(chunk.name)
    async with ControlledSite(tmp_path / "new") as new:
        await new.fail_to_restore()
        assert len(new.get_map().shards) == 1
        assert not new.get_map().HasField("restore")
        output = await new.fail_to_restore("--accept-partial")
        assert ("shard 2: " if kind == "state" else "(subject 'all')") in output
        assert not new.get_map().HasField("restore")
        count = len([each async for each in new.client.list_accounts()])
        assert count == (backup.shards[0].accounts if kind == "state" else len(NAMES))


async def test_a_small_disk_is_reported_first(old, tmp_path, monkeypatch):
    """The cluster is still empty afterwards."""
    await old.back_up()
    monkeypatch.setattr(InstallClient, "measure_space", AsyncMock(return_value=5_000_000))
    async with ControlledSite(tmp_path / "new") as new:
        assert "node n1 needs about 4.8 MiB" in await new.fail_to_restore()
        assert not new.get_map().HasField("restore")
