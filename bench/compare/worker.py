"""The process that runs one peer's client: python -m bench.compare.worker PEER.

It first lists its workloads. It then reads one JSON request per line and writes one response per
line until standard input is closed. The requests are {"open": ADDRESS, "fill": FILL}, {"run": WORK,
"seconds": S}, {"run": WORK, "units": N} and {"disconnect": true}.
"""

from __future__ import annotations

import asyncio
import gc
import json
import os
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Sequence
from dataclasses import asdict
from importlib import import_module
from pathlib import Path
from typing import Any

import uvloop

from bench.compare import message_source
from bench.compare.interface import Address, Fill, PeerClient
from bench.compare.mail_protocols import ProtocolClient
from bench.figures import ROOT
from bench.harness import WorkloadResult, run, run_units

# The modules and classes of each peer's clients. A worker imports only its own.
_GRPC, _PROTOCOLS = ("mailraft_peer", "MailraftClient"), ("mail_protocols", "ProtocolClient")
CLIENTS = {
    "mailraft": [_GRPC, _PROTOCOLS],
    "mailraft-tls": [_GRPC],
    "no-index": [("mailraft_peer", "NoIndexClient")],
    "on-demand": [_GRPC],
    "there": [_GRPC, _PROTOCOLS],
    "etcd": [("etcd", "EtcdClient")],
    "postgres": [("postgres", "PostgresClient")],
    "nats": [("nats_jetstream", "NatsClient")],
    "dovecot": [("dovecot", "DovecotClient")],
    "dovecot-dsync": [_PROTOCOLS],
    "dovecot-fts": [_PROTOCOLS],
}
LINE_BYTES_MAX = 1024 * 1024
STOP_DEADLINE_S = 10.0


class Worker:
    """The parent's handle of a worker process that runs one peer's client."""

    def __init__(self, peer: str, python: str) -> None:
        self._peer, self._python = peer, python
        self._process: asyncio.subprocess.Process | None = None
        self.workloads: list[str] = []

    async def start(self, messages: Sequence[bytes] = ()) -> None:
        """Start the worker, and learn which workloads it offers. This needs no server yet.

        The worker sends `messages`, or by default all benchmark messages.
        """
        with tempfile.NamedTemporaryFile(prefix="mailraft-messages-") as file:
            await asyncio.to_thread(message_source.dump, Path(file.name), messages)
            self._process = await asyncio.create_subprocess_exec(
                *(self._python, "-m", "bench.compare.worker", self._peer),
                cwd=ROOT,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                env={**os.environ, message_source.FILE_VARIABLE: file.name},
                limit=LINE_BYTES_MAX,
            )
            self.workloads = (await self._read_response())["works"]

    async def open(self, address: Address, fill: Fill) -> None:
        """Connect the client, and wait until it has stored the data that the workloads read."""
        await self._request({"open": address, "fill": asdict(fill)})

    async def run(self, name: str, seconds: float) -> WorkloadResult:
        return WorkloadResult(**await self._request({"run": name, "seconds": seconds}))

    async def run_units(self, name: str, units: int) -> int:
        """Run a workload for at least `units` units, and return the number completed."""
        return int((await self._request({"run": name, "units": units}))["units"])

    async def disconnect(self) -> None:
        """Close the IMAP and LMTP sessions, which would add to the cost of other workloads."""
        await self._request({"disconnect": True})

    async def stop(self) -> None:
        if self._process is None or self._process.stdin is None:
            return
        self._process.stdin.close()
        try:
            async with asyncio.timeout(STOP_DEADLINE_S):
                await self._process.wait()
        except TimeoutError:
            self._process.kill()
            await self._process.wait()

    async def _request(self, request: dict[str, Any]) -> Any:
        assert self._process is not None
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(request).encode() + b"\n")
        return await self._read_response()

    async def _read_response(self) -> Any:
        assert self._process is not None
        assert self._process.stdout is not None
        line = await self._process.stdout.readline()
        if not line:
            raise RuntimeError(f"the {self._peer} client has exited; see its output above")
        response = json.loads(line)
        if "error" in response:
            raise RuntimeError(f"the client of {self._peer}: {response['error']}")
        return response


async def serve(clients: Sequence[PeerClient]) -> None:
    """Serve the parent's requests until standard input is closed."""
    responses = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)  # Output from libraries must not be mistaken for a response.
    works = [name for client in clients for name in client.workloads]
    print(json.dumps({"works": works}), file=responses, flush=True)
    while line := await asyncio.to_thread(sys.stdin.readline):
        try:
            response = await _handle_request(clients, json.loads(line))
        except Exception as error:  # noqa: BLE001  # It is reported to the parent.
            traceback.print_exc()
            response = {"error": f"{type(error).__name__}: {error}"}
        print(json.dumps(response), file=responses, flush=True)
    for client in clients:
        await client.close()


async def _handle_request(clients: Sequence[PeerClient], request: dict[str, Any]) -> dict[str, Any]:
    if "open" in request:
        for client in clients:
            await client.open(request["open"], Fill(**request["fill"]))
        gc.freeze()  # Exclude the long-lived objects from garbage collection.
        return {}
    if "disconnect" in request:
        for client in clients:
            if isinstance(client, ProtocolClient):
                await client.close()
        return {}
    [client] = (each for each in clients if request["run"] in each.workloads)
    chosen = client.workloads[request["run"]]
    if "units" in request:
        return {"units": await run_units(chosen, request["units"], client.errors)}
    return asdict(await run(chosen, request["seconds"], client.errors))


def main() -> None:
    clients = [
        getattr(import_module(f"bench.compare.{module}"), name)()
        for module, name in CLIENTS[sys.argv[1]]
    ]
    uvloop.run(serve(clients))


if __name__ == "__main__":
    main()
