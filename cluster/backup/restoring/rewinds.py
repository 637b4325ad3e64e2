"""Finds the entries of an archived log that have set a shard's clock back.

The commands before such a rewind were stamped by a clock that was ahead, but happened before it.
A restore to a later time must not stop at them.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import dropwhile, pairwise

from mailraft.cluster.backup.format.archive import (
    iter_rewinds,
    iter_segments_or_damage,
    list_segment_names,
)
from mailraft.cluster.backup.format.manifest import BackupManifest, ShardSelector, SlotOwner
from mailraft.cluster.backup.format.segment_name import parse_link
from mailraft.cluster.backup.format.store import BackupStore
from mailraft.cluster.backup.wrong_dates import WrongDatePeriod, WrongDateSurvey
from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.internal.v1 import raft_pb2
from mailraft.node.consensus.forcing import history_number


def find_last_rewind(
    store: BackupStore, base: BackupManifest, group: ShardSelector, at_ms: int
) -> int:
    """Return the index of the last rewind to a time between a backup and `at_ms`, or 0."""
    shard = base.shard(group)
    assert shard is not None, "the caller checked that the backup has this shard"
    last_index = 0
    names = list_segment_names(store, base.cluster_id)
    for _, segment in iter_segments_or_damage(store, _iter_candidates(names)):
        if isinstance(segment, str):
            continue
        for index, time_ms in iter_rewinds(_iter_own_entries(segment, shard.group, group)):
            is_same_history = history_number(index) == history_number(shard.index)
            if is_same_history and shard.clock_ms <= time_ms <= at_ms:
                last_index = max(last_index, index)
    return last_index


def list_wrong_dates(store: BackupStore, cluster_id: str, group: int) -> list[WrongDatePeriod]:
    """Return the periods in which the commands of a shard were dated by a wrong clock."""
    names = list_segment_names(store, cluster_id)
    breaks = set(_iter_candidates(names))
    ends = {previous for previous, name in pairwise(names) if name in breaks}
    if breaks:
        ends.add(names[-1])
    survey = WrongDateSurvey()
    for name, segment in iter_segments_or_damage(store, sorted(breaks | ends)):
        if not isinstance(segment, str):
            survey.add(name, segment)
    return survey.list_periods(group)


def _iter_candidates(names: list[str]) -> Iterator[str]:
    """Yield the few segments that may have a rewind. Releases without links had none."""
    for name in dropwhile(lambda each: parse_link(each) is None, names):
        link = parse_link(name)
        if link is None or not link.is_continuous:
            yield name


def _iter_own_entries(
    segment: pb.LogSegment, first: int, selector: ShardSelector
) -> Iterator[raft_pb2.LogEntry]:
    """Yield the entries of the shard `first`, and of the children that have taken the slot."""
    owner = next((each for each in segment.shards if each.group == first), None)
    if owner is None:
        return
    if isinstance(selector, SlotOwner):
        # A segment lists the shards by number, which is the order of the splits.
        for shard in segment.shards:
            origin = shard.origin
            if origin.parent_shard == owner.group and origin.split_slot <= selector.slot:
                yield from (each for each in owner.entries if each.index <= origin.split_index)
                owner = shard
    yield from owner.entries
