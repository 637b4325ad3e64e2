"""Another mailraft checkout as a peer, for `AGAINST=TREE`.

TREE needs its own .venv (`make venv`). This module also runs under that tree's interpreter. There
it starts a cluster, describes it in one line of JSON, restarts the gateway for each line of
standard input, and exits when standard input is closed.
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Sequence
from pathlib import Path
from subprocess import PIPE
from typing import Any

from bench.compare.interface import Address, PeerServer, read_output
from bench.compare.mailraft_server import TREE, MailraftServer, describe_core, verify_stored
from bench.figures import ROOT

OTHER_TREE = "there"


class OtherTree(PeerServer):
    """Runs a cluster from another mailraft checkout in a child process.

    `options` are the keyword arguments of MailraftServer.
    """

    name = OTHER_TREE

    def __init__(self, tree: Path, **options: Any) -> None:
        self._tree, self._options = tree.resolve(), options
        self.python = str(self._tree / ".venv" / "bin" / "python")
        self.title = f"mailraft of {self._tree.name}"
        self._process: asyncio.subprocess.Process | None = None
        self._cluster: dict[str, Any] = {}

    def describe(self) -> str:
        details = [describe_core(self.python)]
        if (self._tree / ".git").exists():  # Otherwise git would describe an enclosing checkout.
            details += read_output("git", "-C", str(self._tree), "describe", "--always", "--dirty")
        if Path(self.python).resolve() != Path(sys.executable).resolve():
            details.append("with another Python interpreter")
        return f"{self.title} ({', '.join(details)})"

    def missing(self) -> str:
        return "" if Path(self.python).exists() else f"{self.python} (make venv)"

    async def start(self, directory: Path) -> None:
        self._process = await asyncio.create_subprocess_exec(
            *(self.python, "-m", "bench.compare.other_tree", directory, json.dumps(self._options)),
            cwd=ROOT,
            stdin=PIPE,
            stdout=PIPE,
        )
        await self._read_description()
        if Path(self._cluster["tree"]) != self._tree:
            raise RuntimeError(f"{self.python} imports mailraft from {self._cluster['tree']}")

    async def restart_gateway(self) -> None:
        assert self._process is not None
        assert self._process.stdin is not None
        self._process.stdin.write(b"\n")
        await self._read_description()

    async def _read_description(self) -> None:
        assert self._process is not None
        assert self._process.stdout is not None
        line = await self._process.stdout.readline()
        if not line:
            raise RuntimeError(f"the cluster of {self._tree} has exited; see its output above")
        self._cluster = json.loads(line)

    async def stop(self) -> None:
        if self._process is not None and self._process.stdin is not None:
            self._process.stdin.close()
            await self._process.wait()

    async def has_backlog(self) -> bool:
        from bench.compare import search_index  # Only the measuring process can import it.

        return await search_index.has_backlog(self.address["metrics"])

    async def verify(self, accounts: int, messages: int) -> None:
        from bench.compare import search_index  # Only the measuring process can import it.

        await verify_stored(self.address, messages)
        await search_index.verify(self.address["metrics"], messages)

    @property
    def address(self) -> Address:
        return dict(self._cluster["address"])

    def node_pids(self) -> Sequence[int]:
        return list(self._cluster["node_pids"])

    def pids(self) -> Sequence[int]:
        # The process that supervises the cluster is not a server, and is not counted for this tree.
        return list(self._cluster["pids"])


async def serve(directory: Path, options: dict[str, Any]) -> None:
    server = MailraftServer(**options)
    try:
        await server.start(directory)
        while True:
            pids = {"pids": server.pids(), "node_pids": server.node_pids()}
            print(json.dumps({"tree": str(TREE), "address": server.address, **pids}), flush=True)
            if not await asyncio.to_thread(sys.stdin.readline):
                return
            await server.restart_gateway()
    finally:
        await server.stop()


if __name__ == "__main__":
    asyncio.run(serve(Path(sys.argv[1]), json.loads(sys.argv[2])))
