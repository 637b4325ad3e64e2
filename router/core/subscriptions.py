"""The record of which caller's watch owns each account on a shared Watch stream."""

from __future__ import annotations

from collections.abc import Mapping

from mailraft.v1 import change_pb2

# Nodes and routers accept at most this many accounts on one stream.
ACCOUNTS_PER_STREAM_MAX = 10_000
# A watch is closed if its caller leaves this many events unread.
EVENTS_WAITING_MAX = 4_096


class Subscriptions[Watch]:
    """The subscriptions of one Watch stream, each mapped to the caller's watch that owns it.

    A server keeps one subscription per account and stream, so two watches of the same account need
    two streams. After an unsubscribe, the account can be subscribed again only when the server has
    confirmed the end.
    """

    def __init__(self) -> None:
        self._watches: dict[str, Watch] = {}
        self._leaving: set[str] = set()

    @property
    def watches(self) -> Mapping[str, Watch]:
        """The watch that receives each subscribed account's change events, by account id."""
        return self._watches

    def can_subscribe(self, account_id: str) -> bool:
        """Return True if this stream can accept a new subscription to the account."""
        is_subscribed = account_id in self._watches or account_id in self._leaving
        return (
            not is_subscribed and len(self._watches) + len(self._leaving) < ACCOUNTS_PER_STREAM_MAX
        )

    def add(self, account_id: str, watch: Watch) -> None:
        self._watches[account_id] = watch

    def leave(self, account_id: str) -> change_pb2.WatchRequest:
        """Remove the subscription to an account, and return the unsubscribe request for the
        server.
        """
        del self._watches[account_id]
        self._leaving.add(account_id)
        unsubscribe = change_pb2.WatchUnsubscribe()
        return change_pb2.WatchRequest(account_id=account_id, unsubscribe=unsubscribe)

    def route_event(self, response: change_pb2.WatchResponse) -> Watch | None:
        """Update the subscriptions for an event, and return the watch that should receive it.

        Return None for a heartbeat, or for an event of an account that has been unsubscribed.
        """
        account_id = response.account_id
        if response.WhichOneof("event") != "end":
            return self._watches.get(account_id)
        if account_id in self._leaving:
            if not response.end.code:  # An error is not the confirmation of the unsubscribe.
                self._leaving.remove(account_id)
            return None
        return self._watches.pop(account_id, None)
