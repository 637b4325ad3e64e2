"""Drains and loses workers and volumes under real kubelets, while mail arrives."""

import pytest
from tests.system.kubernetes.kubelets import Kubernetes, Pod, in_kubernetes
from tests.system.kubernetes.operations import (
    SERVER_PODS,
    SERVERS,
    TOOLBOX,
    install,
    prepare_deliveries,
    wait_for_health,
    wait_for_members,
)
from tests.system.kubernetes.programs import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]


@in_kubernetes
async def test_no_mail_is_lost_with_a_worker_or_a_volume(cluster: Kubernetes):
    """Each step leaves a healthy cluster of three nodes."""
    await install(cluster, TOOLBOX)
    async with await prepare_deliveries(cluster) as deliveries:
        await deliveries.measure("install", wait_for_members(cluster, 3))
        await deliveries.measure("drain a worker", _drain(cluster))
        await deliveries.measure("reuse a node's address", _reuse_address(cluster))
        await deliveries.measure("lose a volume", _lose_volume(cluster))
        await deliveries.stop()
    await deliveries.audit()
    async with deliveries:
        await deliveries.measure("lose a worker", _lose_worker(cluster))
        await deliveries.stop()
    # A Service sends connections to the pods of a dead worker until Kubernetes has noticed it.
    await deliveries.audit(may_have_failed=True)


async def _find_node(cluster: Kubernetes, number: int) -> Pod:
    return Pod.parse(await cluster.get("pod", f"mailraft-node-{number}"))


async def _wait_for_recovery(cluster: Kubernetes) -> None:
    await cluster.wait_for_ready(SERVER_PODS + 1, *SERVERS, "toolbox")
    await wait_for_health(cluster)
    await wait_for_members(cluster, 3)


async def _drain(cluster: Kubernetes) -> None:
    worker = (await _find_node(cluster, 0)).worker
    await cluster.kubectl("drain", worker, "--delete-emptydir-data", "--timeout=10m")
    await _wait_for_recovery(cluster)
    assert (await _find_node(cluster, 0)).worker != worker
    await cluster.kubectl("uncordon", worker)


async def _reuse_address(cluster: Kubernetes) -> None:
    """Give a node's address to a gateway for the gRPC API, while the DNS still has it."""
    node = await _find_node(cluster, 1)
    others = [each["metadata"]["name"] for each in await cluster.get("nodes")]
    others.remove(node.worker)
    await cluster.kubectl("cordon", node.worker, *others)
    await cluster.kubectl("delete", "pod", node.name)
    cluster.choose_next_address(node.worker, node.address)
    # A pod that names its worker needs no scheduler, so it starts there before the node does.
    pinned = f'{{"spec": {{"template": {{"spec": {{"nodeName": "{node.worker}"}}}}}}}}'
    await cluster.kubectl("patch", "deployment/mailraft-grpc-gateway", f"--patch={pinned}")

    async def has_taken_address() -> bool:
        return node.address in [each.address for each in await cluster.list_ready("grpc-gateway")]

    await wait_until("a gateway has the address of the node", has_taken_address)
    await cluster.kubectl("uncordon", node.worker, *others)
    await _wait_for_recovery(cluster)
    assert await has_taken_address()
    for number in range(3):
        await cluster.run_in_toolbox("check", "safe-to-stop", f"mailraft-node-{number}")
    unpinned = '{"spec": {"template": {"spec": {"nodeName": null}}}}'
    await cluster.kubectl("patch", "deployment/mailraft-grpc-gateway", f"--patch={unpinned}")
    await cluster.kubectl("rollout", "status", "deployment/mailraft-grpc-gateway")


async def _replace_volume(cluster: Kubernetes, node: Pod) -> None:
    claim = f"pvc/data-{node.name}"
    lost_uid = (await cluster.get(claim))["metadata"]["uid"]
    await cluster.kubectl(
        "delete", claim, f"pod/{node.name}", "--ignore-not-found", "--timeout=10m"
    )
    await _wait_for_recovery(cluster)
    assert (await cluster.get(claim))["metadata"]["uid"] != lost_uid


async def _lose_volume(cluster: Kubernetes) -> None:
    await _replace_volume(cluster, await _find_node(cluster, 0))


async def _lose_worker(cluster: Kubernetes) -> None:
    node = await _find_node(cluster, 2)
    await cluster.power_off(node.worker)
    await cluster.kubectl("delete", "node", node.worker)
    await _replace_volume(cluster, node)
