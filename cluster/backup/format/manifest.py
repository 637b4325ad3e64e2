"""The manifest that describes a backup, and the names of a cluster's files in the store."""

from __future__ import annotations

import hashlib
import json
import secrets
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from typing import Any

from google.protobuf.json_format import ParseDict

from mailraft.cluster.backup.format.envelope import BackupFileKind, DamagedBackupError, seal, unseal
from mailraft.cluster.backup.format.history import compute_history
from mailraft.cluster.backup.format.store import BackupStore
from mailraft.cluster.errors import ClusterError, ExitCode
from mailraft.v1 import cluster_pb2
from mailraft.wire.slots import SLOTS

# Earlier releases reject unknown fields everywhere in a manifest except in its cluster map.
_OMITTED_KEY = "omittedBodies"
_CAUSES_KEY = "omissionCauses"
_CAUSE_FIELDS = ("omission_cause", "is_omission_temporary")
# An incomplete shard refers to this chunk, which no store has. Earlier releases therefore report
# the backup as damaged, even where they ignore the list of omitted bodies. Its index is that of the
# entry which creates a shard, so a restore never needs it.
_ABSENT_CHUNK = {
    "sha256": "omitted-bodies",
    "rows": 0,
    "size_bytes": 0,
    "first_index": 1,
    "last_index": 1,
}


class BackupNotFoundError(ClusterError):
    """The store has no backup with the given ID, or no backup at all."""

    exit_code = ExitCode.NOT_FOUND
    reason = "BACKUP_NOT_FOUND"


@dataclass(frozen=True, slots=True)
class SlotOwner:
    """Selects whichever shard owns a slot, so that a restore follows its accounts across splits."""

    slot: int


ShardSelector = int | SlotOwner


@dataclass(frozen=True, slots=True)
class BackupChunk:
    """One file of rows from one column family.

    For bodies, `first_index` and `last_index` give the range of log entries that they came from.
    """

    sha256: str
    rows: int
    size_bytes: int
    first_index: int = 0
    last_index: int = 0
    file: str = ""  # The file name, unless it is the hash.

    @property
    def name(self) -> str:
        file = self.file or self.sha256
        return f"chunks/{file[:2]}/{file}"


@dataclass(frozen=True, slots=True)
class ShardBackup:
    """The backup of one shard at one applied index."""

    group: int
    index: int
    term: int
    digest: str
    clock_ms: int  # The highest timestamp of any command applied to the state.
    accounts: int
    messages: int
    bodies: int  # The number of bodies that the state references.
    state: tuple[BackupChunk, ...]
    body_chunks: tuple[BackupChunk, ...]
    # The index and ordinal of each referenced body that is absent, because it was unreadable.
    omitted: tuple[tuple[int, int], ...] = ()
    omission_cause: str = ""  # One of the causes, if a node has reported any.
    is_omission_temporary: bool = False  # Some bodies may be readable again without a repair.

    @property
    def size_bytes(self) -> int:
        """The uncompressed size of the shard's rows, which a temporary engine needs on disk."""
        return sum(chunk.size_bytes for _, chunk in self.iter_files())

    def iter_files(self) -> Iterator[tuple[BackupFileKind, BackupChunk]]:
        """Yield each chunk with the kind of its file."""
        yield from ((BackupFileKind.STATE, each) for each in self.state)
        yield from ((BackupFileKind.BODIES, each) for each in self.body_chunks)


@dataclass(frozen=True, slots=True)
class BackupManifest:
    """The description of one backup of an entire cluster."""

    id: str
    cluster_id: str
    release: str
    began_ms: int
    ended_ms: int
    parent: str  # The ID of the backup whose bodies are reused; empty for a full backup.
    new_bytes: int  # The bytes that this backup added to the store.
    # In protobuf's JSON encoding. It assigns each slot to the shard whose backup supplies it.
    cluster_map: dict[str, Any] = field(default_factory=dict)
    settings: dict[str, Any] = field(default_factory=dict)
    shards: tuple[ShardBackup, ...] = ()

    @property
    def name(self) -> str:
        return f"{format_backups_prefix(self.cluster_id)}{self.id}"

    @property
    def size_bytes(self) -> int:
        """The uncompressed size of all rows in the backup."""
        return sum(chunk.size_bytes for chunk in self.chunks())

    @property
    def omitted_bodies(self) -> int:
        return sum(len(each.omitted) for each in self.shards)

    def describe_omission(self) -> str:
        """Say which bodies the backup omits and why, or return "" if it is complete."""
        shards = [each for each in self.shards if each.omitted]
        if not shards:
            return ""
        groups = " ".join(f"s{each.group}" for each in shards)
        causes = filter(None, (each.omission_cause for each in shards))
        cause = next(causes, "no replica had an intact copy")
        return (
            f"the backup {self.id} omits {self.omitted_bodies} bodies of {groups}, because {cause}"
        )

    def parse_map(self) -> cluster_pb2.ClusterMap:
        """Return the saved cluster map. Raises ParseError."""
        return ParseDict(self.cluster_map, cluster_pb2.ClusterMap(), ignore_unknown_fields=True)

    def chunks(self) -> Iterator[BackupChunk]:
        for shard in self.shards:
            yield from shard.state
            yield from shard.body_chunks

    def shard(self, group: ShardSelector) -> ShardBackup | None:
        if isinstance(group, SlotOwner):
            slot = group.slot
            group = next((owner for owner, slots in self._iter_ranges() if slot in slots), 0)
        return next((each for each in self.shards if each.group == group), None)

    def collect_slots(self, group: int) -> set[int]:
        """Return the slots that the backup of a shard supplies. Its other rows are foreign."""
        if "slots" not in self.cluster_map:
            return set(range(SLOTS))
        return {slot for owner, slots in self._iter_ranges() if owner == group for slot in slots}

    def _iter_ranges(self) -> Iterator[tuple[int, range]]:
        for each in self.cluster_map.get("slots", ()):
            yield each["shard"], range(each.get("firstSlot", 0), each.get("lastSlot", 0) + 1)

    def configuration_version(self, group: int) -> int:
        """Return a shard's membership version from the saved cluster map, or 0 if it has none."""
        for each in self.cluster_map.get("shards", ()):
            if int(each.get("id", 0)) == group:
                return int(each.get("configurationVersion", 0))
        return 0

    def sort_key(self) -> tuple[bool, int, list[tuple[int, int]], str]:
        """Return the key that sorts the backups of a cluster from oldest to newest.

        The log positions decide, because a clock may have been wrong. Only the backups of
        releases before 0.4, which may record a wrong history, are sorted by their start times.
        """
        positions = [(self.history(each.group), each.index) for each in self.shards]
        if self.keeps_histories_apart:
            return True, 0, positions, self.id
        return False, self.began_ms, positions, self.id

    def history(self, group: ShardSelector) -> int:
        """Return a shard's history number in this backup: the count of its forced recoveries.

        A `backup stream` of release 0.3.0 that ran during a forced recovery recorded the previous
        history instead.
        """
        shard = self.shard(group)
        return compute_history(shard.index, self.configuration_version(shard.group)) if shard else 0

    @property
    def keeps_histories_apart(self) -> bool:
        """Whether the backup is from release 0.4 or later.

        Earlier releases could wrongly reuse message bodies that were backed up before a forced
        recovery.
        """
        numbers = [int(each) for each in self.release.split(".")[:2] if each.isdecimal()]
        return numbers >= [0, 4]

    def encode(self) -> bytes:
        # Earlier releases reject unknown fields, so an empty `file` is omitted.
        fields = asdict(
            self, dict_factory=lambda items: dict(each for each in items if each != ("file", ""))
        )
        for shard in fields["shards"]:
            _encode_omission(shard, fields["cluster_map"])
        has_splits = any("origin" in each for each in self.cluster_map.get("shards", ()))
        data = json.dumps(fields, indent=1).encode()
        return seal(BackupFileKind.MANIFEST, data, has_splits=has_splits)


def compute_tag(manifest_name: str) -> str:
    """Return a fixed-length identifier of a backup that is unique among all clusters."""
    return hashlib.sha256(manifest_name.encode()).hexdigest()[:16]


def generate_chunk_file(manifest_name: str) -> str:
    """Return a file name that is never used again, and ends with the tag of its backup."""
    return f"{secrets.token_hex(16)}-{compute_tag(manifest_name)}"


def is_manifest_name(name: str) -> bool:
    return name.split("/")[2:3] == ["backups"]


def find_reusable_shard(
    parent: BackupManifest | None, group: int, history: int
) -> ShardBackup | None:
    """Return the parent's shard backup if a new backup may reuse its message bodies.

    The history number counts the shard's forced recoveries, across which bodies cannot be reused.
    Returns None if all bodies must be read.
    """
    if parent is None or parent.history(group) != history:
        return None
    return parent.shard(group) if parent.keeps_histories_apart or not history else None


def decode(name: str, sealed: bytes) -> BackupManifest:
    """Verify and parse a manifest file. Raises DamagedBackupError or NewerBackupError."""
    fields = json.loads(unseal(BackupFileKind.MANIFEST, name, sealed))
    omitted = fields.get("cluster_map", {}).pop(_OMITTED_KEY, {})
    causes = fields.get("cluster_map", {}).pop(_CAUSES_KEY, {})
    fields["shards"] = tuple(_decode_shard(each, omitted, causes) for each in fields["shards"])
    manifest = BackupManifest(**fields)
    if manifest.name != name:
        raise DamagedBackupError(f"{name} holds the manifest of another backup, {manifest.name}")
    return manifest


def format_backups_prefix(cluster_id: str) -> str:
    return f"clusters/{cluster_id}/backups/"


def format_log_prefix(cluster_id: str) -> str:
    return f"clusters/{cluster_id}/log/"


def format_head_name(cluster_id: str) -> str:
    return f"clusters/{cluster_id}/head"


def format_owner_name(cluster_id: str) -> str:
    return f"clusters/{cluster_id}/owner"


def format_conflict_name(cluster_id: str) -> str:
    return f"clusters/{cluster_id}/conflict"


def list_backups(store: BackupStore, cluster_id: str = "") -> list[BackupManifest]:
    """Read the manifests of one cluster, or of all clusters in the store, oldest first.

    Raises DamagedBackupError.
    """
    manifests = [decode(name, store.get(name)) for name in list_manifest_names(store, cluster_id)]
    return sorted(manifests, key=BackupManifest.sort_key)


def list_intact_backups(
    store: BackupStore, cluster_id: str
) -> tuple[list[BackupManifest], list[str]]:
    """Return a cluster's intact manifests, oldest first, and the names of the damaged ones.

    The caller must report the damaged ones. Code that deletes files must assume that a damaged
    manifest needs any of them.
    """
    intact, damaged = [], []
    for name in list_manifest_names(store, cluster_id):
        try:
            intact.append(decode(name, store.get(name)))
        except DamagedBackupError:
            damaged.append(name)
    return sorted(intact, key=BackupManifest.sort_key), sorted(damaged)


def describe_skipped_manifest(name: str) -> str:
    return f"the manifest {name} is damaged, so that backup was skipped"


def list_manifest_names(store: BackupStore, cluster_id: str = "") -> list[str]:
    names = store.list(format_backups_prefix(cluster_id) if cluster_id else "clusters/")
    return [name for name, _ in names if is_manifest_name(name)]


def find_only_cluster(store: BackupStore) -> str:
    """Return the ID of the only cluster in the store.

    Raises BackupNotFoundError if there are none or several.
    """
    names = {name: name.split("/")[1] for name, _ in store.list("clusters/")}
    # A cluster whose first backup has failed has only its owner file.
    ids = sorted({each for name, each in names.items() if name != format_owner_name(each)})
    if len(ids) == 1:
        return ids[0]
    if not ids:
        raise BackupNotFoundError("the store holds no backup", "create one: mailraft backup create")
    raise BackupNotFoundError(
        f"the store holds backups of {len(ids)} clusters", f"select one with --of: {', '.join(ids)}"
    )


def _encode_omission(shard: dict[str, Any], cluster_map: dict[str, Any]) -> None:
    """Move the fields that earlier releases would reject from a shard to the cluster map."""
    omitted = shard.pop("omitted")
    cause = {name: shard.pop(name) for name in _CAUSE_FIELDS}
    if omitted:
        group = str(shard["group"])
        text = " ".join(f"{index}-{ordinal}" for index, ordinal in omitted)
        cluster_map.setdefault(_OMITTED_KEY, {})[group] = text
        cluster_map.setdefault(_CAUSES_KEY, {})[group] = cause
        shard["body_chunks"] = [_ABSENT_CHUNK, *shard["body_chunks"]]


def _decode_shard(
    fields: dict[str, Any], omitted: dict[str, str], causes: dict[str, dict[str, Any]]
) -> ShardBackup:
    cause = causes.get(str(fields["group"]), {})
    fields |= {name: cause[name] for name in _CAUSE_FIELDS if name in cause}
    for name in ("state", "body_chunks"):
        fields[name] = tuple(BackupChunk(**each) for each in fields[name] if each != _ABSENT_CHUNK)
    pairs = (each.split("-") for each in omitted.get(str(fields["group"]), "").split())
    fields["omitted"] = tuple((int(index), int(ordinal)) for index, ordinal in pairs)
    return ShardBackup(**fields)
