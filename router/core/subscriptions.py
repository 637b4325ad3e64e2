"""Whose the accounts in a stream of Watch are, where several watches share it. Does no I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Generic, TypeVar

from mailraft.v1 import change_pb2

# A node takes no more in one stream, nor does a router.
ACCOUNTS_PER_STREAM_MAX = 10_000
# A caller that does not read its events ends its watch.
EVENTS_WAITING_MAX = 4_096
# Nodes and routers send one when there is nothing else. A server that does not is left for another.
HEARTBEAT_S = 15.0
SILENT_S = 2 * HEARTBEAT_S

Watch = TypeVar("Watch")


class Subscriptions(Generic[Watch]):
    """A server has one subscription of an account in a stream: so two watches of the same account
    need two streams. What a watch has left is free again once the server has said that it ended.
    """

    def __init__(self) -> None:
        self._watches: dict[str, Watch] = {}
        self._leaving: set[str] = set()

    @property
    def watches(self) -> Mapping[str, Watch]:
        """By account."""
        return self._watches

    def has_room(self, account_id: str) -> bool:
        """Whether another watch can subscribe the account in this stream."""
        taken = account_id in self._watches or account_id in self._leaving
        return not taken and len(self._watches) + len(self._leaving) < ACCOUNTS_PER_STREAM_MAX

    def add(self, account_id: str, watch: Watch) -> None:
        self._watches[account_id] = watch

    def leave(self, account_id: str) -> change_pb2.WatchRequest:
        """Its watch gets no more events; what to ask of the server."""
        del self._watches[account_id]
        self._leaving.add(account_id)
        unsubscribe = change_pb2.WatchUnsubscribe()
        return change_pb2.WatchRequest(account_id=account_id, unsubscribe=unsubscribe)

    def take(self, response: change_pb2.WatchResponse) -> Watch | None:
        """The watch that gets an event; None: nobody any more, or it is a heartbeat."""
        account_id = response.account_id
        if response.WhichOneof("event") != "end":
            return self._watches.get(account_id)
        if account_id in self._leaving:
            if not response.end.code:  # else it ended by itself just before
                self._leaving.remove(account_id)
            return None
        return self._watches.pop(account_id, None)
