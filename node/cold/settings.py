"""The cluster settings of cold storage, which every node receives in the cluster map."""

from __future__ import annotations

from dataclasses import dataclass

from mailraft.v1 import admin_pb2, cluster_pb2

_DAY_MS = 24 * 60 * 60 * 1000
GRACE_MS_DEFAULT = _DAY_MS
REPACK_AFTER_MS_DEFAULT = 30 * _DAY_MS
PACK_WAIT_MS_DEFAULT = _DAY_MS
PACK_BYTES_DEFAULT = 32 << 20
# A node holds a few copies of one pack in memory while it encrypts and verifies it.
PACK_BYTES_MIN, PACK_BYTES_MAX = 4 << 10, 128 << 20
# These fields have the same names in mailraft.v1.Settings and in mailraft.v1.LevelPolicy.
FIELDS = (
    "cold_after_ms",
    "cold_recall",
    "cold_grace_ms",
    "cold_repack_after_ms",
    "cold_pack_bytes",
    "cold_pack_wait_ms",
)


@dataclass(frozen=True, slots=True)
class ColdSettings:
    """The settings in effect, with the defaults applied. admin.proto describes each of them.

    The meta group accepts them only at feature level 4, and never `after_ms` together with
    `recall`. If neither is set, no body is moved or recalled, but existing packs are still
    repacked and deleted.
    """

    after_ms: int = 0
    recall: bool = False
    grace_ms: int = GRACE_MS_DEFAULT
    repack_after_ms: int = REPACK_AFTER_MS_DEFAULT
    pack_bytes: int = PACK_BYTES_DEFAULT
    pack_wait_ms: int = PACK_WAIT_MS_DEFAULT

    @classmethod
    def from_policy(cls, policy: cluster_pb2.LevelPolicy | admin_pb2.Settings) -> ColdSettings:
        return cls(
            after_ms=policy.cold_after_ms,
            recall=policy.cold_recall,
            grace_ms=policy.cold_grace_ms or GRACE_MS_DEFAULT,
            repack_after_ms=policy.cold_repack_after_ms or REPACK_AFTER_MS_DEFAULT,
            pack_bytes=policy.cold_pack_bytes or PACK_BYTES_DEFAULT,
            pack_wait_ms=policy.cold_pack_wait_ms or PACK_WAIT_MS_DEFAULT,
        )
