"""The names of a shard's objects in the bucket.

    CLUSTER/SHARD/ID/HISTORY/PACK    a pack
    CLUSTER/SHARD/ID/fences/HISTORY  the marker of a history that began with a forced recovery
    CLUSTER/claims/ID/claim-CLAIM    the marker of a cluster that uses the packs below ID

ID, HISTORY, PACK and CLAIM are random and written in hexadecimal. All descendants of a shard keep
its directory, so the names that they create after a split state their slots:

    CLUSTER/SHARD/ID/slots-FIRST-LAST/HISTORY/PACK  a pack
    MARKER.slots-FIRST-LAST                         the marker of a history or a claim
    PACK.released-below-SLOT                        the release of an inherited pack
"""

from __future__ import annotations

import re

from mailraft.internal.v1 import cold_pb2
from mailraft.node.mailstore.splits.ownership import ALL_SLOTS

ID_BYTES = 16
_HEX_ID = re.compile(f"[0-9a-f]{{{2 * ID_BYTES}}}")
_SLOTS = re.compile(r"[./]slots-([0-9]+)-([0-9]+)")
_RELEASE = re.compile(r"(.+)\.released-below-([0-9]+)")
_UNSAFE = re.compile(r"[^A-Za-z0-9_-]")


def shard_prefix(cluster_id: str, shard: int) -> str:
    """Return the value of RegisterPack.prefix for a shard."""
    return f"{_UNSAFE.sub('_', cluster_id)}/shard-{shard}"


def history_directory(shard: cold_pb2.ColdShardRecord, slots: range = ALL_SLOTS) -> str:
    """Return the directory of the packs that a shard registers now."""
    return f"{shard.directory}{_format_slots('/', slots)}/{shard.history.hex()}"


def pack_name(shard: cold_pb2.ColdShardRecord, pack: bytes, slots: range = ALL_SLOTS) -> str:
    """Return the name of a new pack. Use PackRecord.name for a pack that is registered."""
    return f"{history_directory(shard, slots)}/{pack.hex()}"


def parse_pack_name(name: str) -> bytes | None:
    """Return the ID of the pack with this name, or None if it is not the name of a pack."""
    parts = name.split("/")[-2:]
    is_pack = len(parts) == 2 and all(map(_HEX_ID.fullmatch, parts))
    return bytes.fromhex(parts[-1]) if is_pack else None


def fence_directory(shard: cold_pb2.ColdShardRecord) -> str:
    return f"{shard.directory}/fences"


def fence_name(shard: cold_pb2.ColdShardRecord, history: bytes, slots: range = ALL_SLOTS) -> str:
    """Return the name of the marker with which a history stops deletions by other histories."""
    return f"{fence_directory(shard)}/{history.hex()}{_format_slots('.', slots)}"


def claims_root(shard: cold_pb2.ColdShardRecord) -> str:
    """Return the directory of all shards' claims, so that one request lists them."""
    return f"{shard.directory.partition('/')[0]}/claims"


def claim_directory(shard: cold_pb2.ColdShardRecord) -> str:
    return f"{claims_root(shard)}/{shard.directory.rpartition('/')[2]}"


def claim_name(shard: cold_pb2.ColdShardRecord, claim: bytes, slots: range = ALL_SLOTS) -> str:
    return f"{claim_directory(shard)}/claim-{claim.hex()}{_format_slots('.', slots)}"


def release_name(pack: str, end_slot: int) -> str:
    """Return the name of the marker which states that no slot below `end_slot` needs a pack."""
    return f"{pack}.released-below-{end_slot}"


def parse_release_name(name: str) -> tuple[str, int] | None:
    """Return the arguments of `release_name`, or None if this is not the name of a release."""
    match = _RELEASE.fullmatch(name)
    return (match[1], int(match[2])) if match else None


def parse_directory(name: str) -> str:
    return name.rpartition("/")[0]


def parse_slots(name: str) -> range:
    """Return the slots that a shard had when it named a pack or a marker."""
    match = _SLOTS.search(name)
    return range(int(match[1]), int(match[2]) + 1) if match else ALL_SLOTS


def strip_slots(name: str) -> str:
    """Return the name that a marker would have in a shard that was never split."""
    return _SLOTS.sub("", name)


def overlaps(name: str, slots: range) -> bool:
    """Return whether an object concerns any of the slots, unlike one of a split's other side."""
    named = parse_slots(name)
    return named.start < slots.stop and slots.start < named.stop


def is_inherited(name: str, slots: range) -> bool:
    """Return whether a pack may also be used by a shard that has other slots than these."""
    named = parse_slots(name)
    return named.start < slots.start or slots.stop < named.stop


def _format_slots(separator: str, slots: range) -> str:
    return "" if slots == ALL_SLOTS else f"{separator}slots-{slots[0]}-{slots[-1]}"
