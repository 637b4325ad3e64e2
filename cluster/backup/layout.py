"""Assigns each slot to exactly one shard of a backup, although shards split while it is taken.

A parent that is read before the commit of a split supplies the slots of both sides. If it is read
afterwards, its child is added to the backup.
"""

from __future__ import annotations

import asyncio
from itertools import groupby

from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.shard_map import collect_origins
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors
from mailraft.wire.slots import compute_slot

# The controller records a child in the map shortly after the commit.
MAP_ATTEMPTS, MAP_DELAY_S = 120, 0.5


class BackupLayout:
    """The shards of one backup. `slots` has the slots that each of them must supply."""

    def __init__(self, nodes: BackupNodeClient) -> None:
        self._nodes = nodes
        self.slots = {group: set[int]() for group in nodes.groups}
        for each in nodes.map.slots:
            self.slots[each.shard].update(range(each.first_slot, each.last_slot + 1))

    def find_shard(self, account_id: str) -> int:
        slot = compute_slot(account_id)
        return next(group for group, slots in self.slots.items() if slot in slots)

    async def narrow(self, group: int, last_slot: int) -> list[int]:
        """Give the slots of a shard above `last_slot` to its children, and return those.

        Raises UnavailableError if the cluster map does not record them in time.
        """
        slots, children = self.slots[group], list[int]()
        for attempt in range(MAP_ATTEMPTS):
            if max(slots, default=0) <= last_slot:
                return children
            await asyncio.sleep(MAP_DELAY_S if attempt else 0)
            await self._nodes.refresh_map()
            for child, origin in collect_origins(self._nodes.map).items():
                is_new = origin.parent_shard == group and child not in self.slots
                if is_new and origin.split_slot > last_slot:
                    self.slots[child] = {each for each in slots if each >= origin.split_slot}
                    slots -= self.slots[child]
                    children.append(child)
        raise errors.UnavailableError(
            f"shard {group} was split, but the cluster map does not have the new shard yet; "
            "repeat the backup when the split has finished"
        )

    def build_map(self) -> cluster_pb2.ClusterMap:
        """Return the current cluster map without the splits that followed the reads."""
        saved = cluster_pb2.ClusterMap()
        saved.CopyFrom(self._nodes.map)
        if later := set(self._nodes.groups) - self.slots.keys():
            del saved.shards[:], saved.slots[:]
            saved.shards.extend(each for each in self._nodes.map.shards if each.id not in later)
            owners = {slot: group for group, slots in self.slots.items() for slot in slots}
            for group, run in groupby(sorted(owners), owners.__getitem__):
                part = list(run)
                saved.slots.add(first_slot=part[0], last_slot=part[-1], shard=group)
        return saved
