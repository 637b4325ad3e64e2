"""How many bytes of mail each shard has, counted a little at a time: all of a node's shards lie in
the same files, and a look at every account at once would hold up callers.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import GroupId, View
from mailraft.node.engine import keys
from mailraft.node.engine.errors import CorruptionError

# A step takes about 2 ms, and there are two a second: 100,000 accounts take a quarter of an hour.
ACCOUNTS_A_STEP = 50


class ShardSizes:
    """view: of a shard that has a replica here."""

    def __init__(self, view: Callable[[GroupId], View]) -> None:
        self._view = view
        self._counted: dict[GroupId, int] = {}
        self._group: GroupId = -1  # that is being counted
        self._start = b""
        self._bytes = 0

    def of(self, group: GroupId) -> int:
        """As it was when it was counted last; 0: it was not yet."""
        return self._counted.get(group, 0)

    def count(self, groups: Collection[GroupId]) -> None:
        """A step further, round and round through the replicas that are here now."""
        self._counted = {group: size for group, size in self._counted.items() if group in groups}
        left, ended = ACCOUNTS_A_STEP, 0
        while left and ended < len(groups):
            if self._group not in groups:
                self._begin(groups)
            try:
                found = self._count_one(self._view(self._group))
            except CorruptionError:  # the replica is fetched again, or tells of it
                found = False
            if found:
                left -= 1
            else:
                ended += 1
                self._counted[self._group] = self._bytes
                self._begin(groups)

    def _begin(self, groups: Collection[GroupId]) -> None:
        """With the next one."""
        self._group = min((each for each in groups if each > self._group), default=min(groups))
        self._start, self._bytes = b"", 0

    def _count_one(self, view: View) -> bool:
        """The next account; False: there is none. Its record is the first of its rows."""
        key, value = next(view.scan(self._start, keys.SHARD_ROWS), (b"", b""))
        if not key:
            return False
        if keys.is_account_record(key):
            account = record_pb2.AccountRecord.FromString(value)
            self._bytes += account.used_bytes + account.kept_bytes
        self._start = keys.after(key[: keys.ACCOUNT_HEADER_BYTES + len(keys.account_of(key))])
        return True
