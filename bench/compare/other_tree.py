"""Another mailraft checkout as a peer, for `make compare AGAINST=TREE`.

TREE needs its own .venv (`make venv`). This module runs under that tree's interpreter, starts a
cluster, prints its address, and exits when standard input is closed.
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Sequence
from pathlib import Path
from subprocess import PIPE

from bench.compare.interface import Address
from bench.compare.mailraft_peer import MailraftServer
from bench.figures import ROOT


class OtherTree:
    """Runs a cluster from another mailraft checkout in a child process."""

    name = "there"

    def __init__(self, tree: Path) -> None:
        self.title = f"mailraft of {tree.name}"
        self._python = tree.resolve() / ".venv" / "bin" / "python"
        self.version_command: Sequence[str] = ("git", "-C", str(tree), "describe", "--always")
        self._process: asyncio.subprocess.Process | None = None
        self.address: Address = {}

    def missing(self) -> str:
        return "" if self._python.exists() else str(self._python)

    async def start(self, directory: Path) -> None:
        self._process = await asyncio.create_subprocess_exec(
            *(self._python, "-m", "bench.compare.other_tree", directory / "cluster"),
            cwd=ROOT,
            stdin=PIPE,
            stdout=PIPE,
        )
        assert self._process.stdout is not None
        self.address = {
            **json.loads(await self._process.stdout.readline()),
            "python": str(self._python),
        }

    async def stop(self) -> None:
        if self._process is not None and self._process.stdin is not None:
            self._process.stdin.close()
            await self._process.wait()

    async def settle(self) -> None:
        """Do nothing, because the caller waits for compaction by observing the disk."""

    def pids(self) -> Sequence[int]:
        assert self._process is not None
        return [self._process.pid]


async def serve(directory: Path) -> None:
    server = MailraftServer()
    try:
        await server.start(directory)
        print(json.dumps(server.address), flush=True)
        await asyncio.to_thread(sys.stdin.read)
    finally:
        await server.stop()


if __name__ == "__main__":
    asyncio.run(serve(Path(sys.argv[1])))
