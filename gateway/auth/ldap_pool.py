"""A bounded pool of LDAP worker processes, which are started on demand."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import os
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from mailraft.gateway.auth import ldap_worker
from mailraft.gateway.auth.authenticator import BackendUnavailableError
from mailraft.gateway.auth.ldap_worker import LdapOptions, LdapRequest, LdapResponse


class LdapWorker:
    """One slot of the pool. Its process is replaced whenever a request is left unanswered."""

    def __init__(self, options: LdapOptions) -> None:
        self._options = options
        self._process: subprocess.Popen[bytes] | None = None
        self._channel: socket.socket | None = None

    async def send(self, request: LdapRequest) -> LdapResponse:
        """Return the response to a request. Raises BackendUnavailableError if no process starts."""
        try:
            if self._channel is None or self._process is None or self._process.poll() is not None:
                await self._start()
            async with asyncio.timeout(self._options.timeout_s):
                return await self._exchange(request)
        except BaseException as error:
            # A late response must never be taken for that of another user's request.
            self._kill()
            if isinstance(error, TimeoutError):
                reason = f"no response within {self._options.timeout_s:g} s"
                return LdapResponse("server_error", reason)
            if isinstance(error, OSError):
                raise BackendUnavailableError(f"a worker process has failed: {error}") from error
            raise

    async def stop(self) -> None:
        """End the process, and wait until it has exited."""
        self._kill()
        if self._process is not None:
            await asyncio.to_thread(self._process.wait)

    async def _start(self) -> None:
        await self.stop()
        self._channel, theirs = socket.socketpair()
        self._channel.setblocking(False)
        with theirs:
            # Popen uses vfork. The event loop's own method can use fork, which is unsafe with gRPC.
            self._process = subprocess.Popen(  # noqa: ASYNC220
                [sys.executable, "-P", "-m", ldap_worker.__name__],
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
                env={**os.environ, "LDAPNOINIT": "1"},  # ldap.conf must not weaken the settings.
                start_new_session=True,  # Ctrl-C is for the gateway, which then ends its workers.
            )
        await self._exchange(dataclasses.asdict(self._options))

    async def _exchange(self, document: object) -> LdapResponse:
        assert self._channel is not None
        loop, channel, line = asyncio.get_running_loop(), self._channel, b""
        await loop.sock_sendall(channel, json.dumps(document).encode() + b"\n")
        while not line.endswith(b"\n"):
            if not (data := await loop.sock_recv(channel, 4096)):
                raise ConnectionResetError("it has exited")
            line += data
        return LdapResponse(*json.loads(line))

    def _kill(self) -> None:
        if self._process is not None:
            self._process.kill()
        if self._channel is not None:
            self._channel.close()
            self._channel = None


class LdapWorkerPool:
    """Lends each worker to one caller at a time."""

    def __init__(self, options: LdapOptions) -> None:
        self._workers = [LdapWorker(options) for _ in range(options.workers)]
        # The worker that was used last is lent first, so a quiet gateway starts only one process.
        self._idle = list(self._workers)
        self._available = asyncio.Semaphore(options.workers)

    @asynccontextmanager
    async def acquire(self) -> AsyncIterator[LdapWorker]:
        """Wait for an idle worker, and hold it for the duration of the block."""
        async with self._available:
            worker = self._idle.pop()
            try:
                yield worker
            finally:
                self._idle.append(worker)

    async def close(self) -> None:
        """End all processes."""
        for worker in self._workers:
            await worker.stop()
