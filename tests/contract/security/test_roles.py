"""Tests of authentication and of the access table, against a real node and a real router."""

from __future__ import annotations

import asyncio
import datetime as dt
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest
import pytest_asyncio
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from grpc_servers import each_grpc_server  # noqa: F401 - a fixture
from mailraft.accounts.queue import admin as queue_admin
from mailraft.accounts.queue.entries import EntryRef, build_entry
from mailraft.client import AsyncClient, DeleteDocument, PutDocument, UpdateDocument
from mailraft.cluster.ops.certs import authority
from mailraft.v1 import account_pb2, batch_pb2, login_pb2
from mailraft.wire import errors
from mailraft.wire.credentials import Credentials, open_channel
from mailraft.wire.server.access import PRINCIPAL_KEY, TABLE, Principal, Role, parse_role
from two_ports import RESPONSE_TIMEOUT_S, ServingPorts, methods, probe_rpc, serve_node_and_router

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(180)]

NAMES = {
    Role.NODE: "node-1",
    Role.ROUTER: "router",
    Role.SERVICE: "client",
    Role.GATEWAY: "gateway",
    Role.OPERATOR: "admin",
    Role.AUDITOR: "auditor",
    Role.BACKUP: "backup",
    Role.WEB: "pages",
}
DENIAL_TIMEOUT_S = 30.0  # A denial is immediate, but the machine may be busy.
CONCURRENT_CALLS = 16
MAP = "/mailraft.v1.ClusterService/GetClusterMap"
SETTINGS = "/mailraft.v1.AdminService/GetSettings"
ROLE_DENIAL_TEXT = "may not call"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def ports(
    tmp_path_factory: pytest.TempPathFactory,
    each_grpc_server: None,  # noqa: ARG001, F811 - the fixture selects the server
) -> AsyncIterator[ServingPorts]:
    """Start a node and a router."""
    async with serve_node_and_router(tmp_path_factory.mktemp("roles")) as both:
        authority.issue(both.certs, "backup", Role.BACKUP)
        authority.issue(both.certs, "pages", Role.WEB)
        yield both


async def test_access_table_matches_the_rpcs() -> None:
    """The access table has an entry for every RPC, and no other entries."""
    assert sorted(path for path, _ in methods()) == sorted(TABLE)


@pytest.mark.slow
async def test_access_table_is_enforced(ports: ServingPorts) -> None:
    """Both servers allow each role exactly the RPCs in the table.

    Run with -s to print the matrix.
    """
    at_once = asyncio.Semaphore(CONCURRENT_CALLS)
    cells: dict[tuple[str, str, Role], str] = {}

    async def record_status(port: str, channel: grpc.aio.Channel, path: str, role: Role) -> None:
        async with at_once:
            within_s = RESPONSE_TIMEOUT_S if role in TABLE[path] else DENIAL_TIMEOUT_S
            cells[port, path, role] = await probe_rpc(channel, path, within_s=within_s)

    for port, address in ports.addresses.items():
        for role, name in NAMES.items():
            async with open_channel(address, Credentials(ports.certs, name)) as channel:
                await asyncio.gather(*(record_status(port, channel, path, role) for path in TABLE))
    print(f"\n{'node / router':<58}", *(f"{role:<8}" for role in Role))
    for path in TABLE:
        rows = [
            [_format_cell(cells[port, path, role]) for role in Role] for port in ports.addresses
        ]
        print(f"{path[1:]:<58}", *(f"{'/'.join(both):<8}" for both in zip(*rows, strict=True)))
    for (port, path, role), status in cells.items():
        if port == "router" and ".internal." in path:
            assert status.startswith("UNIMPLEMENTED"), path  # A router serves no internal RPCs.
            continue
        denied = status.startswith("PERMISSION_DENIED") and ROLE_DENIAL_TEXT in status
        assert denied is (role not in TABLE[path]), (port, path, role, status)


def _format_cell(status: str) -> str:
    if status.startswith("UNIMPLEMENTED"):
        return "-"
    return "no" if ROLE_DENIAL_TEXT in status else "yes"


async def test_only_a_router_can_forward_a_principal(ports: ServingPorts) -> None:
    """Only a router may call on behalf of another principal, and that principal's role is
    checked.
    """
    operator = (PRINCIPAL_KEY, "operator/admin")
    for role, name in NAMES.items():
        async with open_channel(ports.addresses["node"], Credentials(ports.certs, name)) as channel:
            status = await probe_rpc(channel, SETTINGS, operator, within_s=DENIAL_TIMEOUT_S)
            assert ("may be set only by a router" not in status) is (role is Role.ROUTER), (
                role,
                status,
            )
            if role is Role.ROUTER:
                assert "PERMISSION_DENIED" not in status
                for other in ("service/client", "nobody/x", ""):
                    status = await probe_rpc(
                        channel, SETTINGS, (PRINCIPAL_KEY, other), within_s=DENIAL_TIMEOUT_S
                    )
                    assert status.startswith("PERMISSION_DENIED"), other


async def test_invalid_certificates_cannot_connect(ports: ServingPorts, tmp_path: Path) -> None:
    """Missing, expired and foreign certificates, and plaintext, are rejected on every port."""
    foreign = tmp_path / "foreign"
    authority.ensure(foreign, authority.names_of([1]))
    (foreign / "ca.pem").write_bytes((ports.certs / "ca.pem").read_bytes())
    past = dt.timedelta(days=-1)
    expired = authority.issue(ports.certs, "expired", Role.SERVICE, lasts=past, into=tmp_path)
    (expired / "ca.pem").write_bytes((ports.certs / "ca.pem").read_bytes())
    roots = grpc.ssl_channel_credentials((ports.certs / "ca.pem").read_bytes())
    override = (("grpc.ssl_target_name_override", "mailraft"),)
    for port, address in ports.addresses.items():
        channels = {
            "none": grpc.aio.secure_channel(address, roots, override),
            "foreign": open_channel(address, Credentials(foreign, "client")),
            "expired": open_channel(address, Credentials(expired, "expired")),
            "plain": grpc.aio.insecure_channel(address),
        }
        for kind, channel in channels.items():
            async with channel:
                status = await probe_rpc(channel, MAP)
                assert status.split()[0] in {"UNAVAILABLE", "DEADLINE_EXCEEDED"}, (
                    port,
                    kind,
                    status,
                )


async def test_failed_handshake_is_logged(
    ports: ServingPorts, capfd: pytest.CaptureFixture[str]
) -> None:
    """A failed TLS handshake never reaches mailraft, but gRPC logs its cause on standard error."""
    roots = grpc.ssl_channel_credentials((ports.certs / "ca.pem").read_bytes())
    override = (("grpc.ssl_target_name_override", "mailraft"),)
    for address in ports.addresses.values():
        async with grpc.aio.secure_channel(address, roots, override) as channel:
            await probe_rpc(channel, MAP)
        status = capfd.readouterr().err
        assert "Handshake failed" in status
        assert "PEER_DID_NOT_RETURN_A_CERTIFICATE" in status


async def test_certificate_needs_exactly_one_role(ports: ServingPorts, tmp_path: Path) -> None:
    """A signed certificate is rejected unless it has exactly one valid role (OU) and one name."""
    unit, name = NameOID.ORGANIZATIONAL_UNIT_NAME, NameOID.COMMON_NAME
    for subject in (
        [(name, "x")],
        [(unit, "guest"), (name, "x")],
        [(unit, "Operator"), (name, "x")],
        [(unit, "service"), (unit, "operator"), (name, "x")],
        [(unit, "operator")],
        [(name, "x,OU=operator")],
        [(name, "x\\"), (name, ",OU=operator")],
    ):
        credentials = sign_certificate(ports.certs, tmp_path, subject)
        for port, address in ports.addresses.items():
            async with open_channel(address, credentials) as channel:
                status = await probe_rpc(channel, MAP, within_s=DENIAL_TIMEOUT_S)
            assert status.startswith("UNAUTHENTICATED"), (port, subject, status)
            assert "needs one mailraft role" in status
    credentials = sign_certificate(
        ports.certs, tmp_path, [(unit, "service"), (name, "x,OU=operator")]
    )
    async with open_channel(ports.addresses["node"], credentials) as channel:
        status = await probe_rpc(channel, SETTINGS, within_s=DENIAL_TIMEOUT_S)
    assert f"the role service {ROLE_DENIAL_TEXT}" in status


def sign_certificate(
    authority: Path, directory: Path, subject: list[tuple[x509.ObjectIdentifier, str]]
) -> Any:
    """Return credentials with a certificate for an arbitrary subject, signed by the cluster's
    CA.
    """
    ca = x509.load_pem_x509_certificate((authority / "ca.pem").read_bytes())
    signer: Any = load_pem_private_key((authority / "ca.key").read_bytes(), None)
    key = ec.generate_private_key(ec.SECP256R1())
    now = dt.datetime.now(dt.UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(x509.Name([x509.NameAttribute(kind, value) for kind, value in subject]))
        .issuer_name(ca.subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - dt.timedelta(hours=1))
        .not_valid_after(now + dt.timedelta(hours=1))
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH]), critical=False)
        .sign(signer, hashes.SHA256())
    )
    key_format = (Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    (directory / "strange.pem").write_bytes(certificate.public_bytes(Encoding.PEM))
    (directory / "strange.key").write_bytes(key.private_bytes(*key_format))
    (directory / "ca.pem").write_bytes((authority / "ca.pem").read_bytes())
    return Credentials(directory, "strange")


async def test_denials_and_operator_actions_are_audited(ports: ServingPorts) -> None:
    """The audit log records the caller, method and reason, but does not read a denied request."""
    request = account_pb2.GetAccountRequest(account_id="somebody@example.org").SerializeToString()
    for name, path, body in (
        ("auditor", "/mailraft.v1.AccountService/GetAccount", request),
        ("admin", "/mailraft.v1.AdminService/MoveShard", b""),
    ):
        async with open_channel(ports.addresses["node"], Credentials(ports.certs, name)) as channel:
            untyped: Any = channel
            with pytest.raises(grpc.aio.AioRpcError):
                await untyped.unary_unary(path)(body, timeout=DENIAL_TIMEOUT_S)
    denied, allowed = ports.read_audit_log("node")[-2:]
    assert (denied["outcome"], denied["caller"]) == ("refused", "auditor/auditor")
    assert denied["method"] == "mailraft.v1.AccountService/GetAccount"
    assert ROLE_DENIAL_TEXT in denied["reason"]
    assert (allowed["outcome"], allowed["caller"]) == ("allowed", "operator/admin")
    assert "somebody" not in (ports.directory / "node.audit.jsonl").read_text()


async def test_operator_reads_are_audited(ports: ServingPorts) -> None:
    """An operator's message reads are audited in unary calls, streams and batches, on both ports.

    Reads by a service, and operator calls that return no message content, are not audited.
    """
    batch = batch_pb2.ExecuteRequest()
    batch.items.add().get_blob.account_id = "somebody@example.org"
    batch.items.add().get_account.account_id = "somebody@example.org"
    calls = (
        ("/mailraft.v1.MessageService/GetMessage", b""),
        ("/mailraft.v1.MessageService/ListMessages", b""),
        ("/mailraft.v1.MessageService/SearchMessages", b""),
        ("/mailraft.v1.BlobService/DownloadBlob", b""),
        ("/mailraft.v1.MessageService/ListUids", b""),
        ("/mailraft.v1.BatchService/Execute", batch.SerializeToString()),
    )
    for port, address in ports.addresses.items():
        (ports.directory / f"{port}.audit.jsonl").touch()
        before = len(ports.read_audit_log(port))
        for name in ("client", "admin"):
            async with open_channel(address, Credentials(ports.certs, name)) as channel:
                for path, request in calls:
                    await probe_rpc(channel, path, request=request, within_s=DENIAL_TIMEOUT_S)
        entries = ports.read_audit_log(port)[before:]
        assert {(each["outcome"], each["caller"]) for each in entries} == {
            ("allowed", "operator/admin")
        }
        assert [each["method"].rpartition("/")[2] for each in entries] == [
            "GetMessage",
            "ListMessages",
            "SearchMessages",
            "DownloadBlob",
            "GetBlob",
        ]
        assert entries[-1]["account"] == "somebody@example.org"


ACCOUNT_TAKEOVER_CALLS = (
    "/mailraft.v1.LoginService/SetPassword",
    "/mailraft.v1.LoginService/DeletePassword",
    "/mailraft.v1.LoginService/DisableAccount",
    "/mailraft.v1.LoginService/EnableAccount",
    "/mailraft.v1.LoginService/SetAlias",
    "/mailraft.v1.LoginService/DeleteAlias",
    "/mailraft.v1.AccountService/UpdateAccount",
    "/mailraft.v1.AccountService/DeleteAccount",
)


@pytest.mark.parametrize(("name", "outcome"), [("gateway", "refused"), ("client", "allowed")])
async def test_account_management_is_denied_or_audited(
    ports: ServingPorts, name: str, outcome: str
) -> None:
    """Account management is denied to a gateway and audited for a service, also inside a batch."""
    batch = batch_pb2.ExecuteRequest()
    batch.items.add().get_account.account_id = "somebody@example.org"
    batch.items.add().delete_account.account_id = "somebody@example.org"
    calls = dict.fromkeys(ACCOUNT_TAKEOVER_CALLS, b"")
    calls["/mailraft.v1.BatchService/Execute"] = batch.SerializeToString()
    for port, address in ports.addresses.items():
        # Only the first entry would create the file.
        (ports.directory / f"{port}.audit.jsonl").touch()
        async with open_channel(address, Credentials(ports.certs, name)) as channel:
            for path, request in calls.items():
                before = len(ports.read_audit_log(port))
                response = await probe_rpc(
                    channel, path, request=request, within_s=DENIAL_TIMEOUT_S
                )
                assert (ROLE_DENIAL_TEXT in response) is (outcome == "refused"), (port, path)
                [line] = ports.read_audit_log(port)[before:]
                assert (line["outcome"], line["caller"].partition("/")[2]) == (outcome, name)


@pytest.mark.parametrize("name", ["gateway", "client", "admin"])
async def test_the_creation_of_an_account_is_audited(ports: ServingPorts, name: str) -> None:
    """Each caller's CreateAccount has exactly one record."""
    path = "/mailraft.v1.AccountService/CreateAccount"
    item = batch_pb2.BatchItem(create_account={"account_id": "new"})
    request = item.create_account.SerializeToString()
    for port, address in ports.addresses.items():
        (ports.directory / f"{port}.audit.jsonl").touch()
        before = len(ports.read_audit_log(port))
        async with open_channel(address, Credentials(ports.certs, name)) as channel:
            await probe_rpc(channel, path, request=request, within_s=DENIAL_TIMEOUT_S)
        [line] = ports.read_audit_log(port)[before:]
        assert (line["outcome"], line["account"]) == ("allowed", "new")


async def test_audit_entries_name_their_account(ports: ServingPorts) -> None:
    """Every audited call names its account, also an operator's call and each item of a batch."""
    login = "/mailraft.v1.LoginService"
    batch = batch_pb2.ExecuteRequest()
    batch.items.add().delete_account.account_id = "anna"
    batch.items.add().delete_account.account_id = "b" * 10_000
    secret = login_pb2.SetPasswordRequest(account_id="anna", hash="{PLAIN}geheim")
    calls = {
        f"{login}/SetPassword": secret,
        f"{login}/ExportPasswords": login_pb2.ExportPasswordsRequest(account_id="ben"),
        "/mailraft.v1.BatchService/Execute": batch,
    }
    for port, address in ports.addresses.items():
        (ports.directory / f"{port}.audit.jsonl").touch()
        before = len(ports.read_audit_log(port))
        async with open_channel(address, Credentials(ports.certs, "admin")) as channel:
            for path, request in calls.items():
                raw = request.SerializeToString()
                await probe_rpc(channel, path, request=raw, within_s=DENIAL_TIMEOUT_S)
        entries = ports.read_audit_log(port)[before:]
        assert [each["account"] for each in entries] == ["anna", "ben", "anna", "b" * 255]
        assert "geheim" not in str(entries)


async def test_old_role_names_are_accepted() -> None:
    """Certificates with the old role names "client" and "admin" keep their permissions."""
    assert parse_role("client") is Role.SERVICE
    assert parse_role("admin") is Role.OPERATOR
    assert parse_role("root") is None
    assert str(Principal(Role.SERVICE, "imap")) == "service/imap"
    assert issubclass(errors.MethodNotAllowedError, errors.PermissionDeniedError)


async def test_a_gateway_creates_only_default_accounts(ports: ServingPorts) -> None:
    """A gateway's new account has no quota or attributes of its choice, and is audited."""
    for port, address in ports.addresses.items():
        async with AsyncClient(address, certs=ports.certs, name="gateway") as gateway:
            for initial in (
                {"max_bytes": 0},
                {"source_counters": account_pb2.IdCounters(next_mailbox=5)},
                {"attributes": {"mailraft.forward": "x@example.com"}},
            ):
                with pytest.raises(errors.MethodNotAllowedError, match="default settings"):
                    await gateway.create_account(f"new-{port}", **initial)
            await gateway.create_account(f"new-{port}")
        line = ports.read_audit_log("node")[-1]
        assert (line["outcome"], line["caller"]) == ("allowed", "gateway/gateway")
        assert line["method"].endswith("/CreateAccount")
        batch = batch_pb2.ExecuteRequest()
        batch.items.add().get_account.account_id = "other"
        batch.items.add().create_account.account.quota.max_bytes = 0
        async with open_channel(address, Credentials(ports.certs, "gateway")) as channel:
            status = await probe_rpc(
                channel,
                "/mailraft.v1.BatchService/Execute",
                request=batch.SerializeToString(),
                within_s=DENIAL_TIMEOUT_S,
            )
        assert "default settings" in status


async def test_web_role_has_no_call_for_bodies_or_cluster_changes() -> None:
    """Outside the services that manage accounts, the role web has only the calls listed here."""
    services = ("Account", "Cluster", "Document", "Login", "Mailbox", "Rights")
    managing = ("/grpc.", *(f"/mailraft.v1.{each}Service/" for each in services))
    allowed = [path for path, roles in TABLE.items() if Role.WEB in roles]
    assert {path.rpartition("/")[2] for path in allowed if not path.startswith(managing)} == {
        *("CopyMessages", "ListExpungedMessages", "UndeleteMessages"),
        *("GetClusterStatus", "GetSettings", "ListDamage", "ListJobs"),
        *("Execute", "ReportCertificates", "ReportSendingLimit", "Tunnel"),
    }
    assert "/mailraft.v1.LoginService/ExportPasswords" not in allowed


def open_client(ports: ServingPorts, port: str, role: Role) -> AsyncClient:
    """Return a client that sends all of its calls to the node or to the router."""
    address = ports.addresses[port]
    return AsyncClient(address, certs=ports.certs, name=NAMES[role], direct=port == "node")


@pytest.mark.parametrize("port", ["node", "router"])
async def test_web_role_manages_mail_without_reading_it(ports: ServingPorts, port: str) -> None:
    """Neither the queue nor deleted mail reveals a body, and a gateway cannot write sessions."""
    account = f"private-{port}"
    ref = EntryRef(account, "", "smtp", "1")
    chunk, session = ref.get_chunk_name(0), PutDocument("web/sessions/1", b"")
    async with (
        open_client(ports, port, Role.WEB) as web,
        open_client(ports, port, Role.GATEWAY) as gateway,
    ):
        await web.create_account(account)
        await web.write_documents(account, [session])
        queued = [build_entry(ref, {}, 6, delay_s=600), PutDocument(chunk, b"geheim")]
        await gateway.write_documents(account, queued)
        [stored] = await gateway.append(account, [b"Subject: Hello\r\n\r\ngeheim"], "INBOX")
        denials = await asyncio.gather(
            web.get_message(account, stored.message_id),
            web.get_documents(account, [ref.name, chunk]),
            anext(web.list_documents(account, "", with_content=True)),
            anext(web.list_documents(account, ref.name, with_content=True)),
            web.write_documents(account, [UpdateDocument(chunk, due_time_ms=1)]),
            web.write_documents(account, queued[:1]),
            web.write_documents(account, [PutDocument("sieve/active", b"")]),
            web.delete_mailbox(account, "INBOX", force=True),
            gateway.write_documents(account, [DeleteDocument(session.name)]),
            gateway.append(account, [b"\r\n"], "INBOX", documents=[session]),
            return_exceptions=True,
        )
        assert {type(each) for each in denials} == {errors.MethodNotAllowedError}
        await gateway.expunge_messages(account, [stored.message_id])
        seen = str([each async for each in web.list_expunged_messages(account)])
        seen += str(await web.undelete_messages(account, [stored.message_id]))
        assert "Hello" in seen
        assert "geheim" not in seen
        for change in (queue_admin.flush_entry, queue_admin.delete_entry):
            [entry] = [each async for each in queue_admin.list_entries(web, ["smtp"], account)]
            assert await change(web, entry)


@pytest.mark.parametrize("port", ["node", "router"])
async def test_web_changes_are_audited_with_the_person(ports: ServingPorts, port: str) -> None:
    """Concurrent changes keep their own actors, also after a router has forwarded them."""
    expected = [(f"{port}-{number}", f"admin\n{number}") for number in range(12)]
    async with open_client(ports, port, Role.WEB) as web:
        await asyncio.gather(
            *(web.for_actor(actor).create_account(name) for name, actor in expected)
        )
        await web.write_documents(f"{port}-0", [PutDocument("web/sessions/1", b"")])
    for server in (port, "node"):
        # A client repeats a slow call, so a change can have more than one line.
        logged = ports.read_audit_log(server)
        lines = [each for each in logged if each.get("account") in dict(expected)]
        assert {(each["account"], each["actor"]) for each in lines} == set(expected)
        assert {each["caller"] for each in lines} == {"web/pages"}
