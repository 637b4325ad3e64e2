"""ListAccounts over every shard: one after the other, in pages that may span several."""

from __future__ import annotations

import time
from typing import Any

from mailraft.router.core.table import RoutingTable
from mailraft.v1 import account_pb2
from mailraft.wire import errors, limits, tokens

# A page stops after this many shards, full or not: an empty cluster of 4,096 shards is no one call.
SHARDS_PER_PAGE_MAX = 64

# return_partial_success: how long one shard may hold up the page, and how much of the call's time
# is kept back to answer with what there is.
PARTIAL_SHARD_S = 1.0
PARTIAL_RESERVE_S = 0.2

# With as much of it a page stops, too: what one more shard answers at most has to fit the reply.
PAGE_BYTES = 512 * 1024


class Listing:
    """One page. Until `next` has no request more: send it, then `answered` or `failed`.

    Raises BadPageTokenError, ShardNotFoundError, or why a shard cannot be read.
    """

    def __init__(
        self, table: RoutingTable, request: account_pb2.ListAccountsRequest, end_s: float
    ) -> None:
        self.page = account_pb2.ListAccountsResponse()
        self._request, self._end_s = request, end_s
        chosen = sorted(set(request.shards))
        for shard in chosen:
            table.topology.places(shard)  # raises for one that is not there
        self._binding: tuple[str | int, ...] = ("ListAccounts", *chosen)
        first, self._inner = _open(request.page_token, self._binding)
        shards = chosen or sorted(table.topology.shards)
        self._shards = [shard for shard in shards if shard >= first]
        if self._shards[:1] != [first]:
            self._inner = ""
        self._room = min(request.page_size or limits.PAGE_SIZE_DEFAULT, limits.PAGE_SIZE_MAX)
        self._asked = 0

    def next(self) -> tuple[account_pb2.ListAccountsRequest, float] | None:
        """What to ask of one shard, and until when; None: the page is complete."""
        if not self._shards or self.page.next_page_token:
            return None
        partial, now_s = self._request.return_partial_success, time.monotonic()
        late = partial and now_s > self._end_s - PARTIAL_RESERVE_S
        full = self._room <= 0 or self.page.ByteSize() >= PAGE_BYTES
        if full or self._asked >= SHARDS_PER_PAGE_MAX or (late and self._asked):
            self._stop(self._shards[0], self._inner)
            return None
        self._asked += 1
        part = account_pb2.ListAccountsRequest(
            shards=self._shards[:1], page_size=self._room, page_token=self._inner
        )
        if self._request.HasField("read_options"):
            part.read_options.CopyFrom(self._request.read_options)
        if partial:
            return part, min(self._end_s - PARTIAL_RESERVE_S, now_s + PARTIAL_SHARD_S)
        return part, self._end_s

    def answered(self, answer: Any) -> None:
        """The shard's part of the page."""
        shard, self._inner = self._shards.pop(0), ""
        self.page.accounts.extend(answer.accounts)
        self.page.served.extend(answer.served)
        self._room -= len(answer.accounts)
        if answer.next_page_token:
            self._stop(shard, answer.next_page_token)

    def failed(self, error: errors.MailraftError) -> None:
        """The shard cannot be read: named in the page, if the caller takes that; else raised."""
        passing = isinstance(error, errors.UnavailableError | errors.TimedOutError)
        if not passing or not self._request.return_partial_success:
            raise error
        self.page.unreachable.append(self._shards.pop(0))
        self._inner = ""

    def _stop(self, shard: int, inner: str) -> None:
        """The next page goes on there."""
        token = f"{shard}.{inner}".encode()
        self.page.next_page_token = tokens.page_token(self._binding, token)


def _open(page_token: str, binding: tuple[str | int, ...]) -> tuple[int, str]:
    if not page_token:
        return 0, ""
    shard, _, inner = tokens.open_page_token(page_token, binding).decode().partition(".")
    if not shard.isdecimal():
        raise errors.BadPageTokenError
    return int(shard), inner
