"""Tests every RPC of the .proto files against every right, through plain stubs."""

import hashlib
from collections.abc import Callable
from copy import copy
from typing import NamedTuple

import grpc
import pytest

from mailraft.client import Client
from mailraft.v1 import batch_pb2, tunnel_pb2, tunnel_pb2_grpc
from mailraft.wire import principals
from mailraft.wire.rights import LETTERS
from plain_stubs import decode_status
from served_node import serve_node
from shared_account import (
    METHODS,
    PUBLIC,
    SharedAccountSample,
    build_request,
    call_stub,
    make_grant,
    make_name,
    make_principal,
)

pytestmark = pytest.mark.slow

MAILBOX, ACCOUNT, OWNER = "mailbox", "account", "owner"
DENIALS = {"RIGHTS_MISSING", "MAILBOX_NOT_FOUND", "MESSAGE_NOT_FOUND", "BLOB_NOT_FOUND", "OMITTED"}
WORD = {"text": {"value": "word"}}
UPLOAD = {"size_bytes": len(PUBLIC), "sha256": hashlib.sha256(PUBLIC).digest()}


class Case(NamedTuple):
    """A request, and the rights that it needs. With "", any right that reveals a mailbox does."""

    rpc: str
    rights: str
    build: Callable  # This returns the fields of the request for a mailbox.
    scope: str = MAILBOX
    names_mailbox: bool = True  # Otherwise the call covers all mailboxes that the principal sees.


def _by_uid(m):
    return {"messages": {"uid_set": m.uids}}


def _by_id(m):
    return {"messages": {"ids": {"ids": [m.message]}}}


def _by_thread(m):
    return {"messages": {"thread": {"thread_id": m.thread, "trash": "TRASH_FILTER_INCLUDE"}}}


def _into(m):
    return {"target": {"mailbox_id": m.id}}


def _append(m, **fields):
    source = {} if "blob_id" in fields else {"content": {"raw": PUBLIC}}
    return {"messages": [{"targets": [{"mailbox_id": m.id}], **source, **fields}]}


def _update(m, **fields):
    return {"mailbox": {"id": m.id, **fields}, "update_mask": {"paths": list(fields)}}


def _search(m, **condition):
    return {"mailbox_id": m.id, "filter": {"none_of": {"filters": [condition]}}}


def _change(mailbox_id, **fields):
    return {"changes": [{"grant": make_grant(mailbox_id, "l", "carol", **fields)}]}


def _put(name):
    return [{"name": name, "put": {"content": b"x"}}]


CASES = [
    Case("GetAccount", "a", lambda _: {}, ACCOUNT),
    Case("GetMailbox", "", lambda m: {"mailbox_id": m.id}),
    Case("GetMailbox", "", lambda m: {"mailbox_role": m.role, "thread_counts": True}),
    Case("GetMailbox", "", lambda m: {"mailbox_path": {"names": [m.name]}}),
    Case("ListMailboxes", "l", lambda _: {"page_size": 2}, names_mailbox=False),
    Case("CreateMailbox", "k", lambda m: {"mailbox": {"parent_id": m.id, "name": make_name()}}),
    Case("CreateMailbox", "k", lambda _: {"mailbox": {"name": make_name()}}, ACCOUNT),
    Case("CreateMailbox", "", lambda _: {"mailbox": {"name": "sent", "role": 8}}, OWNER),
    Case("UpdateMailbox", "xk", lambda m: _update(m, name=make_name()), ACCOUNT),
    Case("UpdateMailbox", "xk", lambda m: _update(m, parent_id=m.account.target.id)),
    Case("UpdateMailbox", "", lambda m: _update(m, retention={"max_messages": 9}), OWNER),
    Case("DeleteMailbox", "x", lambda m: {"mailbox_id": m.id, "force": True}),
    Case("GetMessage", "r", lambda m: {"message_id": m.message, "view": 4}),
    Case("GetStructure", "r", lambda m: {"message_id": m.message}),
    Case("GetDisplayMessage", "r", lambda m: {"message_id": m.message}),
    Case("DownloadPart", "r", lambda m: {"message_id": m.message, "part_id": "1"}),
    Case("GetBlob", "r", lambda m: {"message_id": m.message}),
    Case("GetBlob", "r", lambda m: {"blob_id": m.blob}, ACCOUNT),
    Case("DownloadBlob", "r", lambda m: {"message_id": m.message}),
    Case("DownloadBlob", "r", lambda m: {"blob_id": m.blob}, ACCOUNT),
    Case("BatchGetMessages", "r", lambda m: {**_by_id(m), "body_page_bytes": 9999}),
    Case("BatchGetMessages", "r", lambda m: {**_by_uid(m), "include_imap_summaries": True}),
    Case("BatchGetThreads", "r", lambda m: {"thread_ids": [m.thread]}),
    Case("GetDisplayThread", "r", lambda m: {"thread_id": m.thread}),
    Case("ListMessages", "r", lambda m: {"mailbox_role": m.role, "view": 3}),
    Case("ListMessages", "r", lambda m: _search(m.account.shared, uid_set=m.uids)),
    Case("ListUids", "r", lambda m: {"mailbox_id": m.id}),
    Case("ListFlags", "r", lambda m: {"uid_set": m.uids}),
    Case("ListDerived", "r", lambda m: {"uid_set": m.uids}),
    Case(
        "SearchMessages",
        "r",
        lambda m: {"mailbox_id": m.id, "filter": WORD, "include_snippets": True},
    ),
    Case("SearchMessages", "r", lambda m: _search(m.account.shared, in_mailbox_id=m.id)),
    Case("SearchMessages", "r", lambda _: {"filter": WORD, "include_snippets": True}, ACCOUNT),
    Case("SearchMessages", "r", lambda m: _search(m, thread_id=m.thread), ACCOUNT),
    Case("SearchMessages", "r", lambda m: _search(m, some_in_thread_have_keyword="x"), ACCOUNT),
    Case("SearchMessages", "r", lambda m: _search(m, in_other_than={"ids": [m.id]}), ACCOUNT),
    Case("QueryMessages", "r", lambda m: {"query": {"mailbox_id": m.id, "filter": WORD}}),
    Case("QueryMessages", "r", lambda _: {}, names_mailbox=False),
    Case("QueryMessages", "r", lambda m: {"query": {"mailbox_id": m.id, "collapse_threads": True}}),
    Case("QueryMessages", "r", lambda m: {"query": _search(m, some_in_thread_have_keyword="x")}),
    Case("ListQueryChanges", "r", lambda m: {"query": {"mailbox_id": m.id}}),
    Case("ListQueryChanges", "r", lambda m: {"query": _search(m.account.shared, uid_set=m.uids)}),
    Case("ListQueryChanges", "r", lambda m: {"query": _search(m, modseq_min=1)}, ACCOUNT),
    Case(
        "SortUids",
        "r",
        lambda m: {
            "mailbox_id": m.id,
            "uid_validity": m.uids.uid_validity,
            "uids": [1],
            "criteria": [{"key": "SUBJECT"}],
        },
    ),
    Case("ListChanges", "r", lambda _: {}, names_mailbox=False),
    Case("ListChanges", "r", lambda _: {"types": ["OBJECT_TYPE_THREAD"]}, ACCOUNT),
    Case("ListChanges", "", lambda _: {"types": [5]}, OWNER),
    Case(
        "ListMailboxChanges",
        "r",
        lambda m: {"mailbox_id": m.id, "uid_validity": m.uids.uid_validity},
    ),
    Case("Watch", "", lambda _: {}),
    Case("UploadBlob", "i", lambda _: {"header": UPLOAD}),
    Case("UploadBlob", "", lambda _: {"header": {**UPLOAD, "ignore_quota": True}}, OWNER),
    Case("AppendMessages", "i", _append),
    Case("AppendMessages", "ri", lambda m: _append(m.account.target, blob_id=m.blob), ACCOUNT),
    Case("AppendMessages", "", lambda m: _append(m, uid=99), OWNER),
    Case("AppendMessages", "", lambda m: {**_append(m), "ignore_quota": True}, OWNER),
    Case("AppendMessages", "", lambda m: {**_append(m), "quota_grace_bytes": 1}, OWNER),
    Case("AppendMessages", "", lambda m: {**_append(m), "document_changes": _put("a/b")}, OWNER),
    Case("ModifyKeywords", "rs", lambda m: {**_by_uid(m), "add": ["$Seen"]}),
    Case("ModifyKeywords", "rw", lambda m: {**_by_id(m), "add": ["$flagged"]}),
    Case("ModifyKeywords", "rs", lambda m: {**_by_thread(m), "add": ["$seen"]}),
    Case("ModifyKeywords", "rt", lambda m: {**_by_uid(m), "deleted": True}),
    Case(
        "UpdateMemberships", "ri", lambda m: {**_by_id(m), "add": [{"role": m.account.target.role}]}
    ),
    Case(
        "UpdateMemberships",
        "rte",
        lambda m: {**_by_uid(m.account.target), "remove_mailbox_ids": [m.id]},
    ),
    Case("UpdateMemberships", "rt", lambda m: {**_by_id(m), "deleted": [{"mailbox_id": m.id}]}),
    Case(
        "UpdateMemberships",
        "ri",
        lambda m: {**_by_uid(m), "add": [{"mailbox_id": m.account.target.id}]},
    ),
    Case("MoveMessages", "rtei", lambda m: {**_by_uid(m), **_into(m.account.target)}),
    Case("MoveMessages", "rtei", lambda m: {**_by_uid(m.account.target), **_into(m)}),
    Case("MoveMessages", "rtei", lambda m: {**_by_thread(m), **_into(m.account.target)}),
    Case(
        "MoveMessages",
        "rtei",
        lambda m: {**_by_thread(m), **_into(m.account.target), "source_mailbox_id": m.id},
    ),
    Case("CopyMessages", "ri", lambda m: {**_by_id(m), **_into(m.account.target)}),
    Case("CopyMessages", "ri", lambda m: {**_by_uid(m), **_into(m.account.target), "mode": 2}),
    Case("CopyMessages", "ri", lambda m: {**_by_uid(m.account.target), "target": {"role": m.role}}),
    Case("ExpungeMessages", "re", lambda m: {**_by_uid(m), "only_deleted": True}),
    Case("ExpungeMessages", "rte", _by_uid),
    Case("ExpungeMessages", "rte", _by_id),
    Case("GetDocuments", "a", lambda _: {"names": ["sieve/active"]}, ACCOUNT),
    Case("GetDocuments", "", lambda _: {"names": ["sieve/active", "a/b"]}, OWNER),
    Case("ListDocuments", "a", lambda _: {"prefix": "sieve/"}, ACCOUNT),
    Case("ListDocuments", "", lambda _: {}, OWNER),
    Case("WriteDocuments", "a", lambda _: {"changes": _put("sieve/active")}, ACCOUNT),
    Case("WriteDocuments", "", lambda _: {"changes": _put("a/b")}, OWNER),
    Case("SetRights", "a", lambda m: _change(m.id)),
    Case("SetRights", "a", lambda _: _change(""), ACCOUNT),
    Case("SetRights", "", lambda _: _change("", send_as=True), OWNER),
    Case("ListRights", "a", lambda m: {"mailbox_id": m.id}),
    Case("ListRights", "a", lambda _: {}, ACCOUNT),
    Case("GetMyRights", "", lambda m: {"mailbox_id": m.id}),
    Case("ListDeletedMailboxes", "", lambda _: {}, OWNER),
    Case("ListExpungedMessages", "", lambda _: {}, OWNER),
    Case("UndeleteMessages", "", lambda _: {"expunged": {}, "validate_only": True}, OWNER),
    Case("WaitCommitted", "", lambda _: {}, OWNER),
]
# These RPCs refuse every principal, including the owner.
REFUSING = """
    WatchFeedRange
    CreateAccount UpdateAccount DeleteAccount ListAccounts DeliverMessages WatchShard
    ListDueDocuments SetPassword DeletePassword ListPasswords ExportPasswords CheckPassword
    DisableAccount EnableAccount GetLoginState RecordLogin SetAlias DeleteAlias GetAlias LookUpName
    SearchNames GetDeliveryCapabilities ListGatewayListeners ReportSendingLimit
    ListAliases ListGateways QueryGateway WatchSessionQueries AnswerSessionQuery UnregisterGateway
"""
BATCH_FIELDS = {
    field.message_type.name.removesuffix("Request"): field.name
    for field in batch_pb2.BatchItem.DESCRIPTOR.oneofs_by_name["request"].fields
}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """Run a node, and yield a client and a plain channel."""
    with (
        serve_node(tmp_path_factory.mktemp("rights")) as address,
        Client(address, insecure=True) as client,
        grpc.insecure_channel(address) as channel,
    ):
        yield client, channel


def _build(channel, case, account, principal, mailbox=None):
    """Return the request of a case, with the thread ID and the state that the principal knows."""
    mailbox = copy(mailbox or account.shared)
    if principal.account_id.startswith(MAILBOX):
        mailbox.thread = mailbox.message.replace("M", "T")
    request = build_request(case.rpc, account.name, principal, case.build(mailbox))
    if hasattr(request, "since_state"):
        listing = build_request("ListMailboxes", account.name, principal, {})
        _, response = call_stub(channel, "ListMailboxes", listing)
        request.since_state = getattr(response, "state", "") or account.state
    return request


def _run(channel, case, account, principal, mailbox=None):
    request = _build(channel, case, account, principal, mailbox)
    reason, response = call_stub(channel, case.rpc, request)
    if getattr(response, "not_found_ids", ()) or (
        (case.rpc, reason) == ("ListMailboxes", "OK") and not response.mailboxes
    ):
        return "OMITTED", response
    return reason, response


def share(account, holders):
    """Grant each (scope, rights) pair to a principal that is named after it."""
    mailboxes = {MAILBOX: [account.shared.id, account.target.id], ACCOUNT: [""]}
    grants = [
        make_grant(mailbox, rights, scope + rights)
        for scope, rights in holders
        for mailbox in mailboxes[scope]
    ]
    account.client.set_rights(account.name, grants)
    return account


def test_every_rpc_has_a_rule():
    """An RPC is in the table, refuses principals, or has no place for one and touches no mail."""
    listed = {case.rpc for case in CASES} | set(REFUSING.split())
    # A gateway serves these, so the tests of its servicers cover their principals.
    listed |= {"DeliverToAddresses", "LogIn", "ResolveUser", "ProvisionAccount", "ChangePassword"}
    listed |= {"GetOutOfOffice", "UpdateOutOfOffice"}
    listed |= {"SendMessage", "SaveDraft", "GetSubmission", "ListSubmissions", "CancelSubmission"}
    listed |= {"GetSuppressionList", "ListSuppressions", "UpdateSuppressionList"}
    without_mail = {"AdminService", "ClusterService", "JobService"}
    assert listed <= METHODS.keys()
    for rpc, (_, method) in METHODS.items():
        if rpc not in listed:
            assert not principals.find_options_field(method.input_type), rpc
            assert (
                rpc in ("Execute", "Tunnel", "WatchFeed")
                or method.containing_service.name in without_mail
            )


@pytest.mark.parametrize("case", CASES, ids=[f"{n}-{each.rpc}" for n, each in enumerate(CASES)])
def test_a_call_needs_exactly_its_rights(node, case):
    """The listed rights suffice, and all other rights together replace none of them."""
    client, channel = node
    reduced = ["", *(LETTERS.replace(each, "") for each in case.rights)]
    denied = [(scope, rights) for scope in (MAILBOX, ACCOUNT) for rights in reduced]
    scopes = {MAILBOX: [MAILBOX, ACCOUNT], ACCOUNT: [ACCOUNT], OWNER: []}[case.scope]
    denied += [(scope, LETTERS) for scope in (MAILBOX, ACCOUNT) if scope not in scopes]
    if not case.rights and case.rpc != "Watch":
        denied.append((MAILBOX, "swpte"))
    sufficient = [case.rights] if case.rights else "lrikxa"
    allowed = [(scope, rights) for scope in scopes for rights in sufficient]
    account = share(SharedAccountSample(client), denied + allowed)
    before = client.get_account(account.name)
    for holder in denied:
        assert _run(channel, case, account, make_principal("".join(holder)))[0] in DENIALS, holder
    predecessor = make_principal(account.name)
    assert _run(channel, case, account, predecessor)[0] == "ACCOUNT_NOT_FOUND"
    assert client.get_account(account.name) == before
    for holder in allowed:
        reason, response = _run(channel, case, account, make_principal("".join(holder)))
        assert reason == "OK", (holder, response)
        if case.rpc in ("DeleteMailbox", "ExpungeMessages", "MoveMessages"):
            account = share(SharedAccountSample(client), allowed)
    assert (
        _run(channel, case, account, make_principal(account.name, account.incarnation))[0] == "OK"
    )


def test_other_rpcs_refuse_even_the_owner(node):
    """An RPC that does not know principals never ignores one."""
    client, channel = node
    account = SharedAccountSample(client)
    for rpc in REFUSING.split():
        owner = make_principal(account.name, account.incarnation)
        reason, _ = call_stub(channel, rpc, build_request(rpc, account.name, owner, {}))
        assert reason == "RIGHTS_MISSING", rpc


def test_a_hidden_mailbox_is_like_a_missing_one(node):
    """Calls with the IDs of a hidden mailbox or message have the same result after its deletion."""
    client, channel = node
    account = share(SharedAccountSample(client), [(MAILBOX, LETTERS)])
    cases = [
        *(each for each in CASES if each.rpc not in ("UploadBlob", "Watch")),
        Case("UpdateMailbox", "", lambda m: _update(m, name="inbox")),
        Case("UpdateMailbox", "", lambda m: _update(m.account.shared, parent_id=m.id)),
        Case("ListUids", "", lambda m: {"mailbox_id": m.id, "uid_validity": 1}),
        Case("DeleteMailbox", "", lambda m: {"mailbox_id": m.id, "etag": "x"}),
    ]

    def observe(case):
        principal = make_principal(MAILBOX + LETTERS)
        reason, response = _run(channel, case, account, principal, account.hidden)
        assert reason in DENIALS or not case.names_mailbox, case
        if hasattr(response, "served"):
            response.ClearField("served")
            response.ClearField("state")
        if hasattr(response, "new_state"):
            response.ClearField("new_state")
        assert "secret" not in str(response)
        return case.rpc, response

    hidden = [*map(observe, cases)]
    client.delete_mailbox(account.name, account.hidden.id, force=True)
    assert [*map(observe, cases)] == hidden


def test_a_shared_message_reveals_no_other_mailbox(node):
    """No response names the hidden mailbox or the stored thread, even from a warm cache."""
    client, channel = node
    account = share(SharedAccountSample(client), [(MAILBOX, LETTERS)])
    client.update_memberships(account.name, [account.shared.message], add=[account.hidden.id])
    owner = make_principal(account.name, account.incarnation)
    for case in CASES:
        if case.rpc in ("DeleteMailbox", "ExpungeMessages", "MoveMessages"):
            continue
        if case.rpc == "ListMessages":
            _run(channel, case, account, owner)
        text = str(_run(channel, case, account, make_principal(MAILBOX + LETTERS))[1])
        for word in ("secret", f'"{account.hidden.id}"', f'"{account.hidden.thread}"'):
            assert word not in text, case


def test_batches_and_tunnels_enforce_rights(node):
    """An item of a batch and a tunneled call are denied like a separate call."""
    client, channel = node
    account = SharedAccountSample(client)
    refused = [Case(rpc, "", lambda _: {}) for rpc in REFUSING.split()]
    for case in CASES + refused:
        if case.rpc not in BATCH_FIELDS:
            continue
        request = _build(channel, case, account, make_principal())
        expected, _ = call_stub(channel, case.rpc, request)
        batch = batch_pb2.ExecuteRequest(items=[{BATCH_FIELDS[case.rpc]: request}])
        [result] = call_stub(channel, "Execute", batch)[1].results
        assert (decode_status(result.error).reason or "OK") == expected, case
        assert "public" not in str(result)
    request = build_request(
        "GetBlob", account.name, make_principal(), {"blob_id": account.hidden.blob}
    )
    call = tunnel_pb2.TunnelRequest(
        call_id=1, method=METHODS["GetBlob"][0], request=request.SerializeToString()
    )
    responses = tunnel_pb2_grpc.TunnelServiceStub(channel).Tunnel(iter([call]), timeout=20)
    [response] = [each for each in responses if each.call_id]
    assert decode_status(response.error).reason == "BLOB_NOT_FOUND"
