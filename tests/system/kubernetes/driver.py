"""Takes the place of kubelets, a storage driver and kube-proxy beside a real control plane."""

import asyncio
import ipaddress
import os
from collections.abc import AsyncIterator, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from tests.system.kubernetes.control_plane import ADDRESS, WATCHED, ControlPlane
from tests.system.kubernetes.network import ClusterDns, ServiceProxy, create_bridge
from tests.system.kubernetes.pod_process import PodProcess
from tests.system.kubernetes.volumes import provision, publish, read_secret

WORKER_ZONES = "abcabc"


class PodDriver:
    """Starts every scheduled Pod. `pods` has all that have ever run, oldest first."""

    def __init__(self, plane: ControlPlane, directory: Path, group: asyncio.TaskGroup) -> None:
        self.plane = plane
        self.pods: list[PodProcess] = []
        self.fewest_ready_nodes = 0
        self._directory = directory
        self._group = group
        self._tasks: list[asyncio.Task] = []
        self._seen_uids: set[str] = set()
        self._proxy = ServiceProxy(plane)

    def list_ready(self, *components: str) -> list[PodProcess]:
        """Return the pods of some components that are ready and are not being deleted."""
        ready = [each for each in self.pods if each.is_ready and not each.is_deleted]
        return [each for each in ready if each.component in components]

    def read_last_log(self, component: str) -> str:
        """Return the log of the newest pod of a component."""
        return [each for each in self.pods if each.component == component][-1].log.read_text()

    def mount_secret(self, name: str) -> Path:
        """Write the current files of a Secret to its directory, and return that directory."""
        directory = self._directory / "secrets" / name
        publish(directory, read_secret(self.plane, name))
        return directory

    def start(self) -> None:
        """Start to follow the API server."""
        for resource in WATCHED:
            self._spawn(self.plane.watch(resource))
        self._spawn(self._synchronize())

    def stop(self) -> None:
        """Kill all pods."""
        self._proxy.close()
        for task in self._tasks:
            task.cancel()

    def _spawn(self, coroutine: Coroutine) -> None:
        self._tasks.append(self._group.create_task(coroutine))

    async def _synchronize(self) -> None:
        while True:
            await self._proxy.synchronize()
            for claim in list(self.plane.objects["persistentvolumeclaims"].values()):
                if self._mark_seen(claim):
                    await provision(self.plane, claim)
            for pod in self.plane.objects["pods"].values():
                if "nodeName" in pod["spec"] and self._mark_seen(pod):
                    address = ipaddress.ip_address(ADDRESS) + len(self.pods) + 1
                    process = PodProcess(self.plane, pod, str(address), self._directory)
                    self.pods.append(process)
                    self._spawn(process.run())
            self.fewest_ready_nodes = min(self.fewest_ready_nodes, len(self.list_ready("node")))
            await asyncio.sleep(0.2)

    def _mark_seen(self, stored: dict) -> bool:
        """Remember an object, and return whether it is new."""
        is_new = stored["metadata"]["uid"] not in self._seen_uids
        self._seen_uids.add(stored["metadata"]["uid"])
        return is_new


@asynccontextmanager
async def run_kubernetes(directory: Path) -> AsyncIterator[PodDriver]:
    """Run a control plane with six workers in three zones. The test needs a private network."""
    print(f"\nThe logs of the pods and the control plane are in {directory}")
    os.umask(0o022)
    await create_bridge()
    async with AsyncExitStack() as stack:
        plane = ControlPlane(directory / "control-plane", stack)
        for address in ("127.0.0.1", ADDRESS):
            transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(
                lambda: ClusterDns(plane), local_addr=(address, 53)
            )
            stack.callback(transport.close)
        await plane.start()
        for number, zone in enumerate(WORKER_ZONES):
            await plane.add_worker(f"worker-{number}", zone)
        group = await stack.enter_async_context(asyncio.TaskGroup())
        driver = PodDriver(plane, directory, group)
        stack.callback(driver.stop)
        driver.start()
        yield driver
