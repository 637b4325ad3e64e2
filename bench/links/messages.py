"""Encodes the messages between a benchmark and its callers as lines of JSON."""

from __future__ import annotations

import asyncio
from typing import IO

from pydantic import ConfigDict, TypeAdapter

from bench.links.history import CallRecord
from bench.links.probes import CallerSettings, Probe


class MessageCodec[T]:
    """Sends and receives the values of one type."""

    def __init__(self, kind: type[T]) -> None:
        config = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")
        self._adapter = TypeAdapter(kind, config=config)

    def send(self, pipe: IO[bytes], value: T) -> None:
        pipe.write(self._adapter.dump_json(value) + b"\n")
        pipe.flush()

    async def receive(self, pipe: IO[bytes]) -> T:
        line = await asyncio.to_thread(pipe.readline)
        if not line:
            raise EOFError("the process at the other end of the pipe has exited")
        return self._adapter.validate_json(line)


SETTINGS = MessageCodec(tuple[CallerSettings])  # pydantic cannot configure a bare dataclass.
PROBES = MessageCodec(tuple[list[Probe], float])
CALLS = MessageCodec(list[CallRecord])
