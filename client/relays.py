"""The relays through which operators reach the gateways."""

from __future__ import annotations

from typing import Any, NamedTuple


class Relay(NamedTuple):
    """A replica whose node passes session queries from operators to gateways."""

    shard: int
    replica_id: int

    def address(self, request: Any) -> Any:
        """Direct a request of SessionService to this relay, and return the request."""
        request.shard, request.read_options.require_replica = self
        return request
