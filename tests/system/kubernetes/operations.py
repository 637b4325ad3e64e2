"""The steps of docs/kubernetes.md that several tests take."""

import asyncio
from pathlib import Path

from tests.system.kubernetes.deliveries import ROUTER, Deliveries
from tests.system.kubernetes.kubelets import Kubernetes
from tests.system.kubernetes.programs import CHART, IMAGE, wait_until

from mailraft.cluster.ops.operator import AdminClient
from mailraft.v1 import cluster_pb2
from mailraft.wire.credentials import Credentials

SERVERS = ("node", "router", "gateway", "grpc-gateway")
SERVER_PODS = 9  # This is their number in a default installation.
TOOLBOX = "--set=toolbox.enabled=true"


async def install(cluster: Kubernetes, *options: str, chart: Path = CHART, **outcome) -> None:
    """Install a chart, and wait until its pods are ready."""
    image = f"--set=image.repository={IMAGE}"
    await cluster.helm("install", "mailraft", chart, "--wait", image, *options, **outcome)


async def upgrade(cluster: Kubernetes, *options: str, **outcome) -> None:
    """Upgrade to this chart with further values."""
    arguments = ("mailraft", CHART, "--wait", "--reset-then-reuse-values")
    await cluster.helm("upgrade", *arguments, *options, **outcome)


async def uninstall(cluster: Kubernetes) -> None:
    """Uninstall, and wait until the pods are gone."""
    await cluster.helm("uninstall", "mailraft", "--wait", "--cascade=foreground")


async def prepare_deliveries(cluster: Kubernetes) -> Deliveries:
    """Create the accounts, and return the senders of a service."""
    deliveries = Deliveries(await cluster.save_secret("mailraft-client-app"))
    await deliveries.create_accounts()
    return deliveries


async def wait_for_members(cluster: Kubernetes, count: int) -> list[cluster_pb2.Node]:
    """Return the members when there are as many as pods, and each has replicas."""
    pods = await cluster.wait_for_ready(count, "node")
    assert len({each.worker for each in pods}) == count
    credentials = Credentials(await cluster.save_secret("mailraft-admin"), "admin")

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
        return await wait_until(f"{count} nodes have replicas", list_settled_members)


async def wait_for_health(cluster: Kubernetes) -> None:
    """Wait until `mailraft check health` passes in the toolbox."""
    loop = "until mailraft check health; do sleep 3; done"
    await cluster.kubectl(
        "exec", "deployment/mailraft-toolbox", "--", "timeout", "600", "sh", "-c", loop
    )


async def delete_claim(cluster: Kubernetes, node: str) -> None:
    """Check that the chart has kept the volume claim of a removed node, and delete it."""
    name = f"data-mailraft-{node}"
    claim = await cluster.get("pvc", name)
    assert "deletionTimestamp" not in claim["metadata"]
    await cluster.kubectl("delete", "pvc", name, "--timeout=3m")
