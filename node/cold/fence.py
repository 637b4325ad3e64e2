"""Stops the deletion of packs when two histories of a shard share a directory in the bucket.

After a forced recovery, the lost majority may still run. It would repack bodies and delete packs
that the recovered shard needs. The recovered shard therefore writes a marker, and no history
deletes anything while it sees a marker that is neither its own nor that of a predecessor. The
markers of the other side of a split do not count. All functions block and raise BucketError.

These rules protect the packs that a forced recovery needs:

- No pack is deleted until every full voter has its death on disk. Failure prevented: The survivor
  still needs the pack. A deposed leader could even apply an uncommitted move to it, and drop its
  local copies.
- A pack without a record is deleted only at an operator's request. Failure prevented: The lost
  history repacked bodies and deleted the source, so an unknown pack holds the only copy.
- A pack that was open at the recovery becomes an unknown pack instead of being deleted. Failure
  prevented: The same, if the survivor had seen only the registration of the new pack.
- Each pack contains a table of its bodies. Failure prevented: The bodies in an unknown pack cannot
  be identified.
- The new history writes a marker with a random ID, and reads it back. A history deletes nothing
  while it sees a marker that is neither its own nor a predecessor's. Failure prevented: The lost
  majority still runs, repacks, and deletes what the new history needs. Two recoveries of one shard
  stop each other.
- The packs to delete are chosen before the markers are read. Failure prevented: A pack that died
  after the recovery is deleted on the strength of an earlier check.

A pack that the lost history deletes was therefore dead for a whole grace period before the marker
existed. No pack is missing if the marker is written within the grace period after the survivor's
last entry, or if the survivor remained a voter with its data. Otherwise the bodies of a missing
pack are in an unknown pack, unless the lost history deleted or recalled them, or never committed
their move. Such bodies must then come from a backup.
"""

from __future__ import annotations

from mailraft.internal.v1 import cold_pb2
from mailraft.node.mailstore.cold import names
from mailraft.node.mailstore.splits.ownership import ALL_SLOTS
from mailraft.objects.s3 import Bucket, BucketError

_MARKER_TEXT = (
    b"mailraft wrote this marker after `unsafe recover`. It stops the replicas that the recovery "
    b"left out from deleting packs.\n"
)


class FencedError(BucketError):
    """Another history of the shard uses the same packs, so none may be deleted."""


def write_marker(bucket: Bucket, shard: cold_pb2.ColdShardRecord, slots: range = ALL_SLOTS) -> None:
    """Write the marker of the shard's current history, and read it back."""
    name = names.fence_name(shard, shard.history, slots)
    bucket.put(name, _MARKER_TEXT)
    bucket.get(name)  # As with a pack, an acknowledgement does not prove that the object exists.


def remove_markers(bucket: Bucket, shard: cold_pb2.ColdShardRecord, slots: range) -> None:
    """Remove the markers of the shard's current history, including those from before a split."""
    own = names.fence_name(shard, shard.history)
    bucket.delete([each for each in _list(bucket, shard, slots) if names.strip_slots(each) == own])


def check(bucket: Bucket, shard: cold_pb2.ColdShardRecord, slots: range = ALL_SLOTS) -> None:
    """Raise FencedError if the bucket has the marker of a history that the shard does not know.

    Choose the objects to delete before this call. A pack that dies after a successful check may
    die after the marker was written.
    """
    known = {names.fence_name(shard, each) for each in (*shard.earlier_histories, shard.history)}
    for name in _list(bucket, shard, slots):
        if names.strip_slots(name) not in known:
            raise FencedError(
                "no pack is deleted, because `unsafe recover` has created another copy of this "
                "shard that uses the same packs; once the nodes of the unwanted copy are stopped "
                f"for good, delete {name} in {bucket.url}"
            )


def _list(bucket: Bucket, shard: cold_pb2.ColdShardRecord, slots: range) -> list[str]:
    listed = bucket.list(names.fence_directory(shard))
    return [name for name, _ in listed if names.overlaps(name, slots)]
