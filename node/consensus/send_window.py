"""The limit on the entries in transit to one peer, which all groups of a node share.

The appends of all groups travel on one ordered stream. Each carries its position in that stream,
and the reply repeats it. A reply therefore shows that all earlier appends have left the link, even
those of a group that never answers. The window affects only when entries are sent, never safety.
"""

from __future__ import annotations

from collections.abc import Iterator

from mailraft.node.common.interfaces import GroupId


class SendWindow:
    """Counts the bytes in transit to a peer, and queues the groups that wait to send more."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._sent_position = 0
        self._answered_position = 0
        self.waiting: dict[GroupId, None] = {}  # The groups are in the order of their arrival.

    @property
    def is_full(self) -> bool:
        return self._sent_position - self._answered_position >= self._bytes_max

    def on_sent(self, size_bytes: int) -> int:
        """Count an append, and return its position, which is unique even if it has no entries."""
        self._sent_position += size_bytes + 1
        return self._sent_position

    def on_reply(self, position: int) -> None:
        """Release the appends up to `position`, or all of them if the peer reports no position."""
        if 0 < position <= self._sent_position:
            self._answered_position = max(self._answered_position, position)
        else:
            self.release_all()

    def release_all(self) -> None:
        self._answered_position = self._sent_position

    def take_waiting(self) -> Iterator[GroupId]:
        """Remove and yield the waiting groups in order, until they have filled the window."""
        while self.waiting and not self.is_full:
            group = next(iter(self.waiting))
            del self.waiting[group]
            yield group
