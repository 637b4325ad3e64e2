"""Finds and runs the programs of the suite."""

import asyncio
import os
import shutil
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
CHART = ROOT / "deploy/helm/mailraft"
CLUSTER_SCRIPT = Path(__file__).with_name("cluster.sh")
IMAGE = "localhost/mailraft"


def build_search_path() -> str:
    """Return a PATH that begins with KUBERNETES_BIN, or skip the test if that is not set."""
    if not os.environ.get("KUBERNETES_BIN"):
        pytest.skip("KUBERNETES_BIN is not set")
    directory = Path(os.environ["KUBERNETES_BIN"]).absolute()
    network_plugins = directory.parent / "lib/cni"
    return os.pathsep.join(map(str, (directory, network_plugins, os.environ["PATH"])))


def find_program(name: str) -> str:
    """Return the path of a program."""
    path = shutil.which(name, path=build_search_path())
    assert path, f"{name} is neither in KUBERNETES_BIN nor on PATH; see CONTRIBUTING.md"
    return path


async def run(*command: object, succeeds: bool = True, stdin: str = "", **options) -> str:
    """Run a program, assert its outcome, and return its output, or its errors if it has failed."""
    pipe = subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        *map(str, command), stdin=pipe, stdout=pipe, stderr=pipe, **options
    )
    try:
        output, errors = await process.communicate(stdin.encode())
    finally:
        await kill(process)
    assert (process.returncode == 0) == succeeds, f"{command}: {(output + errors).decode()}"
    return (output if succeeds else errors).decode()


async def kill(process: asyncio.subprocess.Process) -> None:
    """Kill a process unless it has exited, and wait for it."""
    with suppress(ProcessLookupError):
        process.kill()
    await process.wait()


async def wait_until(description: str, condition: Callable, timeout_s: float = 600):
    """Return the first true result of a function, which may be asynchronous."""
    deadline = time.monotonic() + timeout_s
    while True:
        result = condition()
        if asyncio.iscoroutine(result):
            result = await result
        if result:
            return result
        assert time.monotonic() < deadline, f"timed out waiting until {description}"
        await asyncio.sleep(1)
