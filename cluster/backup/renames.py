"""Finds the shards that a backup has read too early to contain a renamed account.

A rename moves an account to another shard, and a backup reads the shards at different times. If it
reads the new shard before the copy and the old shard after the deletion, it lacks the account.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from mailraft.cluster.backup.format.chunks import parse_slot
from mailraft.internal.v1 import record_pb2
from mailraft.node.engine import keys

# The times of a deletion and of a read come from the clocks of different nodes.
CLOCK_MARGIN_MS: Final = 5_000


@dataclass(slots=True)
class ShardDeletions:
    """The deleted accounts of a shard, and the time at which that shard was read."""

    read_ms: int
    slots: Container[int]  # The rows of other slots are foreign.
    deleted_ms: dict[str, int] = field(default_factory=dict)
    # The only target of each alias that has the name of a deleted account.
    successors: dict[str, str] = field(default_factory=dict)

    def add_rows(self, rows: Iterable[tuple[bytes, bytes]]) -> None:
        """Examine the next rows of the shard's state, in which deletions precede aliases."""
        for key, value in rows:
            if key < keys.SHARD_ROWS:
                is_tombstone = key == keys.tombstone(key[: keys.ACCOUNT_HEADER_BYTES + key[2]])
                if is_tombstone and parse_slot(key) in self.slots:
                    tombstone = record_pb2.AccountTombstone.FromString(value)
                    self.deleted_ms[keys.parse_account(key).decode()] = tombstone.deleted_ms
            elif key < keys.RECENT_DELETIONS[1]:
                deleted_ms, prefix = keys.parse_recent_deletion(key)
                if parse_slot(prefix) in self.slots:
                    name = keys.parse_account(prefix).decode()
                    self.deleted_ms[name] = max(deleted_ms, self.deleted_ms.get(name, 0))
            elif keys.ALIASES[0] <= key < keys.ALIASES[1]:
                name = keys.alias_name(key)
                targets = record_pb2.AliasRecord.FromString(value).targets
                if name in self.deleted_ms and len(targets) == 1:
                    self.successors[name] = targets[0]


class RenameCheck:
    """Decides, after each pass of one backup, which shards must be read again."""

    def __init__(self, find_shard: Callable[[str], int]) -> None:
        self._find_shard = find_shard
        self._seen: set[tuple[str, int]] = set()
        self.has_renames = False  # A deletion of the last pass is known to be a rename.

    def find_outdated(self, shards: Mapping[int, ShardDeletions]) -> set[int]:
        """Return the shards that may lack the successor of a deleted account.

        Each deletion counts once, because a read that begins after this call follows it.
        """
        outdated: set[int] = set()
        self.has_renames = False
        for group, shard in shards.items():
            for name, deleted_ms in shard.deleted_ms.items() - self._seen:
                if successor := shard.successors.get(name):
                    self.has_renames = True
                    candidates, margin_ms = {self._find_shard(successor)}, CLOCK_MARGIN_MS
                else:  # A rename that drops the old address looks like any other deletion.
                    candidates, margin_ms = set(shards), 0
                outdated |= {
                    each
                    for each in candidates - {group}
                    if shards[each].read_ms < deleted_ms + margin_ms
                }
            self._seen.update(shard.deleted_ms.items())
        return outdated
