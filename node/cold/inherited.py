"""Releases the packs that several shards have inherited from a split.

The name of a pack states the slots that its shard had when it was registered. The shards that have
those slots now release the pack in ascending order of slots, each when it would otherwise delete
it. A release is a marker next to the pack, and the last shard deletes the pack instead. A parent
thus precedes its child, which can be recovered from it until the split has finished.

These rules keep the packs safe across a split:

- A shard releases or deletes a pack only after all lower slots in its name have released it. Open,
  abandoned and unknown packs are no exception. Failure prevented: Another descendant needs the
  pack, or a suspended leader still locates bodies in it.
- While committed, the parent neither registers nor releases a pack. Failure prevented: A child that
  is recovered from its parent lacks packs.
- A shard does no cold work while it has slots that the map gives to its child. Failure prevented: A
  forced parent that has lost the commit deletes the child's packs, or fences it.
- An unknown claim or fence counts only if its slots overlap those of the shard. Failure prevented:
  The sides stop each other. A copy of the cluster always overlaps, however it was split.
- A needed pack that the shard's lost history has released counts as lost, and is salvaged. Failure
  prevented: `unsafe drop-packs` removes the other copy of its bodies, and another side then deletes
  the pack.

The commit of a split changes no cold row, and all descendants of a shard keep its directory. The
names of claims and fences contain slots too, and a name without slots concerns all descendants.

With a new directory in the bucket for each side, one unreadable pack would keep all deleted mail of
the old one, and an earlier copy of the cluster would not see the new claims.
"""

from __future__ import annotations

from collections.abc import Iterable

from mailraft.internal.v1 import split_pb2
from mailraft.node.cold.session import ColdStepError, LeaderSession
from mailraft.node.mailstore.cold import names
from mailraft.node.mailstore.splits import ownership
from mailraft.objects.s3 import Bucket, ObjectMissingError

_MARKER_TEXT = b"The mailraft shards below this slot no longer need the pack.\n"


def lacks_commit(session: LeaderSession) -> bool:
    """Return whether a shard's state still has slots that the map has given to its children.

    That is the case after a forced recovery, until the leader has repeated the commit.
    """
    children = session.context.list_children(session.group)
    return any(slot in ownership.read_slots(session.view) for slot in children.values())


def retains_child(session: LeaderSession) -> bool:
    """Return whether a child may still have to be recovered from this shard's rows."""
    return ownership.read_split(session.view).phase == split_pb2.SPLIT_PHASE_COMMITTED


def check_not_splitting(session: LeaderSession) -> None:
    """Raise ColdStepError if a split prevents the shard from writing and deleting packs."""
    if lacks_commit(session) or retains_child(session):
        raise ColdStepError("cold storage is paused until the split of the shard has finished")


class PackListing:
    """The packs in some directories, and their releases. Creating it blocks on the bucket."""

    def __init__(self, bucket: Bucket, directories: Iterable[str]) -> None:
        self.sizes: dict[str, int] = {}
        self._releases: dict[str, list[int]] = {}
        for directory in sorted(set(directories)):
            for name, size_bytes in bucket.list(directory):
                if release := names.parse_release_name(name):
                    self._releases.setdefault(release[0], []).append(release[1])
                elif names.parse_pack_name(name):
                    self.sizes[name] = size_bytes

    def list_packs(self) -> list[str]:
        """Return all packs, including those whose interrupted deletion has left only markers."""
        return list(self.sizes | self._releases)

    def is_released(self, name: str, slot: int) -> bool:
        """Return whether the shard that has a slot has released a pack."""
        return any(slot < end for end in self._releases.get(name, ()))

    def list_markers(self, name: str) -> list[str]:
        return [names.release_name(name, end) for end in self._releases.get(name, ())]


def release(bucket: Bucket, listing: PackListing, name: str, slots: range) -> bool:
    """Release or delete a pack, or return False if a shard with lower slots must do so first.

    This function blocks, and can be repeated. Raises BucketError.
    """
    users = names.parse_slots(name)
    if name in listing.sizes or _exists(bucket, name):  # A listing may be incomplete.
        if users.start < slots.start and not listing.is_released(name, slots.start - 1):
            return False
        if slots.stop < users.stop:
            if not listing.is_released(name, slots[-1]):
                marker = names.release_name(name, slots.stop)
                bucket.put(marker, _MARKER_TEXT)
                bucket.get(marker)  # If the marker were lost, the pack would never be deleted.
            return True
        bucket.delete([name])
    if markers := listing.list_markers(name):
        bucket.delete(markers)
    return True


def _exists(bucket: Bucket, name: str) -> bool:
    try:
        bucket.get_range(name, 0, 1)
    except ObjectMissingError:
        return False
    return True
