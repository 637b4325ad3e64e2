"""Finds what a prune must keep, because only old files have a body that a kept backup omits."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from mailraft.cluster.backup.body_search import BodySearch
from mailraft.cluster.backup.format.manifest import BackupManifest
from mailraft.cluster.backup.format.store import BackupStore
from mailraft.node.mailstore.cold.rows import Position


class LastCopyFinder:
    """Searches a cluster's backups, which are sorted oldest first, and then its archived log."""

    def __init__(
        self, store: BackupStore, backups: Sequence[BackupManifest], kept: Sequence[BackupManifest]
    ) -> None:
        self._backups = backups
        self._kept = kept
        omitted = defaultdict[int, set[Position]](set)
        for manifest in kept:
            for shard in manifest.shards:
                if shard.omitted:
                    omitted[shard.group].update(shard.omitted)
        self._searches = [
            BodySearch(store, backups[-1].parse_map(), group, positions)
            for group, positions in omitted.items()
        ]

    def find_backups(self) -> set[str]:
        """Return the IDs of the newest other backups that have bodies which all kept ones lack."""
        kept_ids = {each.id for each in self._kept}
        others = [each for each in self._backups if each.id not in kept_ids]
        holders = set[str]()
        for search in self._searches:
            for manifest, found in search.iter_backups([*others, *self._kept]):
                if found:
                    search.wanted -= found.keys()
                    holders.add(manifest.id)
        return holders - kept_ids

    def find_log_bases(self, segments: Sequence[str]) -> dict[str, set[str]]:
        """Return the segments with a body that no backup has, and the backups that precede them."""
        bases = defaultdict[str, set[str]](set)
        for search in self._searches:
            for name in segments:
                if not search.wanted:
                    break
                for position in search.read_segment(name):
                    search.wanted.remove(position)
                    base = search.find_preceding(self._backups, position) or self._backups[0]
                    bases[name].add(base.id)
        return bases


def describe_last_copies(backup_ids: Sequence[str]) -> str:
    return (
        f"kept {' '.join(backup_ids)} for the last copies of bodies that a newer backup omits; "
        "`mailraft backup verify` names their messages"
    )
