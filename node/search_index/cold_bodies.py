"""Supplies the indexer with cold bodies, reading many of them with each request.

An account is indexed in the order of its messages, but a pack holds the mail of all accounts of a
shard in the order of its arrival. An account therefore waits when its next message is cold. The
node reads a window of bodies at the lowest position for which an account waits, and all accounts
advance through that window. A new replica thus reads each pack once, in a few large requests.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from typing import NamedTuple

from mailraft.node.cold.ranges import PackObject, find_pack
from mailraft.node.cold.reader import ColdReader, PackUnreadableError
from mailraft.node.common.interfaces import GroupId, View
from mailraft.node.mailstore.cold import rows
from mailraft.node.mailstore.cold.rows import Position
from mailraft.node.mailstore.queries.queries import BodyRow
from mailraft.node.search_index.indexer import BodiesPendingError
from mailraft.wire import errors

log = logging.getLogger(__name__)

# A window is this many times as large as the part of the last one that was used, within these
# bounds. That limits the waste if only a few of the bodies in a pack are needed.
WINDOW_BYTES_MIN, WINDOW_BYTES_MAX, WINDOW_GROWTH = 256 * 1024, 4 * 1024 * 1024, 4
BYTES_PER_S, REQUESTS_PER_S = 8 * 1024 * 1024, 10
RETRY_MIN_S, RETRY_MAX_S = 5.0, 60.0
_OTHER_ROWS_MAX = 64  # A window ends after this many consecutive bodies that are elsewhere.
_BATCH_ROWS = 256  # The event loop runs between batches of this many rows.


class WindowBodies:
    """Stored bodies by position, with None for each that cannot be read."""

    def __init__(self, bodies: Mapping[Position, bytes | None]) -> None:
        self.bodies, self.used_bytes = bodies, 0


class BodySource:
    """The bodies for one update of an account.

    `missing` holds the positions that the update needs next, if it ended for lack of them.
    """

    def __init__(
        self,
        read_local: Callable[[int, int], bytes | None],
        window: WindowBodies,
        *,
        may_be_cold: bool,
    ) -> None:
        self.read_local, self._window, self._may_be_cold = read_local, window, may_be_cold
        self.missing: tuple[Position, ...] = ()
        self.used_window = False

    def read(self, parts: Sequence[BodyRow]) -> list[bytes | None]:
        """Return the stored bodies of one message, with None for each that is missing."""
        positions = [(each.index, each.ordinal) for each in parts]
        stored = {each: self.read_local(*each) for each in positions}
        absent = tuple(each for each in positions if stored[each] is None)
        if absent and self._may_be_cold:
            if not all(each in self._window.bodies for each in absent):
                self.missing = absent
                raise BodiesPendingError
            stored |= {each: self._window.bodies[each] for each in absent}
            self._window.used_bytes += sum(len(stored[each] or b"") for each in absent)
            self.used_window = True
        return [stored[each] for each in positions]


class _Request(NamedTuple):
    pack: PackObject
    start: int
    ranges: dict[Position, tuple[int, int]]  # These are the start and the end of each body.


class ColdWindow:
    """The one window of a node. `error` is not empty while it waits to retry after an outage."""

    def __init__(self, reader: ColdReader, wake_up: Callable[[], None]) -> None:
        self._reader, self._wake_up = reader, wake_up
        self.group, self.error = -1, ""
        self._current, self._size_bytes = WindowBodies({}), WINDOW_BYTES_MAX
        self._retry_s = RETRY_MIN_S
        self._timer: asyncio.TimerHandle | None = None

    def get_bodies(self, group: GroupId) -> WindowBodies:
        return self._current if group == self.group else WindowBodies({})

    def has(self, positions: Sequence[Position]) -> bool:
        return all(each in self._current.bodies for each in positions)

    def clear(self) -> None:
        """Release the bodies, and choose the size of the next window."""
        if self._current.bodies:
            wanted_bytes = WINDOW_GROWTH * self._current.used_bytes
            self._size_bytes = max(WINDOW_BYTES_MIN, min(wanted_bytes, WINDOW_BYTES_MAX))
            self.group, self._current = -1, WindowBodies({})

    def resume(self) -> None:
        """End the wait for a retry."""
        if self.error:
            self.close()
            self.error = ""
            self._wake_up()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    async def read(
        self, group: GroupId, view: View, positions: Sequence[Position], *, paced: bool
    ) -> None:
        """Read the bodies of one message and those that follow them in their pack.

        If the bucket is unavailable, the window stays empty and `error` is set.
        """
        bodies: dict[Position, bytes | None] = dict.fromkeys(positions)
        try:
            for request in await _plan_requests(view, positions, self._size_bytes):
                bodies |= await self._send(request, paced)
        except errors.ColdStorageUnavailableError as error:
            log.warning("shard %d: indexing resumes in %d s: %s", group, self._retry_s, error)
            self.error, self._size_bytes = str(error), WINDOW_BYTES_MIN
            self._timer = asyncio.get_running_loop().call_later(self._retry_s, self.resume)
            self._retry_s = min(RETRY_MAX_S, 2 * self._retry_s)
            return
        self.group, self._current, self._retry_s = group, WindowBodies(bodies), RETRY_MIN_S

    async def _send(self, request: _Request, paced: bool) -> dict[Position, bytes | None]:
        pack, start, ranges = request
        length = max(end for _, end in ranges.values()) - start
        if paced:
            await asyncio.sleep(max(1 / REQUESTS_PER_S, length / BYTES_PER_S))
        try:
            data = await self._reader.read_ahead(pack, start, length)
        except PackUnreadableError as error:
            log.warning("cannot index %d cold bodies, because %s", len(ranges), error)
            return dict.fromkeys(ranges)
        return {each: data[first - start : end - start] for each, (first, end) in ranges.items()}


async def _plan_requests(
    view: View, positions: Sequence[Position], window_bytes: int
) -> list[_Request]:
    """Return requests for those of the positions that are cold. Only the first reads ahead."""
    requests: list[_Request] = []
    for position in positions:
        record = rows.read_body(view, *position)
        if record is None or any(position in each.ranges for each in requests):
            continue
        start, end = record.offset_bytes, record.offset_bytes + record.length_bytes
        request = _Request(find_pack(view, record.pack), start, {position: (start, end)})
        if not requests:
            await _add_following(request, view, position, record.pack, start + window_bytes)
        requests.append(request)
    return requests


async def _add_following(
    request: _Request, view: View, position: Position, pack: bytes, end_max: int
) -> None:
    """Add the bodies after a position that are in the same pack and end within the window."""
    other_count = 0
    while other_count < _OTHER_ROWS_MAX:
        batch = list(islice(rows.scan_bodies(view, (position[0], position[1] + 1)), _BATCH_ROWS))
        if not batch:
            return
        for each, record in batch:
            start, end = record.offset_bytes, record.offset_bytes + record.length_bytes
            if record.pack == pack and request.start <= start and end <= end_max:
                request.ranges[each], other_count = (start, end), 0
            else:
                other_count += 1
        position = batch[-1][0]
        await asyncio.sleep(0)
