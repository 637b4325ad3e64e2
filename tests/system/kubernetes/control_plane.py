"""Runs etcd, the API server, the controller manager and the scheduler in a private network."""

import asyncio
import json
import secrets
from collections import defaultdict
from contextlib import AsyncExitStack
from pathlib import Path

import aiohttp
from tests.system.kubernetes.programs import find_program, kill, run, wait_until

from mailraft.cluster.ops.certs import authority
from mailraft.common.tls_client import create_client_context
from mailraft.wire.server.access import Role

ADDRESS = "10.244.0.1"
PORT = 6443
URL = f"https://{ADDRESS}:{PORT}"
NAMESPACE = "mail"
CORE = f"/api/v1/namespaces/{NAMESPACE}"
CONTROLLERS = (
    "statefulset,deployment,replicaset,job,endpointslice,disruption,garbagecollector,"
    "serviceaccount,root-ca-cert-publisher,persistentvolume-binder,pvc-protection"
)
WATCHED = {
    "pods": CORE,
    "secrets": CORE,
    "configmaps": CORE,
    "services": CORE,
    "persistentvolumeclaims": CORE,
    "endpointslices": f"/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}",
}


class ControlPlane:
    """A control plane, with a current copy of the objects that a worker would watch."""

    def __init__(self, directory: Path, stack: AsyncExitStack) -> None:
        self.objects: dict[str, dict[str, dict]] = defaultdict(dict)
        self._directory = directory
        self._stack = stack
        self._kubeconfig = directory / "kubeconfig"
        # No program may find the configuration of the user's own cluster.
        self._environment = {"HOME": str(directory), "KUBECONFIG": str(self._kubeconfig)}

    async def start(self) -> None:
        """Start the programs, and create a namespace with the policy `restricted`."""
        token = self._write_credentials()
        connector = aiohttp.TCPConnector(ssl=create_client_context(self._directory / "ca.pem"))
        session = aiohttp.ClientSession(
            URL,
            connector=connector,
            headers={"Authorization": f"Bearer {token}"},
            timeout=aiohttp.ClientTimeout(),
            read_bufsize=2**21,
        )
        await self._start("etcd", "--data-dir=etcd", "--heartbeat-interval=200")
        await self._start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--bind-address={ADDRESS}",
            f"--advertise-address={ADDRESS}",
            "--tls-cert-file=server.pem",
            "--tls-private-key-file=server.key",
            "--token-auth-file=tokens",
            "--authorization-mode=RBAC",
            f"--service-account-issuer={URL}",
            "--service-account-key-file=server.pem",
            "--service-account-signing-key-file=server.key",
            "--service-cluster-ip-range=10.96.0.0/16",
            # Only the heartbeats of a kubelet would remove this taint from a worker.
            "--disable-admission-plugins=TaintNodesByCondition",
        )
        self._session = await self._stack.enter_async_context(session)
        await wait_until("the API server is ready", self._is_ready)
        common = (f"--kubeconfig={self._kubeconfig}", "--leader-elect=false", "--secure-port=0")
        await self._start("kube-scheduler", *common)
        await self._start(
            "kube-controller-manager",
            *common,
            f"--controllers={CONTROLLERS}",
            "--root-ca-file=ca.pem",
            "--pvclaimbinder-sync-period=2s",
            # The default directory would be created on the host.
            f"--flex-volume-plugin-dir={self._directory}/plugins",
        )
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        namespace = {"metadata": {"name": NAMESPACE, "labels": labels}}
        await self.request("POST", "/api/v1/namespaces", namespace)

    async def add_worker(self, name: str, zone: str) -> None:
        """Create a Node object to which the scheduler can assign pods."""
        labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": zone}
        capacity = {"cpu": "8", "memory": "32Gi", "pods": "100"}
        worker = {"metadata": {"name": name, "labels": labels}, "status": {"capacity": capacity}}
        await self.request("POST", "/api/v1/nodes", worker)

    async def request(self, method: str, path: str, body: dict, *, tolerated=()) -> dict:
        """Call the API as its administrator, and assert success or a tolerated status."""
        kind = "strategic-merge-patch+json" if method == "PATCH" else "json"
        headers = {"Content-Type": f"application/{kind}"}
        async with self._session.request(method, path, json=body, headers=headers) as response:
            document = await response.json()
        assert response.ok or response.status in tolerated, document
        return document

    async def watch(self, resource: str) -> None:
        """Keep the copy of one kind of object current, until the task is cancelled."""
        path = f"{WATCHED[resource]}/{resource}?watch=1&resourceVersion=0&timeoutSeconds=7200"
        async with self._session.get(path) as response:
            async for line in response.content:
                event = json.loads(line)
                name = event["object"]["metadata"]["name"]
                if event["type"] == "DELETED":
                    del self.objects[resource][name]
                else:
                    self.objects[resource][name] = event["object"]
        raise AssertionError(f"the watch of the {resource} has ended")

    async def helm(self, *arguments: object, **options) -> str:
        """Run helm against this control plane."""
        # Beside the other suites of the release level, a pod can take a minute to start.
        command = (find_program("helm"), *arguments, "--timeout=15m")
        return await run(*command, env=self._environment, **options)

    async def kubectl(self, *arguments: object, **options) -> str:
        """Run kubectl against this control plane."""
        return await run(find_program("kubectl"), *arguments, env=self._environment, **options)

    def _write_credentials(self) -> str:
        authority.ensure(self._directory, [("server", Role.NODE)], hosts=[ADDRESS])
        token = secrets.token_hex()
        (self._directory / "tokens").write_text(f"{token},admin,admin,system:masters\n")
        cluster = {"server": URL, "certificate-authority": str(self._directory / "ca.pem")}
        context = {"cluster": "test", "user": "test", "namespace": NAMESPACE}
        configuration = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": context}],
            "current-context": "test",
        }
        self._kubeconfig.write_text(json.dumps(configuration))
        return token

    async def _start(self, name: str, *arguments: str) -> None:
        with (self._directory / f"{name}.log").open("w") as log:
            process = await asyncio.create_subprocess_exec(
                find_program(name),
                *arguments,
                cwd=self._directory,
                env=self._environment,
                stdout=log,
                stderr=log,
            )
        self._stack.push_async_callback(kill, process)

    async def _is_ready(self) -> bool:
        try:
            async with self._session.get("/readyz") as response:
                return response.ok
        except aiohttp.ClientError:
            return False
