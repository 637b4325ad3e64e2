"""Pure functions that encode and decode the records stored by the engine."""

from __future__ import annotations

from dataclasses import dataclass

from google.protobuf.message import DecodeError, Message

from mailraft.internal.v1 import raft_pb2, record_pb2, split_pb2
from mailraft.node.common.interfaces import (
    Configuration,
    Entry,
    EntryKind,
    HardState,
    LogBase,
    LogCorruptError,
    ReplicaId,
)
from mailraft.node.engine.errors import CorruptionError, UnknownRecordFormatError
from mailraft.node.engine.files.checksum import entry_checksum
from mailraft.wire import feature_levels

FORMAT = 1


@dataclass(frozen=True, slots=True)
class StoreIdentity:
    """The cluster and node that own a data directory, and the last stored feature level."""

    cluster_id: str
    node: int
    feature_level: int = feature_levels.FIRST


@dataclass(frozen=True, slots=True)
class ReplicaMetadata:
    """The stored metadata of a replica: its id, the base of its log and its live generation.

    `reserved_generation` is the highest generation ever allocated. Rows of a failed snapshot may be
    stored under it.
    """

    replica: ReplicaId
    base: LogBase
    generation: int
    reserved_generation: int
    rejoining: bool = False
    diverged: bool = False
    lost: bool = False


@dataclass(frozen=True, slots=True)
class AppliedPosition:
    """The last entry whose effects are in the state, and the digest of all effects up to it."""

    index: int
    term: int
    digest: bytes


def _parse[M: Message](record: M, data: bytes, *, newest: int = FORMAT) -> M:
    """Parse `data` into a record that has a `format` field, and check the format.

    Raises CorruptionError or UnknownFormatError.
    """
    name = type(record).__name__
    try:
        record.ParseFromString(data)
    except DecodeError as error:
        raise CorruptionError(f"a stored {name} cannot be parsed: {error}") from error
    stored_format = getattr(record, "format", 0)
    if not stored_format:
        raise CorruptionError(f"a stored {name} has no format version")
    if stored_format > newest:
        raise UnknownRecordFormatError(
            f"a stored {name} has format {stored_format}, but this release supports only up to "
            f"{newest}: start the release that wrote this data directory, or a newer one"
        )
    return record


def decode_fork(data: bytes) -> split_pb2.ForkRecord:
    return _parse(split_pb2.ForkRecord(), data)


def encode_identity(identity: StoreIdentity) -> bytes:
    return record_pb2.NodeRecord(
        format=identity.feature_level, cluster_id=identity.cluster_id, node=identity.node
    ).SerializeToString()


def decode_identity(data: bytes) -> StoreIdentity:
    """Decode a node's identity record.

    Raises UnknownFormatError if this release does not support the stored feature level.
    """
    record = _parse(record_pb2.NodeRecord(), data, newest=feature_levels.LEVEL)
    return StoreIdentity(record.cluster_id, record.node, record.format)


def encode_configuration(configuration: Configuration) -> raft_pb2.Configuration:
    return raft_pb2.Configuration(
        format=FORMAT,
        version=configuration.version,
        voters=configuration.voters,
        learners=configuration.learners,
    )


def decode_configuration(record: raft_pb2.Configuration) -> Configuration:
    return Configuration(record.version, tuple(record.voters), tuple(record.learners))


def decode_configuration_entry(entry: Entry) -> Configuration:
    """Decode the payload of a CONFIGURATION entry. Raises CorruptionError."""
    return decode_configuration(_parse(raft_pb2.Configuration(), entry.payload))


def encode_group(metadata: ReplicaMetadata) -> bytes:
    return record_pb2.GroupRecord(
        format=FORMAT,
        replica=metadata.replica,
        base_index=metadata.base.index,
        base_term=metadata.base.term,
        configuration=encode_configuration(metadata.base.configuration),
        generation=metadata.generation,
        burnt_generation=metadata.reserved_generation,
        amnesic=metadata.rejoining,
        diverged=metadata.diverged,
        lost=metadata.lost,
    ).SerializeToString()


def decode_group(data: bytes) -> ReplicaMetadata:
    record = _parse(record_pb2.GroupRecord(), data)
    base = LogBase(record.base_index, record.base_term, decode_configuration(record.configuration))
    # The first release did not store reserved generations.
    reserved = max(record.burnt_generation, record.generation)
    return ReplicaMetadata(
        record.replica,
        base,
        record.generation,
        reserved,
        record.amnesic,
        record.diverged,
        record.lost,
    )


def encode_hard_state(state: HardState) -> bytes:
    return record_pb2.HardStateRecord(
        format=FORMAT, term=state.term, voted_for=state.voted_for
    ).SerializeToString()


def decode_hard_state(data: bytes) -> HardState:
    record = _parse(record_pb2.HardStateRecord(), data)
    return HardState(record.term, record.voted_for)


def encode_applied(position: AppliedPosition) -> bytes:
    return record_pb2.ShardRecord(
        format=FORMAT,
        applied_index=position.index,
        applied_term=position.term,
        digest=position.digest,
    ).SerializeToString()


def decode_applied(data: bytes) -> AppliedPosition:
    record = _parse(record_pb2.ShardRecord(), data)
    return AppliedPosition(record.applied_index, record.applied_term, record.digest)


def encode_entry(entry: Entry) -> bytes:
    """Encode a log entry without its bodies, but with a checksum that also covers the bodies."""
    return record_pb2.LogRecord(
        format=FORMAT,
        term=entry.term,
        kind=raft_pb2.EntryKind.ValueType(entry.kind),
        payload=entry.payload,
        body_count=len(entry.bodies),
        crc32c=entry_checksum(entry),
    ).SerializeToString()


def parse_entry(group: int, index: int, data: bytes) -> record_pb2.LogRecord:
    """Parse a stored log record without verifying its checksum. Raises LogCorruptError."""
    try:
        return _parse(record_pb2.LogRecord(), data)
    except CorruptionError as error:
        raise log_corrupt_error(group, index, str(error)) from error


def decode_entry(
    group: int, index: int, record: record_pb2.LogRecord, bodies: tuple[bytes, ...]
) -> Entry:
    """Build an entry from its record and bodies, and verify it. Raises LogCorruptError."""
    try:
        entry = Entry(index, record.term, EntryKind(record.kind), record.payload, bodies)
    except ValueError as error:
        raise log_corrupt_error(group, index, str(error)) from error
    if entry_checksum(entry) != record.crc32c:
        raise log_corrupt_error(group, index, "the checksum does not match")
    return entry


def log_corrupt_error(group: int, index: int, reason: str) -> LogCorruptError:
    return LogCorruptError(f"group {group}, log entry {index}: {reason}")
