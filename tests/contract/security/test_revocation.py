"""Tests `mailraft certs revoke` against a node and a router with TLS, using plain stubs."""

from __future__ import annotations

import asyncio
import datetime as dt
import json
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import utils

from cli_runner import run_line
from leaked_keys import (
    REVOKED,
    call,
    call_on,
    copy_credentials,
    read_until_error,
    wait_for_outcome,
    watch_map,
)
from mailraft.client import AsyncClient, Client
from mailraft.cluster.ops.certs import authority, revocation_file
from mailraft.cluster.ops.operator import AdminClient
from mailraft.router.core.map_refresh import MapQuery
from mailraft.router.server import service
from mailraft.v1 import (
    account_pb2,
    account_pb2_grpc,
    admin_pb2,
    admin_pb2_grpc,
    change_pb2,
    cluster_pb2,
    message_service_pb2_grpc,
    tunnel_pb2_grpc,
)
from mailraft.wire import errors, feature_levels
from mailraft.wire.credentials import Credentials, open_channel
from mailraft.wire.probe import WrongServerError
from mailraft.wire.server import access, factory
from mailraft.wire.server.access import Role
from site_builder import serve_router
from two_ports import ServingPorts, serve_node_and_router

P256_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551


@asynccontextmanager
async def serve(directory: Path, level: int = feature_levels.LEVEL) -> AsyncIterator[ServingPorts]:
    """Run a node and a router, and wait until the meta group has its first map."""
    async with serve_node_and_router(directory, feature_level=level) as ports:
        async with AdminClient(ports.addresses["node"], Credentials(ports.certs, "admin")) as admin:
            await admin.settings()
        yield ports


@pytest.fixture
async def ports(tmp_path: Path) -> AsyncIterator[ServingPorts]:
    """Yield a running node and router."""
    async with serve(tmp_path) as running:
        yield running


async def run(ports: ServingPorts, line: str, *, at: str = "node", name: str = "admin") -> Any:
    """Run a `certs` command, and return its JSON result, or its error."""
    options = f"--server {ports.addresses[at]} --certs {ports.certs}/{name}.pem --json"
    result = await asyncio.to_thread(run_line, f"certs {line} {options}")
    if result.exit_code:
        return json.loads(result.stderr.splitlines()[-1])["error"]
    return json.loads(result.stdout)


def read_serial(ports: ServingPorts, name: str) -> str:
    """Return the serial number of a certificate in the cluster's directory."""
    return next(each.serial for each in authority.inspect(ports.certs) if each.name == name)


@pytest.mark.parametrize("is_polled", [True, False])
@pytest.mark.parametrize("at", ["node", "router"])
async def test_open_connections_and_streams_are_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, at: str, is_polled: bool
) -> None:
    """Idle watches and tunnels end, as does a call whose request arrives late. Others continue."""
    monkeypatch.setattr(factory, "is_polling_enabled", is_polled)
    async with serve(tmp_path) as ports:
        address = ports.addresses[at]
        leaked = Credentials(ports.certs, "client")
        async with AsyncClient(address, certs=ports.certs) as client:
            await client.create_account("alice")
        async with (
            open_channel(address, leaked) as channel,
            watch_map(address, leaked) as map_watch,
            watch_map(address, Credentials(ports.certs, "auditor")) as other_watch,
        ):
            untyped: Any = channel
            late = untyped.stream_stream("/mailraft.v1.AccountService/GetAccount")()
            tunnel = tunnel_pb2_grpc.TunnelServiceStub(channel).Tunnel()
            assert (await tunnel.read()).opened
            watch = message_service_pb2_grpc.MessageServiceStub(channel).Watch()
            await watch.write(change_pb2.WatchRequest(account_id="alice", subscribe={}))
            await watch.read()
            assert await call_on(channel) == "OK"

            result = await run(ports, "revoke client", at=at)

            serial = read_serial(ports, "client")
            assert [each["serial"] for each in result["revoked"]] == [serial]
            for stream in (map_watch, tunnel, watch):
                error = await read_until_error(stream)
                assert isinstance(error, errors.CertificateRevokedError)
                assert (
                    error.message == f"the certificate client with serial {serial} has been revoked"
                )
            await late.write(account_pb2.GetAccountRequest(account_id="alice").SerializeToString())
            assert (await read_until_error(late)).name == REVOKED
            assert await call_on(channel) == REVOKED
            assert await call(address, leaked) == REVOKED
            new_tunnel = tunnel_pb2_grpc.TunnelServiceStub(channel).Tunnel()
            assert (await read_until_error(new_tunnel)).name == REVOKED
            assert not other_watch.done()
    refusals = [each for each in ports.read_audit_log(at) if each["outcome"] == "refused"]
    assert {(each["caller"], each["serial"]) for each in refusals} == {("service/client", serial)}
    assert "mailraft.v1.MessageService/Watch" in {each["method"] for each in refusals}
    [record] = [each for each in ports.read_audit_log("node") if "revocations" in each]
    assert (record["caller"], record["revocations"][0]["serial"]) == ("operator/admin", serial)


async def test_a_new_client_names_the_revocation_instead_of_an_outage(ports: ServingPorts) -> None:
    """It does not retry until its deadline, unless another of its addresses might accept it."""
    address = ports.addresses["node"]
    await run(ports, "revoke client")

    async with AsyncClient(address, certs=ports.certs) as client:
        with pytest.raises(WrongServerError, match="has been revoked"):
            await client.get_account("alice")
    with (
        Client(address, certs=ports.certs) as blocking,
        pytest.raises(WrongServerError, match="has been revoked"),
    ):
        await asyncio.to_thread(blocking.get_account, "alice")
    line = f"account list --server {address} --certs {ports.certs}/client.pem"
    result = await asyncio.to_thread(run_line, line)
    assert "has been revoked" in result.stderr
    assert "have it renewed" in result.stderr

    query = MapQuery(["refusing", "stopped"])
    query.record(errors.CertificateRevokedError())
    query.record(errors.UnavailableError())
    with pytest.raises(errors.UnavailableError, match="no server responded"):
        query.result()


async def test_a_name_covers_earlier_certificates_but_no_renewal(ports: ServingPorts) -> None:
    """That holds within one second too. An undo removes only the latest revocation."""
    node = ports.addresses["node"]
    current = Credentials(ports.certs, "client")
    earlier = copy_credentials(ports.certs, "client", ports.directory / "earlier")
    authority.issue(ports.certs, "client", Role.SERVICE)
    leaked = copy_credentials(ports.certs, "client", ports.directory / "leaked")
    assert (await run(ports, "revoke client --dry-run"))["dry_run"]
    assert await call(node, leaked) == "OK"
    assert revocation_file.read(ports.certs) == []

    await run(ports, "revoke client")
    assert [each.name for each in authority.inspect(ports.certs) if each.is_revoked] == ["client"]
    assert authority.ensure(ports.certs, authority.list_required_names([1])) == ["client"]
    assert [await call(node, each) for each in (earlier, leaked, current)] == [
        REVOKED,
        REVOKED,
        "OK",
    ]

    await run(ports, "revoke client")
    assert await call(node, current) == REVOKED
    await run(ports, "unrevoke client")
    assert [await call(node, each) for each in (leaked, current)] == [REVOKED, "OK"]
    [listed] = await run(ports, "revocations")
    assert (listed["name"], listed["revoked_by"]) == ("client", "admin")
    assert len(revocation_file.read(ports.certs)) == 1


@pytest.mark.parametrize("selector", ["serial", "file", "fingerprint", "all-issued", "secret"])
@pytest.mark.slow
async def test_other_ways_to_select_a_certificate(ports: ServingPorts, selector: str) -> None:
    """Each one revokes the certificate, and leaves its renewal valid."""
    leaked = copy_credentials(ports.certs, "client", ports.directory / "leaked")
    info = next(each for each in authority.inspect(ports.certs) if each.name == "client")
    secret = ports.directory / "secrets" / "client"
    secret.mkdir(parents=True)
    shutil.copy(leaked.certificate_path, secret / "tls.crt")
    arguments = {
        "serial": f"--serial 00:{info.serial.upper()}",
        "file": f"--file {leaked.certificate_path}",
        "fingerprint": f"--fingerprint {info.sha256[:16]}",
        "all-issued": "client --all-issued",
        "secret": f"client --dir {secret.parent}",
    }
    if selector != "fingerprint":
        (ports.certs / "client.pem").unlink()
    assert "revoked" in await run(ports, f"revoke {arguments[selector]}")
    assert await call(ports.addresses["node"], leaked) == REVOKED
    authority.issue(ports.certs, "client", Role.SERVICE)
    assert await call(ports.addresses["node"], Credentials(ports.certs, "client")) == "OK"


async def test_another_form_of_the_signature_is_refused_too(ports: ServingPorts) -> None:
    """The certificate then has another fingerprint, but it is still the revoked one."""
    variant = copy_credentials(ports.certs, "client", ports.directory / "variant")
    original = x509.load_pem_x509_certificate(variant.read_certificate())
    r, s = utils.decode_dss_signature(original.signature)
    signature = utils.encode_dss_signature(r, P256_ORDER - s)
    encoded = original.public_bytes(serialization.Encoding.DER)
    # The header of the SEQUENCE has four bytes, and that of the final BIT STRING has three.
    content = encoded[4 : -len(original.signature) - 3]
    content += bytes([3, len(signature) + 1, 0]) + signature
    changed = x509.load_der_x509_certificate(b"\x30\x82" + len(content).to_bytes(2) + content)
    variant.certificate_path.write_bytes(changed.public_bytes(serialization.Encoding.PEM))
    assert await call(ports.addresses["node"], variant) == "OK"
    await run(ports, f"revoke --file {ports.certs}/client.pem")
    assert await call(ports.addresses["node"], variant) == REVOKED


async def test_a_selection_without_effect_is_an_error(ports: ServingPorts) -> None:
    """A mistyped name, the CA and a certificate of another cluster are not reported as revoked."""
    foreign = ports.directory / "foreign"
    authority.ensure(foreign, [("client", Role.SERVICE)])
    for line, reason in {
        "revoke cleint": "NO_SUCH_CERTIFICATE",
        f"revoke --fingerprint {'a' * 64}": "NO_SUCH_CERTIFICATE",
        "unrevoke client": "NO_SUCH_CERTIFICATE",
        "revoke ca": "BAD_CERTIFICATE",
        "revoke --serial xyz": "BAD_CERTIFICATE",
        f"revoke client --dir {foreign}": "BAD_CERTIFICATE",
    }.items():
        assert (await run(ports, line))["reason"] == reason, line
    assert (await run(ports, "revoke client", name="auditor"))["reason"] == "METHOD_NOT_ALLOWED"
    assert await run(ports, "revocations", name="auditor") == []


@pytest.mark.parametrize("at", ["node", "router"])
async def test_the_last_operator_is_not_locked_out(ports: ServingPorts, at: str) -> None:
    """The caller's own certificate is revoked only after its renewal, even with --force."""
    leaked = copy_credentials(ports.certs, "admin", ports.directory / "leaked")
    for arguments in ("admin", "admin --all-issued", f"--serial {read_serial(ports, 'admin')}"):
        error = await run(ports, f"revoke {arguments} --force", at=at)
        assert error["reason"] == "CERTIFICATE_IN_USE"
    assert revocation_file.read(ports.certs) == []
    assert ports.read_audit_log("node")[-1]["outcome"] == "refused"
    authority.issue(ports.certs, "admin", Role.OPERATOR)
    assert "revoked" in await run(ports, "revoke admin --superseded", at=at)
    assert await call(ports.addresses[at], leaked) == REVOKED
    assert await call(ports.addresses[at], Credentials(ports.certs, "admin")) == "OK"


async def test_a_temporary_operator_needs_force(ports: ServingPorts) -> None:
    """Without the CA key, its certificate would be the last one, and expire tomorrow."""
    authority.issue(ports.certs, "restore", Role.OPERATOR, lasts=dt.timedelta(days=1))
    (ports.certs / "ca.key").unlink()
    assert (await run(ports, "revoke admin", name="restore"))["reason"] == "CERTIFICATE_IN_USE"
    assert "revoked" in await run(ports, "revoke admin --force", name="restore")
    assert (await run(ports, "revocations"))["reason"] == REVOKED


async def test_the_only_node_must_be_renewed_first(ports: ServingPorts) -> None:
    """Its certificate is in use until the renewed files are installed."""
    leaked = copy_credentials(ports.certs, "node-1", ports.directory / "leaked")
    assert (await run(ports, "revoke node-1"))["reason"] == "CERTIFICATE_IN_USE"
    assert (await run(ports, "revoke node-1 --force --dry-run"))["refused_nodes"] == ["n1"]
    authority.issue(ports.certs, "node-1", Role.NODE)
    assert (await run(ports, "revoke node-1 --superseded"))["refused_nodes"] == []
    assert await call(ports.addresses["node"], leaked) == REVOKED


async def test_a_node_checks_the_caller_that_a_router_names(ports: ServingPorts) -> None:
    """The router may have an older map. One that sends no serial cannot vouch for the name."""
    router = Credentials(ports.certs, "router")
    node = ports.addresses["node"]
    serial = read_serial(ports, "client")
    await run(ports, f"revoke --file {ports.certs}/client.pem")
    client = (access.PRINCIPAL_KEY, "service/client")
    assert await call(node, router, client, (access.CERTIFICATE_KEY, f"{serial}:1:")) == REVOKED
    assert await call(node, router, client, (access.CERTIFICATE_KEY, "1f:1:")) == "OK"
    assert await call(node, router, client, (access.CERTIFICATE_KEY, "")) == "METHOD_NOT_ALLOWED"
    assert await call(node, router, client) == REVOKED
    assert await call(node, router, (access.PRINCIPAL_KEY, "service/other")) == "OK"


@pytest.mark.slow
async def test_a_revoked_router_serves_nobody(ports: ServingPorts) -> None:
    """Its callers are told to try elsewhere, and it works again with a renewed certificate."""
    await run(ports, "revoke router")
    request = account_pb2.CreateAccountRequest(account_id="alice")
    async with open_channel(ports.addresses["router"], Credentials(ports.certs, "client")) as to:
        stub = account_pb2_grpc.AccountServiceStub(to)
        with pytest.raises(grpc.aio.AioRpcError, match="router with serial") as caught:
            await stub.CreateAccount(request, timeout=30)
        assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
    authority.issue(ports.certs, "router", Role.ROUTER)
    await run(ports, "revoke auditor")
    await wait_for_outcome(ports.addresses["router"], Credentials(ports.certs, "auditor"), REVOKED)


async def test_a_router_starts_with_the_current_revocations(
    ports: ServingPorts, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It does not serve its first calls by a map file that predates them."""
    async with AdminClient(ports.addresses["node"], Credentials(ports.certs, "admin")) as admin:
        outdated = await admin.map()
    await run(ports, "revoke client")
    for name in ("follow_cluster_map", "NodeContact.probe"):
        monkeypatch.setattr(f"{service.__name__}.{name}", lambda _: asyncio.Event().wait())
    async with serve_router(outdated, Credentials(ports.certs, "router")) as router:
        assert await call(f"127.0.0.1:{router.port}", Credentials(ports.certs, "client")) == REVOKED


@pytest.mark.slow
async def test_revocations_of_another_authority_spare_the_same_names(tmp_path: Path) -> None:
    """A restore into a test cluster must not revoke its older certificates."""
    for name in ("staging", "production"):
        (tmp_path / name).mkdir()
    async with serve(tmp_path / "staging") as staging, serve(tmp_path / "production") as production:
        authority.issue(production.certs, "client", Role.SERVICE)
        await run(production, "revoke client")
        shutil.copy(production.certs / revocation_file.FILE_NAME, staging.certs)
        assert len((await run(staging, "revoke --sync"))["revoked"]) == 1
        assert await call(staging.addresses["node"], Credentials(staging.certs, "client")) == "OK"


async def test_sync_reports_what_the_cluster_rejects(ports: ServingPorts) -> None:
    """The other revocations are applied nevertheless."""
    serials = [read_serial(ports, name) for name in ("admin", "client")]
    revocation_file.write(ports.certs, [cluster_pb2.Revocation(serial=each) for each in serials])
    assert (await run(ports, "revoke --sync"))["reason"] == "NOT_REVOKED"
    assert await call(ports.addresses["node"], Credentials(ports.certs, "client")) == REVOKED


async def test_revocation_needs_its_feature_level(tmp_path: Path) -> None:
    """The command and the RPC both name the remedy, and nothing is recorded."""
    async with serve(tmp_path, feature_levels.CERTIFICATE_REVOCATION - 1) as ports:
        error = await run(ports, "revoke client")
        assert error["reason"] == "FEATURE_NOT_ENABLED"
        assert "mailraft upgrade finalize" in error["message"]
        assert revocation_file.read(ports.certs) == []
        request = admin_pb2.RevokeCertificatesRequest(revocations=[{"serial": "1f"}])
        async with open_channel(ports.addresses["node"], Credentials(ports.certs, "admin")) as to:
            with pytest.raises(grpc.aio.AioRpcError, match="needs feature level 7"):
                await admin_pb2_grpc.AdminServiceStub(to).RevokeCertificates(request, timeout=30)
