"""Helpers that run the `mailraft` command as a subprocess against a local cluster."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

from mailraft.cluster.local.cluster import LocalCluster

DEADLINE_S = 300.0
COMMAND = (sys.executable, "-P", "-m", "mailraft.cluster.cli")


def build_connection_options(cluster: LocalCluster) -> tuple[str, ...]:
    """Return the command-line options that connect to `cluster`."""
    return ("--server", cluster.router_address, "--certs", str(cluster.certs_folder))


async def run(
    *arguments: str, expect: int = 0, directory: Path | None = None, stdin: str = ""
) -> str:
    """Run the command and return its stdout, plus its stderr if a failure is expected.

    Fail if the exit status is not `expect`.
    """
    result = await _run_process(*arguments, expect=expect, directory=directory, stdin=stdin)
    return (result.stdout + result.stderr if expect else result.stdout).decode()


async def run_json(*arguments: str, expect: int = 0) -> Any:
    """Run the command with `-o json` and return the parsed output."""
    return json.loads((await _run_process(*arguments, "-o", "json", expect=expect)).stdout)


async def _run_process(
    *arguments: str, expect: int, directory: Path | None = None, stdin: str = ""
) -> subprocess.CompletedProcess[bytes]:
    result = await asyncio.to_thread(
        subprocess.run,
        (*COMMAND, *arguments),
        check=False,
        capture_output=True,
        timeout=DEADLINE_S,
        cwd=directory,
        input=stdin.encode(),
    )
    assert result.returncode == expect, (result.stdout + result.stderr).decode()
    return result


class BackgroundCommand:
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

    def terminate(self) -> int:
        """Send SIGTERM, as systemd does, and return the exit status."""
        self._process.terminate()
        return self._process.wait(DEADLINE_S)

    def kill(self) -> None:
        """Kill the process with SIGKILL, to simulate a crash."""
        self._process.kill()
        self._process.wait()
