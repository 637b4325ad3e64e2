"""The progress of a listing of all aliases, during which shards may be split."""

from __future__ import annotations

from mailraft.router.core.map_refresh import REFRESH_INTERVAL_S
from mailraft.router.core.shard_order import order_shards
from mailraft.v1 import cluster_pb2, login_pb2
from mailraft.wire import errors
from mailraft.wire.slots import compute_slot

STALE_MAPS_MAX = 25


class AliasListing:
    """Chooses the pages of a listing. The caller installs a cluster map whenever one is needed."""

    def __init__(self, page_size: int) -> None:
        self.needs_map, self.is_complete = True, False
        self._page_size, self._page_token = page_size, ""
        self._ancestors: dict[int, int] = {}
        self._shards: list[int] = []  # These remain, and the first one is being read.
        self._epoch = self._stale_maps = 0
        self._last = 0, b""  # The slot and the name of the last alias that was returned.

    @property
    def pause_s(self) -> float:
        """The time to wait before the map is fetched again."""
        return REFRESH_INTERVAL_S if self._stale_maps > 1 else 0.0

    def install(self, cluster_map: cluster_pb2.ClusterMap) -> None:
        """Continue with the shards of a map, unless it is older than the previous one."""
        self.needs_map = False
        if cluster_map.epoch >= self._epoch:
            self._epoch, self._ancestors = cluster_map.epoch, order_shards(cluster_map.shards)
            shards = list(self._ancestors)
            self._shards = shards[shards.index(self._shards[0]) :] if self._shards else shards

    def build_request(self) -> login_pb2.ListAliasesRequest:
        """Return the request for the next page."""
        return login_pb2.ListAliasesRequest(
            shard=self._shards[0], page_size=self._page_size, page_token=self._page_token
        )

    def process(self, response: login_pb2.ListAliasesResponse) -> list[login_pb2.Alias]:
        """Advance past a page, and return those of its aliases that were not returned before."""
        aliases = [each for each in response.aliases if _get_position(each) > self._last]
        if aliases:
            self._last = _get_position(aliases[-1])
        if response.next_page_token:
            self._page_token = response.next_page_token
        elif response.served.map_epoch > self._epoch:  # The shard may have an unknown child.
            self.needs_map, self._stale_maps = True, self._stale_maps + 1
            if self._stale_maps > STALE_MAPS_MAX:
                raise errors.StaleRouteError("the listing cannot obtain the current cluster map")
        else:
            ancestor = self._ancestors[self._shards.pop(0)]
            self._page_token, self._stale_maps, self.is_complete = "", 0, not self._shards
            if self._shards and self._ancestors[self._shards[0]] != ancestor:
                self._last = 0, b""
        return aliases


def _get_position(alias: login_pb2.Alias) -> tuple[int, bytes]:
    return compute_slot(alias.name), alias.name.encode()
