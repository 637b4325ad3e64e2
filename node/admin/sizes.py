"""Incrementally computes how many bytes of mail each shard stores.

File sizes cannot be used, because all shards of a node share the same files. Reading every account
at once would delay RPCs.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import GroupId, View
from mailraft.node.engine import keys
from mailraft.node.engine.errors import CorruptionError

# A step must block the event loop only briefly. At two steps per second, 100,000 accounts take
# about a quarter of an hour, or four times as long while the cluster is idle.
ACCOUNTS_PER_STEP = 50


class ShardSizes:
    """Estimates the size of each local shard by adding up its accounts, a few at a time.

    `view` returns the view of a shard that has a local replica.
    """

    def __init__(self, view: Callable[[GroupId], View]) -> None:
        self._view = view
        self._counted: dict[GroupId, int] = {}
        self._group: GroupId = -1  # The group that is currently being counted.
        self._start = b""
        self._bytes = 0

    def get_size(self, group: GroupId) -> int:
        """Return a shard's size at its last complete count, or 0 if it has not been counted yet."""
        return self._counted.get(group, 0)

    def count(self, groups: Collection[GroupId]) -> None:
        """Count a few more accounts, cycling through the given groups."""
        self._counted = {group: size for group, size in self._counted.items() if group in groups}
        remaining, finished = ACCOUNTS_PER_STEP, 0
        while remaining and finished < len(groups):
            if self._group not in groups:
                self._start_next_group(groups)
            try:
                counted = self._count_one(self._view(self._group))
            except CorruptionError:  # The corruption is reported and repaired elsewhere.
                counted = False
            if counted:
                remaining -= 1
            else:
                finished += 1
                self._counted[self._group] = self._bytes
                self._start_next_group(groups)

    def _start_next_group(self, groups: Collection[GroupId]) -> None:
        """Start counting the next group, wrapping around after the last one."""
        self._group = min((each for each in groups if each > self._group), default=min(groups))
        self._start, self._bytes = b"", 0

    def _count_one(self, view: View) -> bool:
        """Add the next account's size, or return False if the shard has no more accounts.

        An account's record is the first of its rows.
        """
        key, value = next(view.scan(self._start, keys.SHARD_ROWS), (b"", b""))
        if not key:
            return False
        if keys.is_account_record(key):
            account = record_pb2.AccountRecord.FromString(value)
            self._bytes += account.used_bytes + account.kept_bytes
        self._start = keys.prefix_end(
            key[: keys.ACCOUNT_HEADER_BYTES + len(keys.parse_account(key))]
        )
        return True
