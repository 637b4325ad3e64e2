"""Calls every RPC of the .proto files with every kind of certificate, at every kind of server."""

from contextlib import aclosing
from functools import partial

import pytest
import pytest_asyncio
from google.protobuf import message_factory

from api_site import run_api_site
from mailraft.client import errors
from mailraft.cluster.ops.certs import authority
from mailraft.common.concurrency import run_concurrently
from mailraft.passwords import hashes
from mailraft.v1 import batch_pb2, batch_pb2_grpc, compose_pb2, tunnel_pb2, tunnel_pb2_grpc
from mailraft.wire import method_policies, principals
from mailraft.wire.server.access import TABLE, Role
from mailraft.wire.server.account_scope import BATCH_ITEM_PATHS
from roles_page import describe_scope
from two_ports import probe_rpc

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(300)]

METHODS = method_policies.load_methods(method_policies.PUBLIC_PACKAGE)
EVERY_SERVER = pytest.mark.parametrize("via", ["node", "router", "gateway"])
PERMISSIONS = ("read", "modify", "deliver", "send", "login", "provision")
# This repeats the .proto files on purpose, so that a wider policy needs a second decision.
RPCS_BY_PERMISSIONS = {
    " ".join(PERMISSIONS): """Execute Tunnel WaitCommitted GetClusterMap WatchClusterMap ListNodes
        GetShard ListShards Locate GetCapabilities GetDeliveryCapabilities""",
    "read": """GetBlob DownloadBlob GetStructure GetDisplayMessage DownloadPart ListDeletedMailboxes
        GetMessage BatchGetMessages BatchGetThreads ListMessages ListUids ListFlags ListDerived
        SearchMessages ListExpungedMessages ListChanges ListMailboxChanges Watch WatchShard
        SortUids
        QueryMessages ListQueryChanges ListDueDocuments WatchFeed WatchFeedRange GetDisplayThread
        GetOutOfOffice""",
    "modify": """DeleteMailbox AppendMessages ModifyKeywords UpdateMemberships MoveMessages
        CopyMessages ExpungeMessages UndeleteMessages""",
    "deliver": "DeliverMessages DeliverToAddresses",
    "send": "SendMessage",
    "login": "CheckPassword RecordLogin LogIn ResolveUser",
    "provision": """CreateAccount UpdateAccount DeleteAccount SetPassword DeletePassword
        ListPasswords DisableAccount EnableAccount SetAlias DeleteAlias SetRights ProvisionAccount
        ChangePassword""",
    "read provision": "ListAccounts SearchNames ListAliases ListRights GetDocuments ListDocuments",
    "read login provision": "GetAccount GetAlias LookUpName",
    "read modify provision": "GetMailbox ListMailboxes GetMyRights",
    "read send": "GetSubmission ListSubmissions GetSuppressionList ListSuppressions",
    "modify send": "SaveDraft CancelSubmission UpdateSuppressionList",
    "modify deliver send": "UploadBlob",
    "modify provision": "WriteDocuments CreateMailbox UpdateMailbox",
    "login provision": "GetLoginState",
    # No single permission allows these.
    "": """UpdateOutOfOffice WatchSessionQueries AnswerSessionQuery UnregisterGateway
        ReportSendingLimit ReportCertificates ReportRelayProblem""",
}
ACCEPTED = {rpc: key.split() for key, rpcs in RPCS_BY_PERMISSIONS.items() for rpc in rpcs.split()}
OWN = "nobody@example.org"
OTHER = "nobody@notexample.org"
PERMISSION_DENIED = 7


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(tmp_path_factory):
    """Run a site that has a certificate for each role and permission, and one for a domain."""
    async with run_api_site(tmp_path_factory.mktemp("permissions")) as running:
        certs = running.certs
        for role in Role:
            authority.issue(certs, f"plain-{role}", role)
        for name in (*PERMISSIONS, "all"):
            authority.issue(certs, name, Role.SERVICE, permissions=[name])
        authority.issue(certs, "tenant", Role.SERVICE, permissions=["all"], domains=["example.org"])
        yield running


def _build_request(path, account=OWN, principal=""):
    """Return a request that has no effect, because it lacks a request ID or other fields."""
    request = message_factory.GetMessageClass(METHODS[path].descriptor.input_type)()
    inner = request.header if path.endswith("/UploadBlob") else request
    if hasattr(inner, "account_id"):
        inner.account_id = account
    if "shard" in inner.DESCRIPTOR.fields_by_name and Role.SERVICE in TABLE[path]:
        inner.shard = 1  # For an unknown shard, a server would wait for a newer cluster map.
    if principal:
        options = getattr(inner, principals.find_options_field(inner.DESCRIPTOR))
        options.principal.account_id = principal
    return request


async def _list_denials(channel, path, request):
    """Return whether a request is denied as a call, in a tunnel, and as an item of a batch."""
    raw = request.SerializeToString()
    status = await probe_rpc(channel, path, within_s=60, request=raw)
    assert not status.startswith(("UNAUTHENTICATED", "UNIMPLEMENTED", "INTERNAL", "DEADLINE")), (
        path,
        status,
    )
    denials = {status.startswith("PERMISSION_DENIED")}
    method = METHODS[path]
    is_unary = not (method.descriptor.client_streaming or method.descriptor.server_streaming)
    if is_unary:
        calls = [tunnel_pb2.TunnelRequest(call_id=1, method=path, request=raw, timeout_ms=60_000)]
        async for response in tunnel_pb2_grpc.TunnelServiceStub(channel).Tunnel(iter(calls)):
            # A node does not offer every call in its tunnels.
            if response.call_id and "a tunnel carries only" not in response.error.message:
                denials.add(response.error.code == PERMISSION_DENIED)
    for field, item_path in BATCH_ITEM_PATHS.items():
        if item_path == path:
            batch = batch_pb2.ExecuteRequest(items=[{field: request}])
            [result] = (await batch_pb2_grpc.BatchServiceStub(channel).Execute(batch)).results
            denials.add(result.error.code == PERMISSION_DENIED)
    return denials


async def _check_every_rpc(check):
    """Run a check for the path of each RPC, concurrently because most of its time is waiting."""
    await run_concurrently((partial(check, path) for path in METHODS), 64)


async def test_every_rpc_is_covered():
    """A new RPC for services needs an entry in RPCS_BY_PERMISSIONS."""
    names = {each.descriptor.name for path, each in METHODS.items() if Role.SERVICE in TABLE[path]}
    assert names == ACCEPTED.keys()
    internal = method_policies.load_methods(method_policies.INTERNAL_PACKAGE)
    assert not any(Role.SERVICE in TABLE[path] for path in internal)


@pytest.mark.slow
@EVERY_SERVER
@pytest.mark.parametrize("name", [*PERMISSIONS, "all"])
async def test_a_permission_allows_exactly_its_calls(site, name, via):
    """Separate calls, streams, tunneled calls and batch items get the same decision."""
    channel = site.open_channel(name, via)

    async def check(path):
        accepted = ACCEPTED.get(METHODS[path].descriptor.name)
        is_denied = accepted is None or name not in (*accepted, "all")
        assert await _list_denials(channel, path, _build_request(path)) == {is_denied}, path

    await _check_every_rpc(check)


@pytest.mark.slow
@EVERY_SERVER
async def test_a_plain_certificate_has_its_role_but_cannot_send(site, via):
    """The request cannot be parsed, so that an operator's calls are authorized but not executed."""
    channels = {role: site.open_channel(f"plain-{role}", via) for role in Role}

    async def check(path):
        for role, channel in channels.items():
            status = await probe_rpc(channel, path, within_s=60, request=b"\xff")
            is_denied = role not in TABLE[path] or path.endswith("/SendMessage")
            expected = "PERMISSION_DENIED" if is_denied else ("INVALID_ARGUMENT", "OK")
            assert status.startswith(expected), (role, path, status)

    await _check_every_rpc(check)


@pytest.mark.slow
@EVERY_SERVER
async def test_a_domain_limits_each_call_as_documented(site, via):
    """An account or a principal of another domain is denied wherever a request names one."""
    channel = site.open_channel("tenant", via)

    async def check(path):
        method = METHODS[path]
        name = method.descriptor.name
        if name not in ACCEPTED or name == "Watch":  # Watch reports a denial in a response.
            return
        rule = describe_scope(method)
        assert await _list_denials(channel, path, _build_request(path)) == {rule == "denied"}, path
        if rule == "account" or name == "LookUpName":
            assert await _list_denials(channel, path, _build_request(path, OTHER)) == {True}, path
            if principals.find_options_field(method.descriptor.input_type):
                request = _build_request(path, OWN, OTHER)
                assert await _list_denials(channel, path, request) == {True}, path

    await _check_every_rpc(check)


@pytest.mark.slow
@EVERY_SERVER
async def test_the_client_works_with_each_single_permission(site, via):
    """The client makes no further call that needs another permission, even for large mail."""
    clients = {name: site.connect(name, via) for name in (*PERMISSIONS, "tenant")}
    account = f"{via}@example.org"
    large = b"Subject: large\r\n\r\n" + b"0123456789\r\n" * 100_000
    await clients["provision"].create_account(account)
    await clients["provision"].set_password(account, hashes.hash_password("correct horse"))
    archive = await clients["provision"].create_mailbox(account, "Archive")
    assert await clients["login"].check_password(account, "correct horse") == ""
    receipt = await clients["deliver"].deliver(large, [account])
    message_id = receipt.recipients[0].message_id
    await clients["modify"].append(account, [large], archive.id)
    await clients["modify"].modify_keywords(account, [message_id], add=["$seen"])
    assert (await clients["read"].query_messages(account, None, search="is:unread")).total == 1
    assert await clients["read"].fetch_body(account, message_id) == large
    with pytest.raises(errors.AccountNotAllowedError):
        await clients["tenant"].deliver(b"Subject: a\r\n\r\n", [OTHER])
    async with aclosing(clients["tenant"].watch([OTHER])) as events:
        assert (await anext(events)).end.code == PERMISSION_DENIED


@pytest.mark.slow
@EVERY_SERVER
async def test_the_limits_reach_the_gateway(site, via):
    """A sender cannot mail out stored messages, and an alias leads to no other domain."""
    clients = {name: site.connect(name, via) for name in (*PERMISSIONS, "tenant")}
    account = f"{via}@notexample.org"
    alias = f"alias-{via}@example.org"
    raw = f"From: {account}\r\nTo: {account}\r\n\r\nsecret\r\n".encode()
    await clients["provision"].provision_account(account, password="correct horse")
    await clients["tenant"].set_alias(alias, [account])
    await clients["login"].log_in(alias, "correct horse")
    with pytest.raises(errors.LoginFailedError):
        await clients["tenant"].log_in(alias, "correct horse")
    await clients["tenant"].deliver_to_addresses(raw, [alias, account])
    assert (await clients["read"].query_messages(account)).total == 0
    await clients["deliver"].deliver_to_addresses(raw, [alias])
    [row] = (await clients["read"].query_messages(account)).rows
    await clients["send"].send(account, raw + (b"x" * 998 + b"\r\n") * 4_500)
    for source in (
        {"draft_id": row.message.id},
        {"blob_id": row.message.blob_id},
        {"forward": compose_pb2.Forward(message_id=row.message.id), "to": [account]},
    ):
        with pytest.raises(errors.MethodNotAllowedError, match="permission read"):
            await clients["send"].send(account, **source)
