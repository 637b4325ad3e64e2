"""Makes paced calls, and records their outcomes. This code runs in the process of a caller."""

from __future__ import annotations

import asyncio
import hashlib
import os
import random
import time
import uuid
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path

import grpc.aio

from bench.levels import MAIL, PAGE, ConsistencyChoice
from bench.links.etcd import ETCD_LEVELS, EtcdConnection
from bench.links.history import CallRecord
from mailraft.client import AsyncClient, MailraftError, MessageOrder


@dataclass(frozen=True, slots=True)
class CallerSettings:
    """The location of a caller, and the addresses of the servers beside it."""

    node: int
    zone: str
    target: str
    certs: Path | None
    etcd_target: str


@dataclass(frozen=True, slots=True)
class Probe:
    """A series of `count` calls, which start during `seconds` whether or not others have ended."""

    level: ConsistencyChoice
    account: str
    count: int = 1
    seconds: float = 0.0
    delay_s: float = 0.0
    deadline_s: float = 60.0
    messages: tuple[bytes, ...] = (MAIL,)
    random_bytes: int = 0  # This much incompressible data is appended to each message.

    def build_message(self) -> bytes:
        """Return a unique message, because the nodes would store equal bodies only once."""
        header = f"Received: by probe id {uuid.uuid4()}\r\n".encode()
        return header + random.choice(self.messages) + os.urandom(self.random_bytes)


class MailraftConnection:
    """Writes and reads at one level. Both operations return the highest UID that they saw."""

    def __init__(self, settings: CallerSettings, level: ConsistencyChoice) -> None:
        self._mail = AsyncClient(settings.target, certs=settings.certs, zone=settings.zone)
        self._args = level.args

    async def write(self, account: str, raw: bytes, deadline_s: float) -> int:
        receipt = await self._mail.deliver(raw, to=[account], deadline_s=deadline_s, **self._args)
        return max((each.uid for each in receipt.recipients[0].memberships), default=0)

    async def read(self, account: str, deadline_s: float) -> int:
        page = await self._mail.list_messages(
            account,
            order=MessageOrder.UID_DESC,
            page_size=PAGE,
            deadline_s=deadline_s,
            **self._args,
        )
        return max((each.memberships[0].uid for each in page.messages), default=0)

    async def close(self) -> None:
        await self._mail.close()


class ProbeRunner:
    """Runs probes with one client for each level, so that no levels share a batch or a session."""

    def __init__(self, settings: CallerSettings, stack: AsyncExitStack) -> None:
        self._settings = settings
        self._stack = stack
        self._connections: dict[str, MailraftConnection | EtcdConnection] = {}

    async def run(self, probes: Sequence[Probe], start_s: float) -> list[CallRecord]:
        series = await asyncio.gather(*(self._run_probe(each, start_s) for each in probes))
        return [call for calls in series for call in calls]

    async def _run_probe(self, probe: Probe, start_s: float) -> list[CallRecord]:
        calls = []
        async with asyncio.TaskGroup() as group:
            for number in range(probe.count):
                # With fixed intervals, each read would follow a write by the same time.
                offset_s = (number + random.random()) * probe.seconds / probe.count
                await asyncio.sleep(start_s + probe.delay_s + offset_s - time.monotonic())
                calls.append(group.create_task(self._call(probe)))
        return [each.result() for each in calls]

    async def _call(self, probe: Probe) -> CallRecord:
        connection = self._connect(probe.level)
        raw = probe.build_message() if probe.level.is_write else b""
        digest = hashlib.sha256(raw).digest() if raw else b""
        call = CallRecord(
            probe.level.name, probe.account, self._settings.node, time.monotonic(), digest=digest
        )
        try:
            if probe.level.is_write:
                call.version = await connection.write(probe.account, raw, probe.deadline_s)
            else:
                call.version = await connection.read(probe.account, probe.deadline_s)
        except (MailraftError, grpc.aio.AioRpcError) as error:
            call.error = f"{type(error).__name__}: {error}"
        call.end_s = time.monotonic()
        return call

    def _connect(self, level: ConsistencyChoice) -> MailraftConnection | EtcdConnection:
        if level.name not in self._connections:
            if level in ETCD_LEVELS:
                self._connections[level.name] = EtcdConnection(self._settings.etcd_target, level)
            else:
                self._connections[level.name] = MailraftConnection(self._settings, level)
            self._stack.push_async_callback(self._connections[level.name].close)
        return self._connections[level.name]
