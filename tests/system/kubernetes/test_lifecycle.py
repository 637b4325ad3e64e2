"""Follows docs/kubernetes.md under real kubelets, with the real image."""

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

import pytest
from tests.system.kubernetes.kubelets import DOMAIN, Kubernetes, in_kubernetes
from tests.system.kubernetes.operations import (
    SERVER_PODS,
    SERVERS,
    TOOLBOX,
    delete_claim,
    install,
    prepare_deliveries,
    uninstall,
    upgrade,
    wait_for_members,
)
from tests.system.kubernetes.programs import wait_until

from mailraft.cluster.ops.certs import authority
from mailraft.common.tls_client import create_client_context
from mailraft.wire.server.access import Role

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]
OPTIONAL_VALUES = {
    "gateway": {
        "postfixPeers": [{"podSelector": {"matchLabels": {"app": "postfix"}}}],
        "settings": {"domains": ["example.org"]},
    },
    "web": {"enabled": True, "publicUrl": f"https://mailraft-web.{DOMAIN}"},
}


@in_kubernetes
async def test_no_mail_is_lost_and_no_call_fails(cluster: Kubernetes):
    """A default installation serves through scaling, restarts and a renewal."""
    await install(cluster)
    async with await prepare_deliveries(cluster) as deliveries:
        await deliveries.measure("install", wait_for_members(cluster, 3))
        await deliveries.measure("scale from 3 to 4", _scale(cluster, 4))
        await deliveries.measure("scale from 4 to 3", _scale(cluster, 3, "node-3"))
        await deliveries.measure("refuse to scale to 2", _refuse_two_nodes(cluster))
        await deliveries.measure("renew the certificates", _renew(cluster))
        await deliveries.measure("roll all pods", _roll(cluster))
        await deliveries.stop()
    await _reinstall(cluster)
    await deliveries.audit()
    await _use_optional_components(cluster)


@in_kubernetes
async def test_zones_survive_a_bad_upgrade_and_rollbacks(cluster: Kubernetes):
    """A bad setting stops one node of all zones, and a rollback decommissions the newer nodes."""
    zones = [{"name": f"zone-{number}", "nodes": 1} for number in (1, 2, 3)]
    few_pods = "--set=router.replicas=1,gateway.replicas=0,grpcGateway.replicas=0"
    await install(cluster, f"--set-json=zones={json.dumps(zones)}", few_pods)
    members = await wait_for_members(cluster, 3)
    assert sorted(each.zone for each in members) == [each["name"] for each in zones]

    async with cluster.count_ready_nodes() as counts:
        mistake = "--set=node.settings.log_levle=debug,jobs.timeoutSeconds=60"
        await upgrade(cluster, mistake, succeeds=False)
        log = await cluster.kubectl("logs", "job/mailraft-rolling-update")
        assert "not ready: mailraft-node-zone-3-0" in log
        await cluster.helm("rollback", "mailraft", "1")
    assert len(await cluster.list_ready("node")) == 3
    assert min(counts) == 2

    zones[0]["nodes"] = 2
    await upgrade(cluster, f"--set-json=zones={json.dumps(zones)}")
    await wait_for_members(cluster, 4)
    await cluster.helm("rollback", "mailraft", "1")
    await delete_claim(cluster, "node-zone-1-1")
    await wait_for_members(cluster, 3)
    # The name of the removed node is used again.
    await upgrade(cluster, f"--set-json=zones={json.dumps(zones)}")
    members = await wait_for_members(cluster, 4)
    assert sorted(each.id for each in members) == [1, 2, 3, 5]


async def _scale(cluster: Kubernetes, count: int, *surplus: str) -> None:
    staying = [
        each for each in await cluster.list_ready(*SERVERS) if each.name != "mailraft-node-3"
    ]
    await upgrade(cluster, f"--set=node.replicas={count}")
    for node in surplus:
        await delete_claim(cluster, node)
    await wait_for_members(cluster, count)
    assert set(staying) <= set(await cluster.list_ready(*SERVERS))


async def _refuse_two_nodes(cluster: Kubernetes) -> None:
    await upgrade(cluster, "--set=node.replicas=2", succeeds=False)
    assert "each shard needs 3 replicas" in await cluster.kubectl("logs", "job/mailraft-scale-down")
    await wait_for_members(cluster, 3)


async def _renew(cluster: Kubernetes) -> None:
    """Put in certificates that expire soon, and check that every server gets a renewed one."""
    roles = {
        "node": Role.NODE,
        "router": Role.ROUTER,
        "gateway": Role.GATEWAY,
        "admin": Role.OPERATOR,
        "client-app": Role.SERVICE,
    }
    directory = cluster.directory
    issuer = await cluster.save_secret("mailraft-ca")
    servers = await cluster.list_ready(*SERVERS)
    hosts = [f"mailraft-router.{DOMAIN}"]
    for name, role in roles.items():
        lifetime = dt.timedelta(minutes=10)
        authority.issue(issuer, name, role, hosts=hosts, lasts=lifetime, into=directory)
        files = {"tls.crt": directory / f"{name}.pem", "tls.key": directory / f"{name}.key"}
        data = {file: base64.b64encode(path.read_bytes()).decode() for file, path in files.items()}
        patch = json.dumps({"data": data})
        await cluster.kubectl("patch", f"secret/mailraft-{name}", f"--patch={patch}")
    await cluster.kubectl("create", "job", "renew", "--from=cronjob/mailraft-renewal")
    await cluster.kubectl("wait", "job/renew", "--for=condition=Complete", "--timeout=5m")
    renewed = {}
    for name in roles:
        secret = await cluster.save_secret(f"mailraft-{name}")
        renewed[name] = (secret / "tls.crt").read_text()
        assert renewed[name] != (directory / f"{name}.pem").read_text()
    listeners = {
        "node": ("node", (7400, 9400)),
        "router": ("router", (7400, 9400)),
        "gateway": ("gateway", (1993, 9400)),
        "grpc-gateway": ("node", (7400,)),
    }
    context = await _create_context(cluster)
    for pod in servers:
        name, ports = listeners[pod.component]
        for port in ports:
            address = pod.address, port
            check = partial(asyncio.to_thread, _presents, context, address, renewed[name])
            await wait_until(f"{pod.name}:{port} presents its new certificate", check)
    assert await cluster.list_ready(*SERVERS) == servers


async def _create_context(cluster: Kubernetes) -> ssl.SSLContext:
    certs = await cluster.save_secret("mailraft-auditor")
    context = create_client_context(certs / "ca.crt")
    context.check_hostname = False
    context.load_cert_chain(certs / "tls.crt", certs / "tls.key")
    return context


def _presents(context: ssl.SSLContext, address: tuple[str, int], certificate: str) -> bool:
    with socket.create_connection(address, 30) as plain, context.wrap_socket(plain) as secure:
        return secure.getpeercert(binary_form=True) == ssl.PEM_cert_to_DER_cert(certificate)


async def _roll(cluster: Kubernetes) -> None:
    before = await cluster.list_ready(*SERVERS)
    async with cluster.count_ready_nodes() as counts:
        await upgrade(cluster, "--set=podAnnotations.restarted=once")
    after = await cluster.wait_for_ready(SERVER_PODS, *SERVERS)
    assert {each.uid for each in before}.isdisjoint(each.uid for each in after)
    assert [each for each in before + after if each.restarts] == []
    assert min(counts) == 2


async def _reinstall(cluster: Kubernetes) -> None:
    """Uninstall, and install over the retained volumes with the optional components."""
    await uninstall(cluster)
    await install(cluster, "--set=node.replicas=1", succeeds=False)
    log = await cluster.kubectl("logs", "job/mailraft-scale-down")
    assert "retained volume: mailraft-node-1" in log
    await cluster.helm("uninstall", "mailraft")
    values = json.dumps(OPTIONAL_VALUES)
    await install(cluster, "--wait-for-jobs", TOOLBOX, "--values=-", stdin=values)


async def _use_optional_components(cluster: Kubernetes) -> None:
    mailraft = cluster.run_in_toolbox
    await mailraft("check", "hash")
    await mailraft("account", "create", "alice", "--password-stdin", stdin="secret\n")
    await mailraft("admin", "add", "alice", "--key-file=/etc/mailraft/web-key/key")
    await asyncio.to_thread(_use_services, await _create_context(cluster))


def _use_services(context: ssl.SSLContext) -> None:
    with smtplib.LMTP(f"mailraft-gateway-postfix.{DOMAIN}", 2424, "localhost", timeout=60) as lmtp:
        lmtp.sendmail("bob@example.net", "alice@example.org", b"Subject: Hello\r\n\r\nHello\r\n")
    with imaplib.IMAP4_SSL(f"mailraft-gateway.{DOMAIN}", ssl_context=context, timeout=60) as imap:
        imap.login("alice", "secret")
        assert imap.select() == ("OK", [b"1"])
    with closing(HTTPSConnection(f"mailraft-web.{DOMAIN}", context=context, timeout=60)) as web:
        web.request("GET", "/login")
        assert b'type="password"' in web.getresponse().read()
