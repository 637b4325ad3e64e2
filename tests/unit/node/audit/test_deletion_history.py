"""A report is complete only if the logs cover the account's life, under each of its names."""

import asyncio
import json
import shutil
import time
from unittest.mock import AsyncMock

import pytest

from cli_runner import run_line
from mailraft.accounts.renaming.protocol import AccountRename
from mailraft.client import errors
from mailraft.client.ids import request_ids
from mailraft.cluster.ops import deletions
from mailraft.cluster.ops.account_history import AccountHistory, AccountOrigin
from mailraft.internal.v1 import backup_service_pb2, backup_service_pb2_grpc, meta_pb2
from mailraft.internal.v1.deletion_log_service_pb2 import (
    ListDeletionsRequest,
    ListDeletionsResponse,
)
from mailraft.node.audit import actions, lines
from mailraft.wire.credentials import Insecure, open_channel
from site_builder import InProcessSite
from waiting import wait_until


@pytest.fixture
async def site(tmp_path):
    """Yield a node with the account alice, which has expunged one message."""
    async with InProcessSite(tmp_path, fixed_port=True) as site:
        site.mail = site.connect()
        await site.mail.create_account("alice")
        await expunge(site, "alice")
        yield site


async def pass_millisecond():
    """Return a time that is later than all records so far, and earlier than all that follow."""
    time_ms = time.time_ns() // 1_000_000 + 1
    await wait_until(lambda: time.time_ns() // 1_000_000 > time_ms)
    return time_ms


async def expunge(site, account):
    """Store a message in an account, and expunge it."""
    [stored] = await site.mail.append(account, [b"Subject: gone\r\n\r\n"])
    await site.mail.expunge_messages(account, [stored.message_id])


async def read_report(site, account="alice", **fields):
    """Return the report about an account."""
    request = ListDeletionsRequest(account_id=account, **{"limit": 100} | fields)
    return await deletions.find_deletions(site.map, Insecure(), request, site.mail)


def list_actions(report):
    """Return the account and the action of each record."""
    return [(each["account"], each["action"]) for each in report.records]


async def lose_log(site, tmp_path):
    """Restart the node without its deletion log, as after the replacement of a disk."""
    await site.stop()
    [directory] = tmp_path.rglob("*.deletions-*")
    shutil.rmtree(directory)
    await pass_millisecond()
    await site.start()


async def test_a_log_that_is_younger_than_the_account_is_incomplete(site, tmp_path):
    """That also holds for a deleted account and for a namesake, but not for a later period."""
    await site.mail.create_account("bob")
    await site.mail.create_account("carol")
    await site.mail.delete_account("carol")
    for name in ("alice", "carol"):
        assert (await read_report(site, name)).is_complete
    await lose_log(site, tmp_path)
    await site.mail.delete_account("bob")
    for name in ("alice", "bob", "carol"):
        assert "reaches back only" in (await read_report(site, name)).logs[0].problems[0]
    for name in ("bob", "carol", "dave"):
        await site.mail.create_account(name)
    names = ("bob", "carol", "dave", "nobody")
    complete = [name for name in names if (await read_report(site, name)).is_complete]
    assert complete == ["dave", "nobody"]
    await site.mail.delete_account("carol")
    assert not (await read_report(site, "carol")).is_complete
    assert (await read_report(site, since_ms=await pass_millisecond())).is_complete


async def test_a_later_deletion_describes_the_account(site):
    """A period that ends before the deletion is complete too."""
    until_ms = await pass_millisecond()
    await site.mail.delete_account("alice", force=True)
    report = await read_report(site, until_ms=until_ms)
    assert (list_actions(report), report.is_complete) == ([("alice", "expunge")], True)


async def test_the_search_follows_renames(site):
    """It omits the next owner of a former name, and also works after the account's deletion."""
    await AccountRename(site.mail, "alice", "anna").run(keep_old_address=False)
    between_ms = await pass_millisecond()
    await AccountRename(site.mail, "anna", "ann").run()
    await pass_millisecond()
    await site.mail.create_account("alice")
    await expunge(site, "alice")
    first = [("alice", "expunge"), ("alice", "delete_account"), ("anna", "rename")]
    second = [("anna", "delete_account"), ("ann", "rename")]

    async def read_removals(**fields):
        report = await read_report(site, "ann", **fields)
        assert report.is_complete
        assert "undelete_window_ms" not in json.dumps(report.records)
        removals = [each for each in list_actions(report) if each[1] != "set_retention"]
        return sorted(removals), report.former_names

    assert await read_removals() == (sorted(first + second), ["anna", "alice"])
    assert await read_removals(since_ms=between_ms) == (sorted(second), ["anna"])
    assert (await read_report(site, "ann", limit=4)).has_more
    line = f"audit deletions ann --server {site.addresses['node']} --insecure"
    text = (await asyncio.to_thread(run_line, line)).stdout
    for expected in ("former names: anna, alice", "account=alice ids=", "former_name=anna"):
        assert expected in text
    await site.mail.delete_account("ann", force=True)
    assert await read_removals(until_ms=between_ms) == (sorted(first), ["anna", "alice"])


async def test_the_store_knows_a_rename_that_the_logs_lack(site, tmp_path):
    """The logs must reach back to the creation of the account under its first name."""
    await AccountRename(site.mail, "alice", "anna").run()
    await lose_log(site, tmp_path)
    report = await read_report(site, "anna")
    assert (report.former_names, len(report.logs[0].problems)) == (["alice"], 1)
    report = await read_report(site, "anna", since_ms=await pass_millisecond())
    assert (report.former_names, report.is_complete) == ([], True)


async def test_a_young_log_spoils_the_report_about_a_former_name(site, tmp_path):
    """The log covers the whole life of the new name."""
    await lose_log(site, tmp_path)
    await AccountRename(site.mail, "alice", "anna").run()
    assert "reaches back only" in (await read_report(site, "anna")).logs[0].problems[0]


async def test_forwarding_to_a_colleague_is_no_rename(site):
    """The colleague's report does not show the deletions of the former employee."""
    await site.mail.create_account("bob")
    await site.mail.delete_account("alice", force=True, alias_target="bob")
    assert (await read_report(site, "bob")).records == []


async def test_an_account_from_another_cluster_has_records_elsewhere(site):
    """That holds although the account is younger than the log, and after a rename."""
    request = backup_service_pb2.CreateRestoredRequest(
        account_id="bob", restore_epoch=int(time.time()), request_id=request_ids.next()
    )
    async with open_channel(site.addresses["node"], Insecure()) as channel:
        await backup_service_pb2_grpc.BackupServiceStub(channel).CreateRestored(request)
    later_ms = await pass_millisecond()
    report = await read_report(site, "bob")
    assert not report.is_complete
    assert "restored from another cluster" in report.problems[0]
    assert (await read_report(site, "bob", since_ms=later_ms)).is_complete
    await AccountRename(site.mail, "bob", "robert").run()
    assert (await read_report(site, "robert")).problems == report.problems


def test_the_restore_of_a_cluster_concerns_the_accounts_from_before_it():
    """Installed accounts keep their creation times, which a waiting cluster's logs may precede."""
    describe = actions.DESCRIBERS["change_restore"]
    assert describe(meta_pb2.RestoreStep(installed_shard=1), None) is None
    fields = describe(meta_pb2.RestoreStep(begin={"source_cluster_id": "old"}), None)
    assert fields == {"account": "", "action": "restore_cluster", "source_cluster": "old"}
    records = [json.loads(lines.encode(5_000, fields))]
    for origins, restored_ms in (([], 5_000), ([(4_000, 0, 0)], 5_000), ([(6_000, 0, 0)], 0)):
        history = AccountHistory([AccountOrigin(*each) for each in origins]).add_records(records)
        assert history.find_restore_ms(0) == restored_ms


def test_a_gap_before_the_creation_of_the_account_does_not_count():
    """A crash cannot have lost records of an account that did not exist."""
    gap = {"from_ms": 10, "until_ms": 20, "reason": "of a crash"}
    response = ListDeletionsResponse(start_ms=5, gaps=[gap])
    assert deletions._describe_log("n1", response, 20).problems
    assert not deletions._describe_log("n1", response, 21).problems


async def test_an_unreadable_account_makes_the_report_incomplete(site, monkeypatch):
    """The records are still shown."""
    monkeypatch.setattr(deletions, "read_history", AsyncMock(side_effect=errors.NoLeaderError()))
    report = await read_report(site)
    assert (list_actions(report), report.is_complete) == ([("alice", "expunge")], False)
    assert "cannot be read" in report.problems[0]
