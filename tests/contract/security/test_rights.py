"""Tests what rights mean over time, and where they meet other features."""

import asyncio
import functools
from contextlib import closing

import grpc
import pytest

from mailraft.client import Ack, AsyncClient, Client, NewMessage, errors
from mailraft.client.ids import request_ids
from mailraft.cluster.ops.certs import authority
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.rights.grants import list_grants
from mailraft.node.server import NodeServer
from mailraft.node.services.reading.query_runner import QueryRunner
from mailraft.node.services.rights import guard, handlers
from mailraft.node.services.watching import watch
from mailraft.v1 import (
    batch_pb2,
    cluster_pb2,
    common_pb2,
    error_pb2,
    message_service_pb2_grpc,
    rights_pb2,
)
from mailraft.wire import feature_levels, limits, tokens
from mailraft.wire.credentials import Credentials, open_channel
from mailraft.wire.rights import LETTERS
from mailraft.wire.server.access import Role
from served_node import serve_node
from shared_account import (
    PUBLIC,
    SharedAccountSample,
    build_request,
    call_stub,
    make_grant,
    make_principal,
)
from site_builder import serve_router
from splitting import MIDDLE, ManualSplit, choose_names
from three_nodes import run_three_nodes
from two_ports import serve_node_and_router

pytestmark = pytest.mark.slow

LATER = tokens.encode_incarnation(0, 2)
SALES = common_pb2.Grantee(kind="GRANTEE_KIND_GROUP", name="sales")
ANYONE = common_pb2.Grantee(kind="GRANTEE_KIND_ANYONE")


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    """Run a node, and yield its address."""
    with serve_node(tmp_path_factory.mktemp("rights")) as served:
        yield served


@pytest.fixture(scope="module")
def mail(address):
    """Yield a client without a principal."""
    with Client(address, insecure=True) as client:
        yield client


@pytest.fixture(scope="module")
def channel(address):
    """Yield a channel for plain stubs."""
    with grpc.insecure_channel(address) as opened:
        yield opened


def list_pages(channel, rpc, owner, principal, **fields):
    """Return the responses of a listing with two items on each page."""
    pages = []
    token = ""
    while token or not pages:
        paging = {"page_size": 2, "page_token": token}
        _, page = call_stub(
            channel, rpc, build_request(rpc, owner.name, principal, fields | paging)
        )
        pages.append(page)
        token = page.next_page_token
        assert len(pages) < 20
    return pages


@pytest.fixture
def owner(mail):
    """Return a new account without grants."""
    return SharedAccountSample(mail)


def test_rights_are_the_union_of_all_matching_grantees(mail, owner):
    """Accounts match by incarnation, groups by kind and name, and anyone by domain."""
    shared = owner.shared.id
    mail.set_rights(
        owner.name,
        [
            make_grant(shared, "r"),
            make_grant("", "k", send_as=True),
            rights_pb2.Grant(mailbox_id=shared, grantee=SALES, rights="i"),
            rights_pb2.Grant(mailbox_id=shared, grantee=ANYONE, rights="l"),
        ],
    )
    for principal, expected in (
        (make_principal(groups=[SALES]), ("lrik", True)),
        (make_principal(incarnation=LATER), ("l", False)),
        (make_principal("carol@EXAMPLE.org"), ("l", False)),
        (make_principal("carol@example.net", groups=[SALES]), ("i", False)),
    ):
        mine = mail.for_principal(principal).get_my_rights(owner.name, shared)
        assert (mine.rights, mine.send_as) == expected
        assert mine.state == mail.session.state_of(owner.name)
        assert mine.served.index
    for name in ("sales", "example.org", "x@example.org@example.net", "x@sub.example.org"):
        mine = mail.for_principal(make_principal(name)).get_my_rights(owner.name)
        assert (mine.has_grants, mine.state) == (False, "")
    most_groups = [SALES] * limits.GROUPS_PER_PRINCIPAL_MAX
    assert mail.for_principal(make_principal(groups=most_groups)).list_mailboxes(owner.name)
    for principal in (
        common_pb2.Principal(),
        make_principal(""),
        make_principal("x" * (limits.ACCOUNT_ID_MAX_BYTES + 1)),
        make_principal(owner.name, ""),
        make_principal(incarnation=f"{LATER} "),
        make_principal("eve", groups=[make_grant("", "").grantee]),
        make_principal(groups=[*most_groups, SALES]),
        make_principal(groups=[{"kind": SALES.kind}]),
        make_principal(groups=[{"kind": SALES.kind, "name": "sales", "incarnation": "?"}]),
    ):
        with pytest.raises(errors.BadFieldError):
            mail.for_principal(principal).list_mailboxes(owner.name)


def test_an_invalid_change_rejects_its_whole_request(mail, owner):
    """Each change has one defect. The largest valid request is applied, and is announced."""
    shared = owner.shared.id
    valid = rights_pb2.RightsChange(grant=make_grant(shared, "lr"))
    for invalid in (
        {"grant": make_grant(shared, "z")},
        {"grant": make_grant(shared, "l", send_as=True)},
        {"grant": make_grant(shared, "l", incarnation="")},
        {"grant": make_grant(shared, "l", incarnation="?")},
        {"grant": make_grant(shared, "l", owner.name, owner.incarnation)},
        {"grant": make_grant(shared, "l", "")},
        {"grant": {"grantee": {"name": "sales"}, "rights": "l"}},
        {"grant": {"grantee": {"kind": ANYONE.kind, "name": "sales"}, "rights": "l"}},
        {"grant": {"grantee": {"kind": ANYONE.kind, "incarnation": LATER}, "rights": "l"}},
        {"grant": valid.grant, "mode": 99},
    ):
        with pytest.raises(errors.BadFieldError):
            mail.set_rights(owner.name, [valid, rights_pb2.RightsChange(**invalid)])
    with pytest.raises(errors.BadFieldError):
        mail.set_rights(owner.name, [valid] * (limits.RIGHTS_CHANGES_MAX + 1))
    for letters in ("l", ""):
        with pytest.raises(errors.MailboxNotFoundError):
            mail.set_rights(owner.name, [valid, make_grant("F9", letters)])
    assert mail.list_rights(owner.name) == []
    before = mail.session.state_of(owner.name)
    mail.set_rights(owner.name, [valid] * limits.RIGHTS_CHANGES_MAX)
    changed = {each.type for each in mail.list_changes(owner.name, before).changes}
    assert changed == {common_pb2.OBJECT_TYPE_ACCOUNT, common_pb2.OBJECT_TYPE_MAILBOX}


def test_a_change_concerns_one_mailbox_and_one_incarnation(mail, owner):
    """A successor starts without rights, and a revocation needs no incarnation."""
    shared, kept = owner.shared.id, make_grant(owner.target.id, "lr")
    mail.set_rights(owner.name, [make_grant(shared, "lr"), kept])
    for mode, grant, expected in (
        ("ADD", make_grant(shared, "i"), [make_grant(shared, "lri")]),
        ("REMOVE", make_grant(shared, "r", incarnation=""), [make_grant(shared, "li")]),
        ("ADD", later := make_grant(shared, "s", incarnation=LATER), [later]),
        ("REPLACE", make_grant(shared, "", incarnation=""), []),
    ):
        mail.set_rights(
            owner.name, [rights_pb2.RightsChange(grant=grant, mode=f"RIGHTS_MODE_{mode}")]
        )
        assert mail.list_rights(owner.name, shared) == expected
    assert mail.list_rights(owner.name) == [kept]
    assert mail.get_account(owner.name).grants == 1
    assert mail.session.state_of(owner.name) == mail.set_rights(owner.name, [kept])


def test_grants_are_listed_in_pages_and_limited(mail, channel, owner, monkeypatch):
    """Pages neither repeat nor omit a grant, and a change above a limit has no effect."""
    monkeypatch.setattr(rules, "MAILBOX_GRANTEES_MAX", 3)
    monkeypatch.setattr(rules, "GRANTS_PER_ACCOUNT_MAX", 10)
    mailboxes = "", owner.shared.id, owner.target.id
    grants = [make_grant(each, "l", name) for each in mailboxes for name in "abc"]
    state = mail.set_rights(owner.name, grants)
    pages = list_pages(channel, "ListRights", owner, make_principal(owner.name, owner.incarnation))
    assert [len(each.grants) for each in pages] == [2, 2, 2, 2, 1]
    assert {each.state for each in pages} == {state}
    monkeypatch.setattr(handlers, "SCANNED_GRANTS_MAX", 2)
    with pytest.raises(errors.LimitReachedError, match="grantees"):
        owner.grant(owner.shared, "l")
    with pytest.raises(errors.LimitReachedError, match="grants"):
        mail.create_mailbox(owner.name, "child", parent_id=owner.shared.id)
    for filters, expected in (
        ({}, grants),
        ({"mailbox": owner.shared.id}, grants[:6]),
        ({"account_wide_only": True}, grants[:3]),
        ({"grantee": grants[0].grantee}, grants[::3]),
    ):
        assert sorted(mail.list_rights(owner.name, **filters), key=str) == sorted(expected, key=str)


def test_a_delegate_pages_through_its_mailboxes(mail, channel, owner):
    """Each visible mailbox appears once, and a subtree has only descendants, of any depth."""
    owner.grant(owner.shared, "l")
    child = mail.create_mailbox(owner.name, "child", parent_id=owner.shared.id)
    grandchild = mail.create_mailbox(owner.name, "grandchild", parent_id=child.id)
    other = mail.create_mailbox(owner.name, "other", parent_id=owner.hidden.id)
    owner.grant(other, "l")
    owner.grant(owner.target, "r")

    def list_ids(**fields):
        pages = list_pages(channel, "ListMailboxes", owner, make_principal(), **fields)
        return [[each.id for each in page.mailboxes] for page in pages]

    assert list_ids() == [[owner.shared.id, child.id], [grandchild.id, other.id]]
    assert list_ids(descendants_of=owner.shared.id) == [[child.id], [grandchild.id]]


def test_grants_follow_their_mailbox_and_end_with_it(mail, owner):
    """A child inherits grants and keeps them when it moves. Nothing survives a deletion."""
    bob = owner.grant(owner.shared, "lrk")
    child = bob.create_mailbox(owner.name, "child", parent_id=owner.shared.id)
    assert (child.my_rights, child.parent_path) == ("lrk", ["shared"])
    assert bob.list_mailboxes(owner.name, descendants_of=owner.shared.id) == [child]
    mail.update_mailbox(owner.name, child.id, parent_id=owner.hidden.id)
    mail.update_mailbox(owner.name, owner.target.id, parent_id=child.id)
    mail.delete_mailbox(owner.name, owner.shared.id, force=True)
    mail.create_mailbox(owner.name, "shared")
    [listed] = bob.list_mailboxes(owner.name)
    assert (listed.id, listed.parent_path) == (child.id, ["secret"])
    assert mail.list_rights(owner.name) == [make_grant(child.id, "lrk")]
    owner.grant(child, "lx")
    for unchanged in ({}, {"parent_id": owner.hidden.id}):
        with pytest.raises(errors.RightsMissingError, match="parent mailbox"):
            bob.update_mailbox(owner.name, child.id, name="renamed", **unchanged)
    owner.grant(None, LETTERS)
    mail.delete_account(owner.name, force=True)
    mail.create_account(owner.name)
    assert bob.list_mailboxes(owner.name) == mail.list_rights(owner.name) == []


def test_private_mail_is_not_undeleted_into_a_shared_inbox(mail, owner):
    """The caller must choose the destination for the mail of a deleted mailbox."""
    owner.grant(mail.get_mailbox(owner.name, "INBOX"), "lr")
    mail.delete_mailbox(owner.name, owner.hidden.id, force=True)
    with pytest.raises(errors.BadFieldError, match="INBOX is shared"):
        mail.undelete_messages(owner.name, [owner.hidden.message])
    assert mail.undelete_messages(owner.name, [owner.hidden.message], to=owner.target.id).messages


def test_an_append_without_a_target_needs_rights_in_the_inbox(channel, mail, owner):
    """The rights in other mailboxes do not count."""
    fields = {"messages": [{"content": {"raw": PUBLIC}}]}
    for mailbox, expected in (
        (owner.shared, "MAILBOX_NOT_FOUND"),
        (mail.get_mailbox(owner.name, "INBOX"), "OK"),
    ):
        owner.grant(mailbox, "i")
        request = build_request("AppendMessages", owner.name, make_principal(), fields)
        assert call_stub(channel, "AppendMessages", request)[0] == expected


def test_a_denial_is_reported_at_the_level_accepted(mail, owner, monkeypatch):
    """Neither the write of a delegate nor a change of rights is acknowledged before its commit."""
    policy = cluster_pb2.LevelPolicy(allow_accepted=True)
    monkeypatch.setattr(NodeServer, "policy", lambda _: policy)
    with pytest.raises(errors.RightsMissingError):
        owner.grant(owner.shared, "lr").append(
            owner.name, [PUBLIC], owner.shared.id, ack=Ack.ACCEPTED
        )
    assert mail.set_rights(owner.name, [make_grant(owner.shared.id, "")], ack=Ack.ACCEPTED)


def test_counts_quota_and_attributes_stay_hidden(mail, owner):
    """Neither reads nor the responses and errors of writes describe unreadable mail."""
    owner.grant(None, "k")
    bob = owner.grant(owner.shared, "lix")
    for mailbox in (
        bob.get_mailbox(owner.name, owner.shared.id, thread_counts=True),
        bob.update_mailbox(owner.name, owner.shared.id, name="renamed"),
        *bob.list_mailboxes(owner.name),
    ):
        assert {each.name for each, _ in mailbox.ListFields()} == {
            "id",
            "name",
            "role",
            "etag",
            "my_rights",
        }
    inbox = mail.update_mailbox(owner.name, "INBOX", attributes={"keywords": "Secret"})
    assert not owner.grant(inbox, "lr").get_mailbox(owner.name, "INBOX").attributes
    mail.update_account(owner.name, max_bytes=7)
    with pytest.raises(errors.OverQuotaError) as caught:
        bob.append(owner.name, [PUBLIC], owner.shared.id)
    assert not caught.value.metadata
    assert caught.value.detail in (None, error_pb2.OverQuota())


def test_flags_without_their_right_are_not_changed(mail, owner):
    """This holds for every way of setting a flag, and for every mailbox of a message."""
    name, shared, both = owner.name, owner.shared, ["$flagged", "$seen"]
    bob = owner.grant(owner.target, "ris")
    [new] = bob.append(name, [NewMessage(PUBLIC, keywords=both, deleted=True)], owner.target.id)
    assert mail.get_message(name, new.message_id).keywords == ["$seen"]
    assert not new.memberships[0].deleted
    mail.modify_keywords(name, owner.target.uids, replace=both)
    [changed] = bob.modify_keywords(name, owner.target.uids, replace=["x"], deleted=True).changed
    assert (changed.keywords, changed.deleted) == (["$flagged"], False)
    [changed] = owner.grant(shared, "rw").modify_keywords(name, shared.uids, replace=both).changed
    assert changed.keywords == ["$flagged"]
    with pytest.raises(errors.RightsMissingError):
        owner.grant(shared, "rt").modify_keywords(name, shared.uids, replace=[])
    owner.grant(shared, LETTERS).modify_keywords(name, shared.uids, replace=both)
    [copied] = bob.copy_messages(name, shared.uids, owner.target.id, duplicate=True).copied
    bob.move_messages(name, shared.uids, owner.target.id)
    for each in (copied.new_message_id, shared.message):
        assert mail.get_message(name, each).keywords == ["$seen"]
    assert mail.get_mailbox(name, shared.id).keywords_in_use == []
    mail.copy_messages(name, owner.hidden.uids, shared.id)
    [changed] = bob.modify_keywords(name, [owner.hidden.message], replace=both).changed
    assert changed.keywords == ["secret"]
    with pytest.raises(errors.RightsMissingError):
        bob.expunge_messages(name, [owner.hidden.message])


def test_a_move_by_memberships_drops_forbidden_flags(mail, owner):
    """UpdateMemberships carries no more flags into a mailbox than MoveMessages does."""
    name, shared = owner.name, owner.shared
    owner.grant(owner.target, "ris")
    bob = owner.grant(shared, LETTERS)
    bob.modify_keywords(name, shared.uids, replace=["$flagged", "$seen"])
    bob.update_memberships(name, [shared.message], add=[owner.target.id], remove=[shared.id])
    assert mail.get_message(name, shared.message).keywords == ["$seen"]


def test_a_stored_reply_belongs_to_its_principal(mail, owner):
    """A retry learns its outcome after a revocation, and nobody else receives that reply."""
    bob, request_id = owner.grant(owner.shared, "i"), request_ids.next()
    arguments = owner.name, [NewMessage(blob_id=bob.upload(owner.name, PUBLIC))], owner.shared.id
    first = bob.append(*arguments, request_id=request_id)
    owner.grant(owner.shared, "")
    with_group = mail.for_principal(make_principal(groups=[SALES]))
    assert with_group.append(*arguments, request_id=request_id) == first
    with pytest.raises(errors.RequestIdReusedError):
        mail.for_principal(make_principal("eve")).append(*arguments, request_id=request_id)
    with pytest.raises(errors.MailboxNotFoundError):
        bob.append(owner.name, [PUBLIC], owner.shared.id)


def test_an_upload_belongs_to_its_principal(mail, owner, monkeypatch):
    """A delegate can neither use the owner's uploads nor evict them."""
    bob, request_id = owner.grant(owner.shared, "ri"), request_ids.next()
    blob_id = mail.upload(owner.name, PUBLIC, request_id=request_id)
    with pytest.raises(errors.BlobNotFoundError):
        bob.append(owner.name, [NewMessage(blob_id=blob_id)], owner.shared.id)
    with pytest.raises(errors.RequestIdReusedError):
        bob.upload(owner.name, PUBLIC, request_id=request_id)
    monkeypatch.setattr(rules, "DELEGATE_UPLOADS_MAX", 1)
    evicted_id = bob.upload(owner.name, PUBLIC)
    bob.upload(owner.name, PUBLIC)
    with pytest.raises(errors.BlobNotFoundError):
        bob.append(owner.name, [NewMessage(blob_id=evicted_id)], owner.shared.id)
    mail.append(owner.name, [NewMessage(blob_id=blob_id)], owner.shared.id)


def test_a_watch_reports_only_visible_changes(mail, owner):
    """Hidden and unreadable mail causes no event, and the last revocation ends the watch."""
    owner.grant(owner.target, "l")
    with closing(owner.grant(owner.shared, "lr").watch([owner.name])) as events:
        assert next(events).change.subscribed
        mail.update_account(owner.name, max_messages=99)
        for mailbox in (owner.hidden, owner.target):
            mail.append(owner.name, [PUBLIC], mailbox.id)
        mail.append(owner.name, [NewMessage(PUBLIC, mailboxes=[owner.hidden.id, owner.shared.id])])
        assert [each.mailbox_id for each in next(events).change.mailboxes] == [owner.shared.id]
        owner.grant(owner.shared, "")
        assert common_pb2.OBJECT_TYPE_ACCOUNT in next(events).change.types
        owner.grant(owner.target, "")
        assert next(events).end.reason == error_pb2.ERROR_REASON_RIGHTS_MISSING


def test_changes_name_only_what_a_delegate_can_see(mail, owner):
    """The right l shows the creation and the renaming of a mailbox, but not its mail."""
    owner.grant(owner.target, "l")
    bob = owner.grant(owner.shared, "lr")

    def list_changes_of(change):
        state = bob.query_messages(owner.name, owner.shared.id).state
        change()
        listed = bob.list_changes(owner.name, state).changes
        return [key for each in listed for key in (*each.created, *each.updated, *each.destroyed)]

    for mailbox in (owner.hidden, owner.target):
        assert not list_changes_of(functools.partial(mail.append, owner.name, [PUBLIC], mailbox.id))
    rename = functools.partial(mail.update_mailbox, owner.name)
    assert not list_changes_of(lambda: rename(owner.hidden.id, name="a"))
    assert list_changes_of(lambda: rename(owner.target.id, name="b")) == [owner.target.id]
    owner.grant(None, "l")
    [created] = list_changes_of(lambda: mail.create_mailbox(owner.name, "new"))
    assert created == mail.find_mailbox(owner.name, "new").id
    assert list_changes_of(lambda: mail.delete_mailbox(owner.name, created)) == [created]
    move = functools.partial(mail.move_messages, owner.name, owner.shared.uids, owner.hidden.id)
    assert sorted(list_changes_of(move)) == [owner.shared.id, owner.shared.message]


def test_a_handler_that_skips_its_rule_returns_nothing(channel, owner, monkeypatch):
    """The guard fails the call, whatever the handler has read."""
    monkeypatch.setattr(guard._ReadCheck, "__call__", lambda *_: None)
    for rpc in ("GetMessage", "DownloadBlob"):
        fields = {"message_id": owner.hidden.message}
        request = build_request(rpc, owner.name, make_principal(), fields)
        assert call_stub(channel, rpc, request)[0] == "INTERNAL_ERROR"


def test_a_query_that_waits_is_checked_again(owner, monkeypatch):
    """A query reads a later state than that of its admission, in which the right may be gone."""
    bob, read_table = owner.grant(owner.shared, "lr"), QueryRunner.read_table

    async def revoke_and_read(*arguments, **options):
        await asyncio.to_thread(owner.grant, owner.shared, "")
        return await read_table(*arguments, **options)

    monkeypatch.setattr(QueryRunner, "read_table", revoke_and_read)
    with pytest.raises(errors.MailboxNotFoundError):
        bob.query_messages(owner.name, owner.shared.id)


def test_a_view_never_drops_its_principal(mail, owner):
    """The client's streams and special calls are restricted like its ordinary calls."""
    bob = owner.grant(owner.shared, LETTERS).for_incarnation(owner.name, owner.incarnation)
    download = functools.partial(bob.download, owner.name, blob_id=owner.hidden.blob)
    assert list(download(owner.shared.message)) == [PUBLIC]
    with pytest.raises(errors.MessageNotFoundError):
        list(download(owner.hidden.message))
    for call in (
        lambda: bob.deliver(PUBLIC, to=[owner.name]),
        lambda: next(bob.watch_shard(1)),
        lambda: list(bob.list_accounts()),
        lambda: bob.get_alias(owner.name),
        lambda: bob.wait_committed(owner.name, request_ids.next()),
    ):
        with pytest.raises(errors.RightsMissingError):
            call()
    mail.for_principal(make_principal()).close()
    assert mail.get_account(owner.name)


@pytest.mark.parametrize("server", ["node", "router"])
async def test_principals_are_refused_below_the_feature_level(tmp_path, monkeypatch, server):
    """Clients and routers refuse by themselves, because an older node would allow everything."""
    if server == "router":
        monkeypatch.setattr(guard._MethodGuard, "_has_principal", lambda *_: False)
        unlimited = common_pb2.ReadOptions(), []
        monkeypatch.setattr(watch._AccountWatchStream, "_parse_principal", lambda *_: unlimited)
    requests = {
        rpc: build_request(rpc, "alice", make_principal(), {})
        for rpc in ("ListMailboxes", "DownloadBlob", "UploadBlob", "Watch")
    }
    if server == "router":
        requests["Execute"] = batch_pb2.ExecuteRequest(
            items=[{"list_mailboxes": requests["ListMailboxes"]}]
        )
    with serve_node(tmp_path, feature_levels.SHARING - 1) as address:
        async with AsyncClient(address, insecure=True) as client:
            await client.create_account("alice")
            bob = client.for_principal(make_principal())
            for call in (
                bob.list_mailboxes("alice"),
                bob.upload("alice", PUBLIC),
                anext(bob.download("alice", "M1")),
                anext(bob.watch(["alice"])),
                client.set_rights("alice", [make_grant("", "l")]),
            ):
                with pytest.raises(errors.FeatureNotEnabledError):
                    await call
            cluster_map = await client.cluster_map()
        async with serve_router(cluster_map) as router:
            target = address if server == "node" else f"127.0.0.1:{router.port}"
            with grpc.insecure_channel(target) as channel:
                for rpc, request in requests.items():
                    reason, _ = await asyncio.to_thread(call_stub, channel, rpc, request)
                    assert reason == "FEATURE_NOT_ENABLED", rpc


async def test_certificates_audit_and_large_appends_at_a_router(tmp_path):
    """A principal never widens a certificate, and both servers record each change of rights."""
    async with serve_node_and_router(tmp_path) as ports:
        authority.issue(ports.certs, "team", Role.SERVICE, accounts=["*@example.org"])
        address, name = ports.addresses["router"], "alice@example.org"
        async with AsyncClient(address, certs=ports.certs, name="team", direct=False) as client:
            await client.create_account(name)
            await client.set_rights(name, [make_grant("F1", "lri"), make_grant("", "lri", "eve")])
            bob, eve = map(client.for_principal, (make_principal(), make_principal("eve")))
            for call in (
                eve.list_mailboxes(name),
                eve.upload(name, PUBLIC),
                bob.list_mailboxes("eve"),
            ):
                with pytest.raises(errors.AccountNotAllowedError):
                    await call
            with pytest.raises(errors.RightsMissingError):
                await bob.set_rights(name, [make_grant("F1", "a")])
            raw = PUBLIC + b"x" * limits.MESSAGE_MAX_BYTES
            request = build_request(
                "AppendMessages", name, make_principal(), {"messages": [{"content": {"raw": raw}}]}
            )
            async with open_channel(address, Credentials(ports.certs, "team")) as channel:
                stub = message_service_pb2_grpc.MessageServiceStub(channel)
                [appended] = (await stub.AppendMessages(request)).messages
            assert await bob.fetch_body(name, appended.message_id) == raw
    for port in ("router", "node"):
        lines = [each for each in ports.read_audit_log(port) if "SetRights" in each["method"]]
        assert (lines[0]["caller"], lines[0]["account"]) == ("service/team", name)
        assert [
            (each["mailbox"], each["grantee"], each["rights"]) for each in lines[0]["changes"]
        ] == [("F1", "bob@example.org", "lri"), ("*", "eve", "lri")]
    assert (lines[-1]["outcome"], lines[-1]["principal"]) == ("refused", "bob@example.org")


async def test_grants_move_with_their_account_in_a_split(tmp_path):
    """Every replica of the child has the grants, and the parent prunes them."""
    [name], grant = choose_names(1, range(MIDDLE, 2 * MIDDLE)), make_grant("F1", "lr")
    async with run_three_nodes(tmp_path) as nodes, nodes.client() as client:
        await client.create_account(name)
        await client.set_rights(name, [grant])
        split = ManualSplit(nodes)
        await split.run()
        for group, expected in ((split.parent, []), (split.child, [grant])):
            replicas = split.list_replicas(group)
            assert [list_grants(each.view, name) for _, each in replicas] == [expected] * 3
        [inbox] = await client.for_principal(make_principal()).list_mailboxes(name)
        assert inbox.my_rights == "lr"
