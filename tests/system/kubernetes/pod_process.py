"""Runs one Pod as a local process, probes it, and reports its status to the API server."""

import asyncio
import copy
import subprocess
import time
from contextlib import closing, suppress
from pathlib import Path

from tests.system.kubernetes import pod_command
from tests.system.kubernetes.control_plane import CORE, ControlPlane
from tests.system.kubernetes.network import connect_pod
from tests.system.kubernetes.programs import kill, run
from tests.system.kubernetes.volumes import MissingObjectError, PodVolumes

TICK_S = 0.5
RESTART_DELAY_S = 10.0
# The API server gives these for a pod that is gone, or was replaced by one of the same name.
_POD_IS_GONE = (404, 409, 422)


class PodProcess:
    """The life of a Pod, from its scheduling to its deletion."""

    def __init__(self, plane: ControlPlane, pod: dict, address: str, directory: Path) -> None:
        self.name = pod["metadata"]["name"]
        self.component = pod["metadata"]["labels"]["app.kubernetes.io/component"]
        self.address = address
        self.is_ready = False
        self.exit_statuses: list[int] = []
        self.process: asyncio.subprocess.Process | None = None
        self._plane = plane
        self._uid = pod["metadata"]["uid"]
        self._pod = copy.deepcopy(pod)
        self._pod["status"]["podIP"] = address
        [self._container] = pod["spec"]["containers"]
        assert "initContainers" not in pod["spec"], "the driver does not support init containers"
        own = directory / "pods" / f"{self.name}-{address}"
        self.log = own / "log"
        self._root = own / "root"
        self._volumes = PodVolumes(plane, self._pod, own / "volumes", directory / "storage")
        self._environment = pod_command.build_environment(self._pod)
        pod_command.create_root(self._root, self._pod)
        self.log.touch()

    @property
    def is_deleted(self) -> bool:
        """Whether the deletion of the Pod has begun."""
        metadata = self._plane.objects["pods"].get(self.name, {}).get("metadata", {})
        return metadata.get("uid") != self._uid or "deletionTimestamp" in metadata

    async def execute(self, *command: str, **options) -> str:
        """Run another command in the pod, as `kubectl exec` does, and return its output."""
        return await run(*self._build_prefix(), *command, env=self._environment, **options)

    async def run(self) -> None:
        """Run the container as its restart policy says, and finally confirm the deletion."""
        self._network = await asyncio.create_subprocess_exec(
            "unshare", "--net", "sh", "-c", "echo; exec sleep infinity", stdout=subprocess.PIPE
        )
        try:
            await self._network.stdout.readline()
            await connect_pod(self._network.pid, self.address)
            await self._run_until_finished()
        finally:
            await kill(self._network)
        status = self.exit_statuses[-1] if self.exit_statuses else 1
        await self._report(
            "Failed" if status else "Succeeded", {"terminated": {"exitCode": status}}
        )
        await self._wait_for_deletion(float("inf"))
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self._uid}}
        path = f"{CORE}/pods/{self.name}"
        await self._plane.request("DELETE", path, options, tolerated=_POD_IS_GONE)

    async def _run_until_finished(self) -> None:
        while not self.is_deleted:
            try:
                await self._volumes.synchronize()
            except MissingObjectError:
                await asyncio.sleep(TICK_S)
                continue
            await self._run_container()
            if self._pod["spec"]["restartPolicy"] == "Never":
                return
            await self._report("Running", {"waiting": {"reason": "CrashLoopBackOff"}})
            await self._wait_for_deletion(RESTART_DELAY_S)

    async def _run_container(self) -> None:
        with self.log.open("a") as log:
            self.process = await asyncio.create_subprocess_exec(
                *self._build_prefix(),
                *self._container.get("command", pod_command.ENTRYPOINT),
                *self._container.get("args", ()),
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        try:
            is_ready = "readinessProbe" not in self._container
            await self._report("Running", {"running": {}}, is_ready=is_ready)
            async with asyncio.TaskGroup() as tasks:
                probes = tasks.create_task(self._run_probes())
                while self.process.returncode is None and not self.is_deleted:
                    await asyncio.sleep(TICK_S)
                    with suppress(MissingObjectError):
                        await self._volumes.synchronize()
                probes.cancel()
            await self._terminate()
        finally:
            await kill(self.process)
        self.exit_statuses.append(self.process.returncode)

    async def _terminate(self) -> None:
        if self.process.returncode is not None:
            return
        with suppress(TimeoutError, ProcessLookupError):
            async with asyncio.timeout(self._pod["spec"]["terminationGracePeriodSeconds"]):
                if lifecycle := self._container.get("lifecycle"):
                    await asyncio.sleep(lifecycle["preStop"]["sleep"]["seconds"])
                self.process.terminate()
                await self.process.wait()

    async def _run_probes(self) -> None:
        if "readinessProbe" not in self._container:
            return
        await self._probe_until("startupProbe", passes=True)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._follow_readiness())
            await self._probe_until("livenessProbe", passes=False)
            raise AssertionError(f"{self.name} has failed its liveness probe")

    async def _follow_readiness(self) -> None:
        while True:
            await self._probe_until("readinessProbe", passes=not self.is_ready)
            await self._report("Running", {"running": {}}, is_ready=not self.is_ready)

    async def _probe_until(self, kind: str, *, passes: bool) -> None:
        probe = self._container[kind]
        threshold = probe["successThreshold" if passes else "failureThreshold"]
        count = 0
        while True:
            count = count + 1 if await self._probe(probe) == passes else 0
            if count == threshold:
                return
            await asyncio.sleep(probe["periodSeconds"])

    async def _probe(self, probe: dict) -> bool:
        ports = {each["name"]: each["containerPort"] for each in self._container["ports"]}
        target = probe["httpGet"]
        with suppress(OSError):
            async with asyncio.timeout(probe["timeoutSeconds"]):
                reader, writer = await asyncio.open_connection(self.address, ports[target["port"]])
                with closing(writer):
                    writer.write(f"GET {target['path']} HTTP/1.0\r\n\r\n".encode())
                    return (await reader.read()).split()[1:2] == [b"200"]
        return False

    async def _report(self, phase: str, state: dict, *, is_ready: bool = False) -> None:
        self.is_ready = is_ready
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        container = {
            "name": self._container["name"],
            "image": self._container["image"],
            "ready": is_ready,
            "state": state,
        }
        status = {
            "phase": phase,
            "podIP": self.address,
            "conditions": [{"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}],
            "containerStatuses": [container],
        }
        patch = {"metadata": {"uid": self._uid}, "status": status}
        path = f"{CORE}/pods/{self.name}/status"
        await self._plane.request("PATCH", path, patch, tolerated=_POD_IS_GONE)

    async def _wait_for_deletion(self, timeout_s: float) -> None:
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            if self.is_deleted:
                return
            await asyncio.sleep(TICK_S)

    def _build_prefix(self) -> list[str]:
        volumes = self._volumes.paths
        return pod_command.build_prefix(self._pod, self._root, volumes, self._network.pid)
