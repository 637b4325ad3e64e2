"""Helpers that run the `mailraft` command as a subprocess against a local cluster."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

from mailraft.cluster.ops.local.cluster import LocalCluster

DEADLINE_S = 300.0
COMMAND = (sys.executable, "-P", "-m", "mailraft.cluster.cli")


def where(cluster: LocalCluster) -> tuple[str, ...]:
    """Return the command-line options that connect to `cluster`."""
    return ("--server", cluster.router_address, "--certs", str(cluster.certs_folder))


async def run(*arguments: str, expect: int = 0, folder: Path | None = None, typed: str = "") -> str:
    """Run the command and return its stdout, plus its stderr if a failure is expected.

    Fail if the exit status is not `expect`.
    """
    done = await _done(*arguments, expect=expect, folder=folder, typed=typed)
    return (done.stdout + done.stderr if expect else done.stdout).decode()


async def told(*arguments: str, expect: int = 0) -> Any:
    """Run the command with `-o json` and return the parsed output."""
    return json.loads((await _done(*arguments, "-o", "json", expect=expect)).stdout)


async def _done(
    *arguments: str, expect: int, folder: Path | None = None, typed: str = ""
) -> subprocess.CompletedProcess[bytes]:
    done = await asyncio.to_thread(
        subprocess.run,
        (*COMMAND, *arguments),
        check=False,
        capture_output=True,
        timeout=DEADLINE_S,
        cwd=folder,
        input=typed.encode(),
    )
    assert done.returncode == expect, (done.stdout + done.stderr).decode()
    return done


class Background:
    """A `mailraft` command that runs until it is killed and writes its output to `log`."""

    def __init__(self, log: Path, *arguments: str) -> None:
        with log.open("wb") as file:
            self._process = subprocess.Popen(
                (*COMMAND, *arguments), stdout=file, stderr=subprocess.STDOUT
            )
        self.log = log

    @property
    def running(self) -> bool:
        return self._process.poll() is None

    def kill(self) -> None:
        """Kill the process with SIGKILL, to simulate a crash."""
        self._process.kill()
        self._process.wait()
