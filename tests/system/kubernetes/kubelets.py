"""Runs a test inside a new cluster of cluster.sh, and gives it the tools of an operator."""

import asyncio
import base64
import functools
import ipaddress
import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from tests.system.kubernetes.programs import build_search_path, run, wait_until

WORKERS = 4
NAMESPACE = "mail"
DOMAIN = f"{NAMESPACE}.svc.cluster.local"
_SCRIPT = Path(__file__).with_name("cluster.sh")
_STATE_VARIABLE = "KUBERNETES_STATE"


class Pod(NamedTuple):
    """What the tests need to know about a pod."""

    name: str
    uid: str
    component: str
    worker: str
    address: str
    is_ready: bool
    restarts: int

    @classmethod
    def parse(cls, pod: dict[str, Any]) -> Pod:
        metadata = pod["metadata"]
        status = pod["status"]
        conditions = {each["type"]: each["status"] for each in status.get("conditions", ())}
        return cls(
            name=metadata["name"],
            uid=metadata["uid"],
            component=metadata["labels"]["app.kubernetes.io/component"],
            worker=pod["spec"].get("nodeName", ""),
            address=status.get("podIP", ""),
            is_ready=conditions.get("Ready") == "True" and "deletionTimestamp" not in metadata,
            restarts=sum(each["restartCount"] for each in status.get("containerStatuses", ())),
        )


class Kubernetes:
    """The cluster in whose network this process runs."""

    def __init__(self, state: Path, directory: Path) -> None:
        self.directory = directory
        self._state = state

    async def helm(self, *arguments: object, **options: Any) -> str:
        """Run helm."""
        # Beside the other suites of the release level, a pod can take a minute to start.
        return await run("helm", *arguments, "--timeout=15m", **options)

    async def kubectl(self, *arguments: object, **options: Any) -> str:
        """Run kubectl."""
        return await run("kubectl", *arguments, **options)

    async def get(self, *arguments: str) -> Any:
        """Return an object, or a list of them."""
        document = json.loads(await self.kubectl("get", *arguments, "--output=json"))
        return document.get("items", document)

    async def list_pods(self, *components: str) -> list[Pod]:
        """Return the pods of some components."""
        pods = map(Pod.parse, await self.get("pods"))
        return [each for each in pods if each.component in components]

    async def list_ready(self, *components: str) -> list[Pod]:
        """Return the pods of some components that are ready and are not being deleted."""
        return [each for each in await self.list_pods(*components) if each.is_ready]

    async def wait_for_ready(self, count: int, *components: str) -> list[Pod]:
        """Wait until some components have exactly so many pods, and all of them are ready."""

        async def list_if_ready() -> list[Pod]:
            pods = await self.list_pods(*components)
            return pods if len(pods) == count and all(each.is_ready for each in pods) else []

        return await wait_until(f"{count} pods of {components} are ready", list_if_ready)

    @asynccontextmanager
    async def count_ready_nodes(self) -> AsyncIterator[set[int]]:
        """Yield a set that receives each number of ready nodes that occurs during the block."""
        counts = set()

        async def count() -> None:
            while True:
                counts.add(len(await self.list_ready("node")))
                await asyncio.sleep(1)

        async with asyncio.TaskGroup() as group:
            counting = group.create_task(count())
            yield counts
            counting.cancel()

    async def save_secret(self, name: str) -> Path:
        """Write the current files of a Secret to a directory of its own, and return that."""
        directory = self.directory / "secrets" / name
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        for file, content in (await self.get("secret", name))["data"].items():
            partial = directory / f"{file}.new"
            partial.touch(0o600)
            partial.write_bytes(base64.b64decode(content))
            partial.replace(directory / file)
        return directory

    async def run_in_toolbox(self, *arguments: str, **options: Any) -> str:
        """Run a command of mailraft in the toolbox."""
        toolbox = ("exec", "--stdin", "deployment/mailraft-toolbox", "--")
        return await self.kubectl(*toolbox, "mailraft", *arguments, **options)

    async def power_off(self, worker: str) -> None:
        """End all processes of a worker at once."""
        await run(_SCRIPT, self._state, "power-off", worker.removeprefix("worker-"))

    def choose_next_address(self, worker: str, address: str) -> None:
        """Make a worker give a free address to its next pod, as other network plugins do."""
        path = self._state / worker / "lib/cni/networks/pods/last_reserved_ip.0"
        path.write_text(str(ipaddress.ip_address(address) - 1), "ascii")


def in_kubernetes(test):
    """Decorate an async test that takes a Kubernetes. The test runs again inside that cluster."""

    async def run_test(tmp_path: Path, request: pytest.FixtureRequest) -> None:
        if state := os.environ.get(_STATE_VARIABLE):
            await test(Kubernetes(Path(state), tmp_path))
        else:
            name = f"{test.__code__.co_filename}::{test.__name__}"
            _run_in_new_cluster(name, request.getfixturevalue("images"), tmp_path)

    functools.update_wrapper(run_test, test, ("__module__", "__name__", "__doc__"))
    del run_test.__wrapped__  # pytest would take the fixtures from that function.
    return run_test


def _run_in_new_cluster(test: str, images: Path, directory: Path) -> None:
    state = directory / "state"
    print(f"\nThe logs of the control plane, the workers and the pods are in {state}", flush=True)
    environment = {k: v for k, v in os.environ.items() if not k.lower().endswith("_proxy")}
    environment |= {"PATH": build_search_path(), _STATE_VARIABLE: str(state)}
    control = functools.partial(subprocess.run, env=environment)
    options = ("-q", "--capture=no", "--tb=short", f"--basetemp={directory}/t")
    try:
        control([_SCRIPT, state, "up", images, str(WORKERS)], check=True)
        result = control([_SCRIPT, state, "run", sys.executable, "-m", "pytest", *options, test])
    finally:
        control([_SCRIPT, state, "down"], check=True)
        # Each worker has its own copy of the images.
        subprocess.run(["rm", "-rf", *state.glob("worker-*/lib/containerd")], check=True)
    if result.returncode:
        pytest.fail("the test failed in its cluster; see the captured output", pytrace=False)
