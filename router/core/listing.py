"""The paging of ListAccounts across all shards.

Shards are read in the order of shard_order.py; a page may span several. The nodes of a shard that
was split reject a stale map, so the table has the child before the listing of the parent ends.
"""

from __future__ import annotations

import time
from typing import Any

from mailraft.router.core.shard_order import order_shards
from mailraft.router.core.table import RoutingTable
from mailraft.v1 import account_pb2
from mailraft.wire import errors, limits, tokens
from mailraft.wire.name_search import is_internal_account

# A page ends after this many shards even if it is not full, so that one call never has to visit all
# 4,096 shards of an empty cluster.
SHARDS_PER_PAGE_MAX = 64

# These apply with return_partial_success: the time that one shard may take, and the part of the
# deadline that is reserved for returning the partial page.
PARTIAL_SHARD_S = 1.0
PARTIAL_RESERVE_S = 0.2

# A page also ends at this size, so that the largest response of one more shard would still fit.
PAGE_BYTES = 512 * 1024


class AccountListing:
    """The state machine that assembles one ListAccounts page from the responses of several shards.

    The driver sends each request that `next_request` returns, and then calls `record_success` or
    `record_failure`. Raises BadPageTokenError, ShardNotFoundError, or the error of an unreadable
    shard.
    """

    def __init__(
        self, table: RoutingTable, request: account_pb2.ListAccountsRequest, end_s: float
    ) -> None:
        self.page = account_pb2.ListAccountsResponse()
        self._request, self._end_s = request, end_s
        chosen = sorted(set(request.shards))
        for shard in chosen:
            table.topology.get_endpoints(shard)  # This raises an error for an unknown shard.
        self._binding: tuple[str | int, ...] = ("ListAccounts", *chosen)
        first, self._shard_token = _parse_page_token(request.page_token, self._binding)
        self._table, self._chosen = table, chosen
        self._plan_shards(first)
        self._remaining = min(request.page_size or limits.PAGE_SIZE_DEFAULT, limits.PAGE_SIZE_MAX)
        self._shards_queried = 0

    def next_request(self) -> tuple[account_pb2.ListAccountsRequest, float] | None:
        """Return the request for the next shard with its deadline, or None if the page is
        complete.
        """
        if not self._shards or self.page.next_page_token:
            return None
        partial, now_s = self._request.return_partial_success, time.monotonic()
        late = partial and now_s > self._end_s - PARTIAL_RESERVE_S
        full = self._remaining <= 0 or self.page.ByteSize() >= PAGE_BYTES
        if full or self._shards_queried >= SHARDS_PER_PAGE_MAX or (late and self._shards_queried):
            self._end_page(self._shards[0], self._shard_token)
            return None
        self._shards_queried += 1
        shard_request = account_pb2.ListAccountsRequest(
            shards=self._shards[:1], page_size=self._remaining, page_token=self._shard_token
        )
        if self._request.HasField("read_options"):
            shard_request.read_options.CopyFrom(self._request.read_options)
        if partial:
            return shard_request, min(self._end_s - PARTIAL_RESERVE_S, now_s + PARTIAL_SHARD_S)
        return shard_request, self._end_s

    def record_success(self, response: Any) -> None:
        """Add the response of the current shard to the page."""
        self.page.accounts.extend(
            each
            for each in response.accounts
            if not (self._request.exclude_internal and is_internal_account(each.account_id))
        )
        self.page.served.extend(response.served)
        self._remaining -= len(response.accounts)
        if response.next_page_token:
            self._end_page(self._shards[0], response.next_page_token)
        else:
            self._finish_shard(response.accounts[-1].account_id if response.accounts else "")

    def record_failure(self, error: errors.MailraftError) -> None:
        """Handle the failure of the current shard.

        If the error is temporary and the caller accepts partial results, the shard is listed as
        unreachable. Otherwise the error is raised.
        """
        temporary = isinstance(error, errors.UnavailableError | errors.TimedOutError)
        if not temporary or not self._request.return_partial_success:
            raise error
        self.page.unreachable.append(self._shards[0])
        self._finish_shard("")

    def _plan_shards(self, first: int) -> None:
        """Determine the shards of the current map from `first` on, or all of them for 0."""
        self._epoch = self._table.epoch
        self._ancestors = order_shards(self._table.topology.shards.values())
        shards = self._chosen or list(self._ancestors)
        if first in shards:
            self._shards = shards[shards.index(first) :]
        else:  # A token may come from a router with a newer map, which the call will then fetch.
            self._shards = [first] if first else shards

    def _finish_shard(self, last: str) -> None:
        """Advance to the next shard. `last` is the last account of the response, if it had any."""
        if self._epoch != self._table.epoch:
            self._plan_shards(self._shards[0])
        shard, token, self._shard_token = self._shards.pop(0), self._shard_token, ""
        if self._chosen or not self._shards:
            return
        following = self._shards[0]
        if self._ancestors[following] == self._ancestors[shard]:
            # The parent may have listed some accounts of the child before it was split.
            last = last or tokens.decode_account_position(token, [shard])[1]
            self._shard_token = tokens.encode_account_position([following], following, last)

    def _end_page(self, shard: int, shard_token: str) -> None:
        """End the page with a token that resumes at the given shard and its own page token."""
        token = f"{shard}.{shard_token}".encode()
        self.page.next_page_token = tokens.encode_page_token(self._binding, token)


def _parse_page_token(page_token: str, binding: tuple[str | int, ...]) -> tuple[int, str]:
    if not page_token:
        return 0, ""
    shard, _, shard_token = tokens.decode_page_token(page_token, binding).decode().partition(".")
    if not shard.isdecimal():
        raise errors.BadPageTokenError
    return int(shard), shard_token
