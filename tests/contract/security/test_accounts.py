"""Tests that a certificate with account patterns can access only the matching accounts.

They cover every RPC on both the node and the router, including streams and batches.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest
import pytest_asyncio
from google.protobuf import message_factory

from hostile_calls import MessageFiller
from mailraft.client import AsyncClient
from mailraft.client.ids import request_ids
from mailraft.cluster.errors import CertificateError
from mailraft.cluster.ops.certs import authority
from mailraft.v1 import account_pb2, batch_pb2, change_pb2, delivery_pb2, error_pb2
from mailraft.wire import errors
from mailraft.wire.credentials import Credentials, open_channel
from mailraft.wire.server.access import TABLE, Role
from mailraft.wire.server.account_scope import SCOPED_PATHS
from mailraft.wire.server.permissions import SENDING_PATHS
from two_ports import ServingPorts, methods, probe_rpc, serve_node_and_router

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(180)]

OWN, OTHER = "team-ada", "board-ada"
BOTH_PORTS = pytest.mark.parametrize("port", ["node", "router"])
NOT_ALLOWED = error_pb2.ERROR_REASON_ACCOUNT_NOT_ALLOWED
# The RPCs under these prefixes concern no account, so every caller may use them.
UNRESTRICTED_PREFIXES = ("/mailraft.v1.ClusterService/", "/grpc.")
DENIAL_TEXTS = ("does not allow access to this account", "covers all accounts")
# These RPCs return a separate result for each item, and have their own tests.
PER_ITEM_PATHS = {
    "/mailraft.v1.MessageService/DeliverMessages",
    "/mailraft.v1.BatchService/Execute",
    "/mailraft.v1.MessageService/Watch",
    "/mailraft.v1.TunnelService/Tunnel",
}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def ports(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ServingPorts]:
    """Start a node and a router with two accounts, and issue a certificate for only one of them."""
    async with serve_node_and_router(tmp_path_factory.mktemp("accounts")) as both:
        authority.issue(both.certs, "team", Role.SERVICE, accounts=["team-*", "*@team.example"])
        async with AsyncClient(
            both.addresses["router"], certs=both.certs, name="client"
        ) as unrestricted:
            await unrestricted.create_account(OWN)
            await unrestricted.create_account(OTHER)
        yield both


def generate_requests(kind: Any, account_id: str) -> Iterator[bytes]:
    """Yield serialized requests of a type that have the account ID in every field that can hold
    it.
    """
    known: dict[str, str | bytes] = {"account_id": account_id, "request_id": request_ids.next()}
    for choice in range(3):
        yield MessageFiller(b"x", account_id, known, choice).build(kind).SerializeToString()


async def collect_statuses(
    ports: ServingPorts, port: str, path: str, kind: Any, account_id: str
) -> set[str]:
    """Call an RPC for an account with the limited certificate, and return the resulting
    statuses.
    """
    statuses = set()
    credentials = Credentials(ports.certs, "team")
    async with open_channel(ports.addresses[port], credentials) as channel:
        for request in generate_requests(kind, account_id):
            statuses.add(await probe_rpc(channel, path, within_s=20.0, request=request))
    return statuses


@pytest.mark.slow
@BOTH_PORTS
async def test_every_rpc_denies_other_accounts(ports: ServingPorts, port: str) -> None:
    """Every RPC that a service may call denies other accounts and allows the certificate's own."""
    checked = 0
    for path, method in methods():
        if Role.SERVICE not in TABLE.get(path, ()) or path in PER_ITEM_PATHS:
            continue
        if path in SENDING_PATHS or path in SCOPED_PATHS:
            continue  # test_permissions.py and test_scoped_lists.py cover these.
        fields = method.input_type.fields_by_name
        if path.startswith(UNRESTRICTED_PREFIXES) and "account_id" not in fields:
            continue
        checked += 1
        for account_id in (OTHER, "", "Team-ada", "xteam-ada", "ada@team.example.org"):
            statuses = await collect_statuses(ports, port, path, method.input_type, account_id)
            # An upload that starts with a chunk is simply invalid.
            if path.endswith("/UploadBlob"):
                statuses = {each for each in statuses if not each.startswith("INVALID_ARGUMENT")}
                assert statuses
            for each in statuses:
                assert each.startswith("PERMISSION_DENIED"), (path, account_id, each)
                assert any(text in each for text in DENIAL_TEXTS), (path, each)
        all_accounts = "/mailraft.v1.SessionService/" in path or path.endswith(
            ("/ListDueDocuments", "/ReportCertificates", "/ReportRelayProblem")
        )
        if not all_accounts and not path.endswith("/UploadBlob"):
            for each in await collect_statuses(ports, port, path, method.input_type, OWN):
                assert not each.startswith("PERMISSION_DENIED"), (path, each)
    assert checked >= 30


def build_delivery(*accounts: str) -> delivery_pb2.Delivery:
    """Return a delivery of a small message to the given accounts."""
    return delivery_pb2.Delivery(
        request_id=request_ids.next(),
        content=delivery_pb2.Content(raw=b"Subject: hello\r\n\r\nbody"),
        recipients=[delivery_pb2.Recipient(account_id=each) for each in accounts],
    )


async def send_request(
    ports: ServingPorts, port: str, path: str, request: Any, response_type: Any
) -> Any:
    """Send a request with the limited certificate, and return the parsed response."""
    credentials = Credentials(ports.certs, "team")
    async with open_channel(ports.addresses[port], credentials) as channel:
        untyped: Any = channel
        raw = await untyped.unary_unary(path)(request.SerializeToString(), timeout=20.0)
    return response_type.FromString(raw)


@BOTH_PORTS
async def test_delivery_checks_each_recipient(ports: ServingPorts, port: str) -> None:
    """Allowed recipients receive the message, and each other recipient gets an error in its
    position.
    """
    request = delivery_pb2.DeliverMessagesRequest(
        deliveries=[
            build_delivery(OTHER),
            build_delivery(OTHER, OWN, "board-2"),
            build_delivery(),
            build_delivery(OWN),
        ]
    )
    path = "/mailraft.v1.MessageService/DeliverMessages"
    reply = await send_request(ports, port, path, request, delivery_pb2.DeliverMessagesResponse)
    reasons = [[each.reason for each in result.recipients] for result in reply.results]
    assert reasons == [[NOT_ALLOWED], [NOT_ALLOWED, 0, NOT_ALLOWED], [], [0]]
    del request.deliveries[1:]
    reply = await send_request(ports, port, path, request, delivery_pb2.DeliverMessagesResponse)
    assert [each.reason for each in reply.results[0].recipients] == [NOT_ALLOWED]
    async with AsyncClient(
        ports.addresses["router"], certs=ports.certs, name="client"
    ) as unrestricted:
        assert not (await unrestricted.list_messages(OTHER)).messages
    denial = ports.read_audit_log(port)[-1]
    assert (denial["caller"], denial["account"]) == ("service/team", OTHER)


@BOTH_PORTS
async def test_batch_checks_each_item(ports: ServingPorts, port: str) -> None:
    """A batch item of any type is denied for another account, and the other items still succeed."""
    field = batch_pb2.BatchItem.DESCRIPTOR.oneofs_by_name["request"].fields
    for account_id in (OTHER, OWN):
        request = batch_pb2.ExecuteRequest()
        for each in field:
            assert each.message_type is not None
            kind = message_factory.GetMessageClass(each.message_type)
            inner = kind.FromString(next(generate_requests(each.message_type, account_id)))
            getattr(request.items.add(), each.name).CopyFrom(inner)
            own = account_pb2.GetAccountRequest(account_id=OWN)
            request.items.add(get_account=own)
        path = "/mailraft.v1.BatchService/Execute"
        reply = await send_request(ports, port, path, request, batch_pb2.ExecuteResponse)
        reasons = [errors.from_status(each.error).reason for each in reply.results]
        assert len(reasons) == 2 * len(field)
        if account_id == OTHER:
            assert set(reasons[0::2]) == {NOT_ALLOWED}
            assert not any(reasons[1::2])
        else:
            results = zip(request.items, reasons, strict=True)
            denied = [item.WhichOneof("request") for item, each in results if each == NOT_ALLOWED]
            assert denied == []


@BOTH_PORTS
async def test_watch_checks_each_account(ports: ServingPorts, port: str) -> None:
    """A subscription to another account is ended, while the stream continues for allowed
    accounts.
    """
    credentials = Credentials(ports.certs, "team")
    async with open_channel(ports.addresses[port], credentials) as channel:
        untyped: Any = channel
        stream = untyped.stream_stream("/mailraft.v1.MessageService/Watch")(timeout=20.0)
        for account_id in (OTHER, OWN):
            subscribe = change_pb2.WatchSubscribe()
            request = change_pb2.WatchRequest(account_id=account_id, subscribe=subscribe)
            await stream.write(request.SerializeToString())
        responses: dict[str, change_pb2.WatchResponse] = {}
        while len(responses) < 2:
            response = change_pb2.WatchResponse.FromString(await stream.read())
            responses[response.account_id] = response
        stream.cancel()
    assert responses[OTHER].end.reason == NOT_ALLOWED
    assert responses[OWN].change.subscribed


async def test_client_uploads_and_batched_reads_are_checked(ports: ServingPorts) -> None:
    """Uploads are checked, and a denied read does not fail other reads in the same client batch."""
    large = b"Subject: large\r\n\r\n".ljust(2_000_000, b"x")
    for direct in (True, False):
        async with AsyncClient(
            ports.addresses["router"], certs=ports.certs, name="team", direct=direct
        ) as team:
            await team.deliver(large, to=[OWN])
            with pytest.raises(errors.AccountNotAllowedError):
                await team.append(OTHER, [large])
            results = await asyncio.gather(
                *(team.get_account(each) for each in (OTHER, OWN) * 8), return_exceptions=True
            )
            assert all(isinstance(each, errors.AccountNotAllowedError) for each in results[0::2])
            assert not any(isinstance(each, BaseException) for each in results[1::2])


async def test_only_valid_service_certificates_can_be_limited(ports: ServingPorts) -> None:
    """No certificate is issued with an invalid account pattern, or with patterns for another
    role.
    """
    for accounts in (["a*b*"], [""], ["x" * 256]):
        with pytest.raises(CertificateError):
            authority.issue(ports.certs, "strange", Role.SERVICE, accounts=accounts)
    with pytest.raises(CertificateError):
        authority.issue(ports.certs, "strange", Role.OPERATOR, accounts=["team-*"])
    assert authority.rotate(ports.certs)
    limited = {each.name: each.accounts for each in authority.inspect(ports.certs)}
    assert limited["team"] == ("team-*", "*@team.example")
    assert limited["client"] == ()
