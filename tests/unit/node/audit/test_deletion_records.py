"""The records of the deletion log name the true origin of each call, and what it has removed."""

import asyncio
import json
import threading

import pytest

from cli_runner import run_line
from cold_cluster import MINUTE_MS, run_cold_cluster
from mailraft.client import MailboxRole, errors
from mailraft.client.ids import request_ids
from mailraft.cluster.control.member import ClusterMember
from mailraft.cluster.control.meta.jobs import JOBS_KEPT_MS
from mailraft.cluster.ops.deletions import bound_removal_ms, find_deletions
from mailraft.internal.v1 import command_pb2
from mailraft.internal.v1 import deletion_log_service_pb2_grpc as service_grpc
from mailraft.internal.v1.deletion_log_service_pb2 import ListDeletionsRequest
from mailraft.node.audit.files import FileSeries
from mailraft.node.replica.shard import Replica
from mailraft.node.runtime.housekeeper import Housekeeper
from mailraft.v1 import (
    batch_pb2,
    batch_pb2_grpc,
    cluster_pb2,
    common_pb2,
    job_pb2,
    mailbox_pb2,
    mailbox_pb2_grpc,
)
from mailraft.wire import deletions, tokens
from mailraft.wire.credentials import Credentials, Insecure, open_channel
from mailraft.wire.server.access import Role
from site_builder import InProcessSite
from waiting import wait_until

MESSAGE = b"Subject: secret\r\n\r\nsecret\r\n"
HOUR_MS = 60 * MINUTE_MS
ROLES = {
    "node-1": Role.NODE,
    "router": Role.ROUTER,
    "admin": Role.OPERATOR,
    "auditor": Role.AUDITOR,
    "gateway": Role.GATEWAY,
    "shop": Role.SERVICE,
    "crm": Role.SERVICE,
}


@pytest.fixture
async def site(tmp_path):
    """Yield a node and a router with TLS. The list `ids` has the messages of alice."""
    async with InProcessSite(tmp_path, certificates=list(ROLES.items())) as site:
        await site.start_router()
        site.mail = site.connect()
        await site.mail.create_account("alice")
        site.ids = [each.message_id for each in await site.mail.append("alice", [MESSAGE] * 8)]
        yield site


async def read_report(site, name="admin", jobs=(), **fields):
    """Return alice's records as the holder of a certificate receives them."""
    credentials = Credentials(site.certs, name) if site.certs.exists() else Insecure()
    request = ListDeletionsRequest(**{"account_id": "alice", "limit": 100} | fields)
    return await find_deletions(site.map, credentials, request, site.mail, jobs)


async def list_fields(site, *names):
    """Return the named fields of each of alice's records."""
    return [tuple(map(each.get, names)) for each in (await read_report(site)).records]


async def test_a_router_names_each_caller_of_a_combined_batch(site):
    """Concurrent expunges of different certificates share one call to the node."""
    names = ["shop", "crm"] * 4
    clients = {name: site.connect(name, "router", direct=False) for name in names}
    pairs = list(zip(names, site.ids, strict=True))
    await asyncio.gather(*(clients[name].expunge_messages("alice", [each]) for name, each in pairs))
    expected = [(f"service/{name}", [each], "router/router") for name, each in pairs]
    assert sorted(await list_fields(site, "caller", "ids", "via")) == sorted(expected)
    assert len(set(await list_fields(site, "caller", "serial"))) == 2


@pytest.mark.parametrize("via", ["node", "router"])
async def test_a_service_cannot_forge_a_certificate_or_a_user(site, via):
    """What it claims about a session is kept only as its own statement."""
    item = batch_pb2.BatchItem(caller={"role": "gateway", "name": "gateway", "serial": "01"})
    request = item.expunge_messages
    request.account_id = "alice"
    request.request_id = request_ids.next()
    request.messages.ids.ids.append(site.ids[0])
    request.write_options.session.MergeFrom(
        common_pb2.UserSession(protocol="imap", id="1", user="bob\n" * 1_000)
    )
    async with open_channel(site.addresses[via], Credentials(site.certs, "shop")) as channel:
        await batch_pb2_grpc.BatchServiceStub(channel).Execute(
            batch_pb2.ExecuteRequest(items=[item])
        )
    [record] = (await read_report(site)).records
    assert record["caller"] == "service/shop"
    assert record["serial"] != "01"
    assert not record.keys() & {"user", "session", "protocol"}
    assert record["actor"] == ("imap session 1 of " + "bob\n" * 100)[:255]


async def test_each_kind_of_call_has_a_record(site):
    """Calls that remove nothing have none, and no record has the content of a message."""
    mail = site.connect("gateway")
    session = common_pb2.UserSession(protocol="imap", id="1", user="alice", master="root")
    with deletions.act_for_session(session):
        await mail.append("alice", [MESSAGE], replace_message_id=site.ids[0])
    await mail.expunge_messages("alice", site.ids[:1])
    mail = site.mail
    work = await mail.create_mailbox("alice", "Work")
    year = await mail.create_mailbox("alice", "2026", parent_id=work.id)
    logs = {"name": "Logs", "parent_id": year.id, "retention": {"max_messages": 5}}
    request = mailbox_pb2.CreateMailboxRequest(
        account_id="alice", request_id=request_ids.next(), mailbox=logs
    )
    async with open_channel(site.addresses["node"], Credentials(site.certs, "shop")) as channel:
        await mailbox_pb2_grpc.MailboxServiceStub(channel).CreateMailbox(request)
    box = await mail.create_mailbox("alice", "Taxes", parent_id=year.id)
    await mail.move_messages("alice", site.ids[1:3], box.id, source="INBOX")
    await mail.update_mailbox("alice", box.id, name="Old")
    await mail.update_mailbox("alice", box.id, role=MailboxRole.TRASH)
    await mail.update_mailbox(
        "alice", box.id, retention=mailbox_pb2.Retention(undelete_window_ms=0)
    )
    with pytest.raises(errors.MailboxNotEmptyError):
        await mail.delete_mailbox("alice", box.id)
    await mail.delete_mailbox("alice", box.id, force=True)
    await mail.update_account("alice", undelete_window_ms=HOUR_MS, max_bytes=1)
    await mail.delete_account("alice", force=True, alias_target="bob")
    assert await list_fields(site, "action", "mailbox", "messages", "retention", "master") == [
        ("replace", None, 1, None, "root"),
        ("set_retention", "Work/2026/Logs", None, {"max_messages": 5}, None),
        ("set_retention", "Work/2026/Old", None, {"role": "trash"}, None),
        ("set_retention", "Work/2026/Old", None, {"undelete_window_ms": 0}, None),
        ("delete_mailbox", "Work/2026/Old", 2, None, None),
        ("set_retention", None, None, {"undelete_window_ms": HOUR_MS, "max_bytes": 1}, None),
        ("delete_account", None, 6, None, None),
    ]
    assert "secret" not in json.dumps((await read_report(site)).records)


async def test_a_retry_is_shown_once(site):
    """Another caller that repeats the request cannot hide the first, or hide behind it."""
    request_id = request_ids.next()
    for name in ("shop", "shop", "crm"):
        await site.connect(name).expunge_messages("alice", site.ids, request_id=request_id)
    assert await list_fields(site, "caller") == [("service/shop",), ("service/crm",)]


async def test_a_cancelled_call_has_a_record(site, monkeypatch):
    """A caller cannot evade the log by leaving while its command is being committed."""
    next_entry = Replica.next_entry
    callers = []

    def cancel_after_proposal(replica, *arguments):
        entry = next_entry(replica, *arguments)
        for waiters in replica._proposed.values():
            callers.extend(each.cancel() for pending in waiters for each in pending.callers)
        return entry

    monkeypatch.setattr(Replica, "next_entry", cancel_after_proposal)
    call = asyncio.create_task(site.connect("shop").expunge_messages("alice", site.ids))
    await wait_until(lambda: callers)
    call.cancel()
    await asyncio.wait([call])
    await wait_until(lambda: list_fields(site, "caller"))
    assert (await list_fields(site, "caller", "messages", "outcome"))[0] == (
        "service/shop",
        8,
        "done",
    )


async def test_a_deletion_with_an_unknown_outcome_has_a_record(site, monkeypatch):
    """The next leader may commit the command, but only the one that proposes it records it."""
    next_entry = Replica.next_entry

    def give_up_after_proposal(replica, *arguments):
        entry = next_entry(replica, *arguments)
        for waiters in replica._proposed.values():
            for pending in waiters:
                pending.fail(errors.CommitUnknownError("for a test"))
        return entry

    monkeypatch.setattr(Replica, "next_entry", give_up_after_proposal)
    item = batch_pb2.BatchItem()
    item.expunge_messages.account_id = "alice"
    item.expunge_messages.request_id = request_ids.next()
    item.expunge_messages.messages.ids.ids.append(site.ids[0])
    # A client would retry until its deadline.
    async with open_channel(site.addresses["node"], Credentials(site.certs, "shop")) as channel:
        await batch_pb2_grpc.BatchServiceStub(channel).Execute(
            batch_pb2.ExecuteRequest(items=[item])
        )
    expected = [("service/shop", site.ids[:1], "unknown")]
    assert await list_fields(site, "caller", "ids", "outcome") == expected


async def test_mail_flows_while_the_logs_disk_hangs(site, monkeypatch):
    """The records are written when the disk responds again."""
    hanging = threading.Event()
    repaired = threading.Event()
    append = FileSeries.append

    def hang(*arguments):
        hanging.set()
        repaired.wait()
        return append(*arguments)

    monkeypatch.setattr(FileSeries, "append", hang)
    try:
        await site.mail.expunge_messages("alice", site.ids[:1])
        await wait_until(hanging.is_set)
        await site.mail.expunge_messages("alice", site.ids[1:])
        await site.mail.deliver(MESSAGE, to=["alice"])
    finally:
        repaired.set()
    assert await list_fields(site, "messages") == [(1,), (7,)]


@pytest.mark.parametrize("name", ["auditor", "gateway", "shop"])
async def test_only_operators_read_the_log(site, name):
    """The log names accounts, mailboxes and users."""
    with pytest.raises(errors.MethodNotAllowedError):
        await read_report(site, name)


async def test_automatic_removals_have_a_record(tmp_path):
    """The cluster's expiry and the purge on a full disk have no caller."""
    async with run_cold_cluster(tmp_path) as cluster:
        await cluster.mail.create_account("alice")
        await cluster.mail.create_mailbox("alice", "Trash", role=MailboxRole.TRASH)
        first, _ = await cluster.mail.append("alice", [MESSAGE] * 2, MailboxRole.TRASH)
        cluster.policy.trash_expunge_after_ms = HOUR_MS
        cluster.advance_clock(2 * HOUR_MS)
        node = cluster.node
        keeper = Housekeeper(
            node.replicas,
            now_s=node.now_s,
            stamp_ms=node.wall_ms,
            settle=node.settle,
            policy=node.policy,
        )
        await keeper.run_round()
        cluster.policy.undelete_window_ms = MINUTE_MS
        numbers = [tokens.parse_message_id(first.message_id)]
        purge = command_pb2.Command(purge_expunged={"account_id": "alice", "messages": numbers})
        for _ in range(2):  # The first command comes too early.
            purge.time_ms = node.wall_ms()
            await keeper.propose(cluster.replica, purge)
            cluster.advance_clock(2 * MINUTE_MS)
        assert await list_fields(cluster, "action", "mailbox", "messages", "retention", "peer") == [
            ("expire", "Trash", 2, {"trash_expunge_after_ms": HOUR_MS}, None),
            ("purge", None, 1, None, None),
        ]


async def test_a_restart_keeps_the_log_complete(site):
    """A period before the beginning of the log and a removed node make the answer incomplete."""
    await site.mail.expunge_messages("alice", site.ids[:1])
    await site.mail.expunge_messages("alice", site.ids[1:])
    await site.stop()
    await site.start()
    site.mail = site.connect()
    report = await read_report(site)
    assert (len(report.records), report.is_complete) == (2, True)
    assert not (await read_report(site, limit=1)).is_complete
    assert (await read_report(site, since_ms=1)).is_complete  # The account is younger than the log.
    unknown = await read_report(site, account_id="nobody", since_ms=1)
    assert "reaches back only" in unknown.logs[0].problems[0]
    site.map.nodes.add(id=2, name="n2", state=cluster_pb2.NODE_STATE_REMOVED)
    assert "removed" in (await read_report(site)).logs[1].problems[0]
    later_ms = 2**42
    jobs = [build_job(1, 5, node=2, finished_ms=later_ms)]
    assert not (await read_report(site, jobs=jobs)).is_complete
    assert not (await read_report(site, jobs=jobs, since_ms=later_ms)).is_complete
    assert not (await read_report(site, since_ms=later_ms + 1)).is_complete
    assert (await read_report(site, jobs=jobs, since_ms=later_ms + 1)).is_complete
    assert (await read_report(site, jobs=[build_job(1, 5, node=2, finished_ms=6)])).is_complete


def build_job(number, created_ms, node=0, finished_ms=0):
    """Return the decommission of a node, or another job if `node` is 0."""
    spec = {"decommission": {"node_id": node}} if node else {"drain": {"node_id": 2}}
    return job_pb2.Job(
        id=f"j{number}", spec=spec, created_time_ms=created_ms, finished_time_ms=finished_ms
    )


def test_the_jobs_bound_the_time_of_a_removal():
    """Only the last decommission counts, and one that has expired is at least 30 days old."""
    cancelled = build_job(9, 10, node=2, finished_ms=20)
    assert bound_removal_ms(2, [cancelled, build_job(10, 30, node=2, finished_ms=40)]) == 40
    assert bound_removal_ms(2, [cancelled, build_job(10, 30, node=2)]) is None
    recent = build_job(11, JOBS_KEPT_MS + 50, node=3, finished_ms=JOBS_KEPT_MS + 60)
    assert bound_removal_ms(2, [recent, build_job(10, 70)]) == 50
    assert bound_removal_ms(2, [recent, build_job(1, 70)]) == 70
    assert bound_removal_ms(2, []) is None


@pytest.mark.slow
async def test_the_command_shows_settings_and_names_an_older_node(tmp_path, monkeypatch):
    """A change of the cluster's undelete window concerns every account."""
    async with InProcessSite(tmp_path, fixed_port=True, node_class=ClusterMember) as site:

        async def run(line):
            options = f"--server {site.addresses['node']} --insecure"
            return await asyncio.to_thread(run_line, f"{line} {options}")

        async def has_changed_settings():
            return (await run("settings set undelete_window=1h")).exit_code == 0

        await wait_until(has_changed_settings)
        result = await run("audit deletions nobody")
        assert result.exit_code == 0
        assert f"for all accounts: undelete_window_ms={HOUR_MS}" in result.stdout
        assert "no record of an account with the exact ID nobody" in result.stdout
        assert (await run("audit deletions nobody --since 1d --until 2d")).exit_code == 2
        await site.stop()
        monkeypatch.setattr(
            service_grpc, "add_DeletionLogServiceServicer_to_server", lambda *_: None
        )
        await site.start()
        result = await run("audit deletions nobody")
        assert result.exit_code == 3
        assert "node n1: it or the router runs an older release" in result.stderr
