"""A cache of gRPC channels, one per address, that is renewed when the certificates change."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

import grpc

from mailraft.wire.credentials import AnyCredentials, Options, open_channel

# After the certificates change, calls on the old channels have this long to finish.
CALLS_END_S = 60.0


class ChannelCache:
    """A cache of open gRPC channels by address.

    Look up the channel before each call instead of keeping it, because channels are replaced when
    the certificate files change. The lookup is cheap.
    """

    def __init__(self, credentials: AnyCredentials, options: Options = ()) -> None:
        self._credentials, self._options = credentials, options
        self._channels: dict[str, grpc.aio.Channel] = {}
        self._file_version = credentials.file_version()
        self._closing: set[asyncio.Task[None]] = set()

    def get(self, address: str) -> grpc.aio.Channel:
        """Return the channel to an address, opening it if necessary.

        Raises InsecureAddressError for a plaintext connection to a non-loopback address.
        """
        file_version = self._credentials.file_version()
        if (
            file_version and file_version != self._file_version
        ):  # The certificate files have changed.
            self._file_version = file_version
            for old in self._channels.values():
                task = asyncio.create_task(old.close(CALLS_END_S))
                self._closing.add(task)
                task.add_done_callback(self._closing.discard)
            self._channels.clear()
        channel = self._channels.get(address)
        if channel is None:
            channel = open_channel(address, self._credentials, self._options)
            self._channels[address] = channel
        return channel

    async def retain(self, addresses: Iterable[str]) -> None:
        """Close the channels to all addresses except the given ones."""
        unused = self._channels.keys() - set(addresses)
        await asyncio.gather(*(self._channels.pop(address).close(None) for address in unused))

    async def close(self) -> None:
        """Close all channels immediately."""
        await self.retain(())
        for task in tuple(self._closing):
            task.cancel()
        await asyncio.gather(*self._closing, return_exceptions=True)
