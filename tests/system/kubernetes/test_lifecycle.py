"""Follows docs/kubernetes.md on a real control plane, whose pods run as local processes."""

import asyncio
import base64
import datetime as dt
import imaplib
import json
import smtplib
import socket
import ssl
from contextlib import closing
from functools import partial
from http.client import HTTPSConnection
from pathlib import Path

import pytest
from tests.system.kubernetes.control_plane import CORE
from tests.system.kubernetes.deliveries import ROUTER, Deliveries
from tests.system.kubernetes.driver import PodDriver, run_kubernetes
from tests.system.kubernetes.network import DOMAIN
from tests.system.kubernetes.programs import CHART, find_program, wait_until
from tests.system.kubernetes.volumes import read_secret

from mailraft.cluster.backup.stores.key_file import create_key_file
from mailraft.cluster.ops.certs import authority
from mailraft.cluster.ops.operator import AdminClient
from mailraft.common.tls_client import create_client_context
from mailraft.v1 import cluster_pb2
from mailraft.wire.credentials import Credentials
from mailraft.wire.server.access import Role
from private_network import in_private_network

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3000)]
SERVERS = ("node", "router", "gateway", "grpc-gateway")
# The DNS of the driver has no cache that the nodes would have to wait for.
SHORT_PAUSE = "--set=node.minReadySeconds=5"
OPTIONAL_VALUES = {
    "gateway": {
        "postfixPeers": [{"podSelector": {"matchLabels": {"app": "postfix"}}}],
        "settings": {"domains": ["example.org"]},
    },
    "web": {"enabled": True, "publicUrl": f"https://mailraft-web.{DOMAIN}"},
    "backup": {"enabled": True, "existingClaim": "backups", "keySecret": "backup-key"},
    "toolbox": {"enabled": True},
}


@pytest.fixture(autouse=True)
def _require_programs():
    find_program("kube-apiserver")


@in_private_network("nsenter", "setpriv")
async def test_no_mail_is_lost_and_no_call_fails(tmp_path):
    """A default installation serves through scaling, restarts, a lost volume and a renewal."""
    async with run_kubernetes(tmp_path) as driver:
        await _install(driver)
        deliveries = Deliveries(driver.mount_secret("mailraft-client-app"))
        await deliveries.create_accounts()
        async with deliveries:
            await deliveries.measure("install", _wait_for_members(driver, 3))
            await deliveries.measure("scale from 3 to 5", _scale(driver, 5))
            await deliveries.measure("scale from 5 to 3", _scale(driver, 3, "node-3", "node-4"))
            await deliveries.measure("refuse to scale to 2", _refuse_two_nodes(driver))
            await deliveries.measure("renew the certificates", _renew(driver, tmp_path))
            await deliveries.measure("roll all pods", _roll(driver))
            _assert_no_crash(driver)
            await deliveries.measure("lose a volume", _lose_volume(driver))
            await deliveries.stop()
        await _reinstall(driver, tmp_path)
        await deliveries.audit()
        await _use_optional_components(driver)


@in_private_network("nsenter", "setpriv")
async def test_zones_survive_a_bad_upgrade_and_rollbacks(tmp_path):
    """A bad setting stops one node of all zones, and a rollback decommissions the newer nodes."""
    zones = [{"name": name, "nodes": 1} for name in "abc"]
    async with run_kubernetes(tmp_path) as driver:
        few_pods = "--set=router.replicas=1,gateway.replicas=0,grpcGateway.replicas=0"
        await _install(driver, f"--set-json=zones={json.dumps(zones)}", few_pods, SHORT_PAUSE)
        members = await _wait_for_members(driver, 3)
        assert sorted(each.zone for each in members) == ["a", "b", "c"]

        driver.fewest_ready_nodes = 3
        mistake = "--set=node.settings.log_levle=debug,jobs.timeoutSeconds=15"
        await _upgrade(driver, mistake, succeeds=False)
        assert "not ready: mailraft-node-c-0" in driver.read_last_log("rolling-update")
        await driver.plane.helm("rollback", "mailraft", "1")
        assert len(driver.list_ready("node")) == 3
        assert driver.fewest_ready_nodes == 2

        zones[0]["nodes"] = 2
        await _upgrade(driver, f"--set-json=zones={json.dumps(zones)}")
        await _wait_for_members(driver, 4)
        await driver.plane.helm("rollback", "mailraft", "1")
        await _delete_claim(driver, "node-a-1")
        await _wait_for_members(driver, 3)
        # The name of the removed node is used again.
        await _upgrade(driver, f"--set-json=zones={json.dumps(zones)}")
        members = await _wait_for_members(driver, 4)
        assert sorted(each.id for each in members) == [1, 2, 3, 5]


async def _install(driver: PodDriver, *options: str, **outcome) -> None:
    await driver.plane.helm("install", "mailraft", CHART, "--wait", *options, **outcome)


async def _upgrade(driver: PodDriver, *options: str, **outcome) -> None:
    arguments = ("mailraft", CHART, "--wait", "--reset-then-reuse-values", SHORT_PAUSE)
    await driver.plane.helm("upgrade", *arguments, *options, **outcome)


async def _wait_for_members(driver: PodDriver, count: int) -> list[cluster_pb2.Node]:
    """Return the members when there are as many as pods and volumes, and each has replicas."""
    claims = driver.plane.objects["persistentvolumeclaims"]
    await wait_until(f"{count} nodes are ready", lambda: len(driver.list_ready("node")) == count)
    await wait_until(f"there are {count} volume claims", lambda: len(claims) == count)
    credentials = Credentials(driver.mount_secret("mailraft-admin"), "admin")

    async def list_settled_members():
        await asyncio.sleep(1)
        # New nodes cause splits, which continue during the next steps of the test.
        if any(not each.spec.HasField("split") for each in await admin.jobs(open_only=True)):
            return []
        current = await admin.newest_map()
        members = [each for each in current.nodes if each.state != cluster_pb2.NODE_STATE_REMOVED]
        holders = {each.node_id for shard in current.shards for each in shard.replicas}
        is_replicated = all(len(shard.replicas) == 3 for shard in current.shards)
        return members if is_replicated and len(members) == len(holders) == count else []

    async with AdminClient(ROUTER, credentials) as admin:
        members = await wait_until(f"{count} nodes have replicas", list_settled_members)
    workers = {driver.plane.objects["pods"][each.name]["spec"]["nodeName"] for each in members}
    assert len(workers) == count
    return members


async def _scale(driver: PodDriver, count: int, *surplus: str) -> None:
    staying = driver.list_ready("router", "gateway") + driver.list_ready("node")[:3]
    await _upgrade(driver, f"--set=node.replicas={count}")
    for node in surplus:
        await _delete_claim(driver, node)
    await _wait_for_members(driver, count)
    assert not any(each.is_deleted for each in staying)


async def _delete_claim(driver: PodDriver, node: str) -> None:
    """Check that the chart has kept the volume claim of a removed node, and delete it."""
    name = f"data-mailraft-{node}"
    claim = driver.plane.objects["persistentvolumeclaims"][name]
    assert "deletionTimestamp" not in claim["metadata"]
    await driver.plane.kubectl("delete", "pvc", name, "--timeout=3m")


async def _refuse_two_nodes(driver: PodDriver) -> None:
    await _upgrade(driver, "--set=node.replicas=2", succeeds=False)
    assert "each shard needs 3 replicas" in driver.read_last_log("scale-down")
    await _wait_for_members(driver, 3)


async def _renew(driver: PodDriver, directory: Path) -> None:
    """Put in certificates that expire soon, and check that every server gets a renewed one."""
    plane = driver.plane
    roles = {
        "node": Role.NODE,
        "router": Role.ROUTER,
        "gateway": Role.GATEWAY,
        "admin": Role.OPERATOR,
        "client-app": Role.SERVICE,
    }
    issuer = driver.mount_secret("mailraft-ca")
    servers = driver.list_ready(*SERVERS)
    for name, role in roles.items():
        authority.issue(issuer, name, role, lasts=dt.timedelta(minutes=10), into=directory)
        files = {"tls.crt": directory / f"{name}.pem", "tls.key": directory / f"{name}.key"}
        data = {file: base64.b64encode(path.read_bytes()).decode() for file, path in files.items()}
        await plane.request("PATCH", f"{CORE}/secrets/mailraft-{name}", {"data": data})
    await plane.kubectl("create", "job", "renew", "--from=cronjob/mailraft-renewal")
    await plane.kubectl("wait", "job/renew", "--for=condition=Complete", "--timeout=2m")
    for name in roles:
        renewed = driver.mount_secret(f"mailraft-{name}") / "tls.crt"
        assert renewed.read_bytes() != (directory / f"{name}.pem").read_bytes()
    listeners = {
        "node": ("node", (7400, 9400)),
        "router": ("router", (7400, 9400)),
        "gateway": ("gateway", (1993, 9400)),
        "grpc-gateway": ("node", (7400,)),
    }
    context = _create_context(driver)
    for pod in servers:
        name, ports = listeners[pod.component]
        expected = read_secret(plane, f"mailraft-{name}")["tls.crt"].decode()
        for port in ports:
            check = partial(asyncio.to_thread, _presents, context, (pod.address, port), expected)
            await wait_until(f"{pod.name}:{port} presents its new certificate", check)
        assert not pod.exit_statuses


def _create_context(driver: PodDriver) -> ssl.SSLContext:
    certs = driver.mount_secret("mailraft-auditor")
    context = create_client_context(certs / "ca.crt")
    context.check_hostname = False
    context.load_cert_chain(certs / "tls.crt", certs / "tls.key")
    return context


def _presents(context: ssl.SSLContext, address: tuple[str, int], certificate: str) -> bool:
    with socket.create_connection(address, 30) as plain, context.wrap_socket(plain) as secure:
        return secure.getpeercert(binary_form=True) == ssl.PEM_cert_to_DER_cert(certificate)


async def _roll(driver: PodDriver) -> None:
    before = driver.list_ready(*SERVERS)
    driver.fewest_ready_nodes = 3
    await _upgrade(driver, "--set=podAnnotations.restarted=once")
    await wait_until("the old pods have exited", lambda: all(p.exit_statuses for p in before))
    assert len(driver.list_ready(*SERVERS)) == len(before) == 9
    assert driver.fewest_ready_nodes == 2


def _assert_no_crash(driver: PodDriver) -> None:
    servers = [each for each in driver.pods if each.component in SERVERS]
    # A removed node may be stopped while it restarts, before it has a signal handler.
    assert [each.log for each in servers if set(each.exit_statuses) - {0, -15}] == []


async def _lose_volume(driver: PodDriver) -> None:
    claims = driver.plane.objects["persistentvolumeclaims"]
    [victim] = [each for each in driver.list_ready("node") if each.name == "mailraft-node-0"]
    lost_uid = claims["data-mailraft-node-0"]["metadata"]["uid"]
    victim.process.kill()
    await driver.plane.kubectl("delete", "pvc/data-mailraft-node-0", "pod/mailraft-node-0")
    await _wait_for_members(driver, 3)
    assert claims["data-mailraft-node-0"]["metadata"]["uid"] != lost_uid


async def _reinstall(driver: PodDriver, directory: Path) -> None:
    """Uninstall, and install over the retained volumes with the optional components."""
    plane = driver.plane
    await plane.helm("uninstall", "mailraft", "--wait", "--cascade=foreground")
    await _install(driver, "--set=node.replicas=1", succeeds=False)
    assert "retained volume: mailraft-node-1" in driver.read_last_log("scale-down")
    await plane.helm("uninstall", "mailraft")
    key_file = directory / "key"
    create_key_file(key_file)
    await plane.kubectl("create", "secret", "generic", "backup-key", f"--from-file={key_file}")
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    claim = {"metadata": {"name": "backups"}, "spec": spec}
    await plane.request("POST", f"{CORE}/persistentvolumeclaims", claim)
    await _install(driver, "--wait-for-jobs", "--values=-", stdin=json.dumps(OPTIONAL_VALUES))


async def _use_optional_components(driver: PodDriver) -> None:
    [toolbox] = driver.list_ready("toolbox")
    mailraft = partial(toolbox.execute, "mailraft")
    await mailraft("check", "hash")
    await mailraft("account", "create", "alice", "--password-stdin", stdin="secret\n")
    await mailraft("admin", "add", "alice", "--key-file=/etc/mailraft/web-key/key")
    await asyncio.to_thread(_use_services, _create_context(driver))
    await wait_until("the log is archived", lambda: "behind" in driver.read_last_log("backup"))
    assert "restorable" in await mailraft("backup", "verify")


def _use_services(context: ssl.SSLContext) -> None:
    with smtplib.LMTP(f"mailraft-gateway-postfix.{DOMAIN}", 2424, "localhost", timeout=60) as lmtp:
        lmtp.sendmail("bob@example.net", "alice@example.org", b"Subject: Hello\r\n\r\nHello\r\n")
    with imaplib.IMAP4_SSL(f"mailraft-gateway.{DOMAIN}", ssl_context=context, timeout=60) as imap:
        imap.login("alice", "secret")
        assert imap.select() == ("OK", [b"1"])
    with closing(HTTPSConnection(f"mailraft-web.{DOMAIN}", context=context, timeout=60)) as web:
        web.request("GET", "/login")
        assert b'type="password"' in web.getresponse().read()
