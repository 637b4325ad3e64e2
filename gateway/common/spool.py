"""Buffers incoming messages from LMTP and APPEND under one memory budget per gateway.

The store needs the size and the SHA-256 of a message before its first byte, so a message is
received completely before it is written. Data that does not fit in memory goes to an unlinked
temporary file. A sender therefore never waits for memory, and holds no shared slot while the
gateway waits for its data, so senders cannot deadlock, and a slow sender delays nobody else.
"""

from __future__ import annotations

import asyncio
import io
import logging
import os
import tempfile
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import accumulate
from typing import TYPE_CHECKING, BinaryIO, Final, Self

from mailraft.common.temporary_files import choose_temporary_directory
from mailraft.gateway.common.store_slots import StoreSlots
from mailraft.wire.memory import process_budget

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

log = logging.getLogger(__name__)

MIB: Final = 1024 * 1024
MEMORY_MAX_BYTES: Final = 128 * MIB  # The limit for all spools together.
# Within any memory budget, the largest message fits even if no temporary file can be written.
MEMORY_MIN_BYTES: Final = 64 * MIB
BUFFER_MAX_BYTES: Final = MIB  # The limit for one spool.
TOTAL_MAX_BYTES: Final = 8192 * MIB  # This counts data in memory and in files.
ACCOUNT_MAX_BYTES: Final = 2048 * MIB  # One account must not be able to use up the total.
WRITES_MAX: Final = 32


class SpoolFullError(Exception):
    """The gateway cannot buffer more data now. The sender should retry later."""


class SpoolBudget:
    """The memory, disk space and write slots that all incoming messages of a gateway share."""

    def __init__(
        self,
        writes_max: int = WRITES_MAX,
        memory_max_bytes: int = MEMORY_MAX_BYTES,
        total_max_bytes: int = TOTAL_MAX_BYTES,
        account_max_bytes: int = ACCOUNT_MAX_BYTES,
    ) -> None:
        self.slots = StoreSlots(writes_max)
        self.memory_max_bytes = process_budget.scale(memory_max_bytes, MEMORY_MIN_BYTES)
        self.memory_bytes = self.total_bytes = 0
        self._total_max_bytes, self._account_max_bytes = total_max_bytes, account_max_bytes
        self._account_bytes: Counter[str] = Counter()
        self._account_memory_bytes: Counter[str] = Counter()
        process_budget.register(
            "spool", self, lambda self: self.memory_bytes, self.memory_max_bytes
        )

    def open(self, account: str = "") -> Spool:
        """Return a new empty spool, which the caller must close.

        The data counts against the limits of `account`, if there is one.
        """
        return Spool(self, account)

    def open_for_recipient(self, account: str) -> Spool:
        """Return a new empty spool for the incoming mail of an account.

        That mail has limits of its own, so that the user's uploads cannot stop it.
        """
        return Spool(self, f"\0{account}")

    def count_memory(self, account: str, size_bytes: int) -> None:
        """Count data that a spool keeps in memory, or with a negative size no longer keeps."""
        self.memory_bytes += size_bytes
        if account:
            self._account_memory_bytes[account] += size_bytes
            if not self._account_memory_bytes[account]:
                del self._account_memory_bytes[account]

    def exceeds_memory_share(self, account: str) -> bool:
        """Return whether an account's data belongs in files, to leave memory for the others."""
        return self._account_memory_bytes[account] > self.memory_max_bytes // 2

    def reserve(self, account: str, size_bytes: int) -> None:
        """Reserve spool capacity for an account, or raise SpoolFullError if a limit would be
        exceeded.
        """
        if self.total_bytes + size_bytes > self._total_max_bytes:
            raise SpoolFullError("too much mail is being received at once")
        if account:
            if self._account_bytes[account] + size_bytes > self._account_max_bytes:
                raise SpoolFullError("too much mail is being received for this account at once")
            self._account_bytes[account] += size_bytes
        self.total_bytes += size_bytes

    def release(self, account: str, size_bytes: int) -> None:
        """Release spool capacity that `reserve` has reserved for the account."""
        self.total_bytes -= size_bytes
        if account:
            self._account_bytes[account] -= size_bytes
            if not self._account_bytes[account]:
                del self._account_bytes[account]


class Spool:
    """A buffer for the data of one LMTP transaction or one IMAP command.

    Older data is in a temporary file, and the most recent data is in memory.
    """

    def __init__(self, budget: SpoolBudget, account: str) -> None:
        self._budget, self._account = budget, account
        self._buffer = bytearray()
        self._file: BinaryIO | None = None
        self._file_bytes = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __len__(self) -> int:
        return self._file_bytes + len(self._buffer)

    async def write(self, data: bytes) -> None:
        """Append data to the spool. If this raises SpoolFullError, the spool can only be closed."""
        budget = self._budget
        budget.reserve(self._account, len(data))
        budget.count_memory(self._account, len(data))
        self._buffer += data
        over_budget = budget.memory_bytes > budget.memory_max_bytes
        over_share = budget.exceeds_memory_share(self._account)
        if not over_budget and not over_share and len(self._buffer) <= BUFFER_MAX_BYTES:
            return
        try:
            if self._file is None:
                directory = choose_temporary_directory()
                self._file = tempfile.TemporaryFile(prefix="mailraft-", dir=directory)  # noqa: SIM115
            await asyncio.to_thread(_append_to, self._file, self._buffer)
        except OSError as error:
            # On a read-only file system, messages are still accepted as long as they fit in memory.
            if self._file is not None or over_budget:
                log.warning(
                    "cannot buffer a message in a temporary file in %s (see TMPDIR): %s",
                    choose_temporary_directory(),
                    error,
                )
                raise SpoolFullError("cannot write a temporary file") from error
        else:
            budget.count_memory(self._account, -len(self._buffer))
            self._file_bytes += len(self._buffer)
            self._buffer = bytearray()

    def get_extent_from(self, offset: int) -> SpoolExtent:
        """Return the range of the spool from `offset` to its current end."""
        return SpoolExtent(self, offset, len(self) - offset)

    def read(self, offset: int, size_bytes: int) -> bytes:
        """Return up to `size_bytes` of the spooled data, starting at `offset`."""
        data = b""
        if self._file is not None and offset < self._file_bytes:
            data = os.pread(self._file.fileno(), min(size_bytes, self._file_bytes - offset), offset)
        start = max(offset - self._file_bytes, 0)
        return data + self._buffer[start : start + size_bytes - len(data)]

    def close(self) -> None:
        """Discard the spooled data, and release its share of the gateway's budget."""
        if not self and self._file is None:  # Most IMAP commands have no data.
            return
        self._budget.release(self._account, len(self))
        self._budget.count_memory(self._account, -len(self._buffer))
        file, self._file, self._file_bytes, self._buffer = self._file, None, 0, bytearray()
        if file is not None:
            # Freeing the pages of a large file takes tens of milliseconds.
            asyncio.get_running_loop().run_in_executor(None, _discard, file)


def _append_to(file: BinaryIO, data: bytearray) -> None:
    file.write(data)
    file.flush()


def _discard(file: BinaryIO) -> None:
    try:
        file.close()
    except OSError as error:  # Closing retries a write that has already failed.
        log.debug("cannot close a temporary file: %s", error)


@dataclass(frozen=True, slots=True)
class SpoolExtent:
    """A byte range of a spool. The range is valid until the spool is closed."""

    spool: Spool
    offset: int
    size_bytes: int

    def __len__(self) -> int:
        return self.size_bytes

    def __bytes__(self) -> bytes:
        return self.spool.read(self.offset, self.size_bytes)


class SpooledMessage:
    """A message that is the concatenation of spool ranges and short byte strings."""

    def __init__(self, segments: Iterable[bytes | SpoolExtent]) -> None:
        self._segments = list(segments)
        self._starts = [0, *accumulate(map(len, self._segments))]

    def __len__(self) -> int:
        return self._starts[-1]

    def __bytes__(self) -> bytes:
        return self.read(0, len(self))

    def read(self, offset: int, size_bytes: int) -> bytes:
        """Return `size_bytes` of the message from `offset`, or fewer if the message ends
        earlier.
        """
        return b"".join(map(bytes, self.segments(offset, offset + size_bytes)))

    def segments(self, start: int, end: int) -> list[bytes | SpoolExtent]:
        """Return the spool ranges and byte strings that cover `start` to `end`, without reading
        them.
        """
        end = min(end, len(self))
        segments: list[bytes | SpoolExtent] = []
        while start < end:
            index = bisect_right(self._starts, start) - 1
            segment, skipped = self._segments[index], start - self._starts[index]
            count = min(end - start, len(segment) - skipped)
            if isinstance(segment, SpoolExtent):
                segments.append(SpoolExtent(segment.spool, segment.offset + skipped, count))
            else:
                segments.append(segment[skipped : skipped + count])
            start += count
        return segments

    def open(self) -> BinaryIO:
        """Return the message as a seekable file, which AsyncClient.upload reads in chunks."""
        return io.BufferedReader(_MessageFile(self))


class _MessageFile(io.RawIOBase):
    def __init__(self, message: SpooledMessage) -> None:
        self._message, self._position = message, 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._position = offset + (0, self._position, len(self._message))[whence]
        return self._position

    def readinto(self, buffer: WriteableBuffer) -> int:
        with memoryview(buffer) as view:
            data = self._message.read(self._position, len(view))
            view[: len(data)] = data
        self._position += len(data)
        return len(data)
