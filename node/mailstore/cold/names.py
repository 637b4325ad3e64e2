"""The names of a shard's objects in the bucket.

    CLUSTER/SHARD/ID/HISTORY/PACK    a pack
    CLUSTER/SHARD/ID/fences/HISTORY  the marker of a history that began with a forced recovery
    CLUSTER/claims/ID/claim-CLAIM    the marker of a cluster that uses the packs below ID

ID, HISTORY, PACK and CLAIM are random and written in hexadecimal.
"""

from __future__ import annotations

import re

from mailraft.internal.v1 import cold_pb2

ID_BYTES = 16
_HEX_ID = re.compile(f"[0-9a-f]{{{2 * ID_BYTES}}}")
_UNSAFE = re.compile(r"[^A-Za-z0-9_-]")


def shard_prefix(cluster_id: str, shard: int) -> str:
    """Return the value of RegisterPack.prefix for a shard."""
    return f"{_UNSAFE.sub('_', cluster_id)}/shard-{shard}"


def history_directory(shard: cold_pb2.ColdShardRecord) -> str:
    """Return the directory of the packs that were registered since the last forced recovery."""
    return f"{shard.directory}/{shard.history.hex()}"


def pack_name(shard: cold_pb2.ColdShardRecord, pack: bytes) -> str:
    """Return the name of a new pack. Use PackRecord.name for a pack that is registered."""
    return f"{history_directory(shard)}/{pack.hex()}"


def parse_pack_name(name: str) -> bytes | None:
    """Return the ID of the pack with this name, or None if it is not the name of a pack."""
    parts = name.split("/")[-2:]
    is_pack = len(parts) == 2 and all(map(_HEX_ID.fullmatch, parts))
    return bytes.fromhex(parts[-1]) if is_pack else None


def fence_directory(shard: cold_pb2.ColdShardRecord) -> str:
    return f"{shard.directory}/fences"


def fence_name(shard: cold_pb2.ColdShardRecord, history: bytes) -> str:
    """Return the name of the marker with which a history stops deletions by other histories."""
    return f"{fence_directory(shard)}/{history.hex()}"


def claims_root(shard: cold_pb2.ColdShardRecord) -> str:
    """Return the directory of all shards' claims, so that one request lists them."""
    return f"{shard.directory.partition('/')[0]}/claims"


def claim_directory(shard: cold_pb2.ColdShardRecord) -> str:
    return f"{claims_root(shard)}/{shard.directory.rpartition('/')[2]}"


def claim_name(shard: cold_pb2.ColdShardRecord, claim: bytes) -> str:
    return f"{claim_directory(shard)}/claim-{claim.hex()}"
