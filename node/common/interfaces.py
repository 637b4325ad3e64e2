"""The data types and protocols that the packages of a node share.

This module imports none of those packages, which are:

- `engine` stores logs and state on disk, and provides views of them.
- `consensus` decides the order of log entries, without doing any I/O.
- `mailstore` is a StateMachine that turns committed entries into effects and replies.
- `replica` combines these three for one replica, and `runtime` performs their I/O.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from mailraft.common.background import TransientError

GroupId = int  # The number of a shard, which is one Raft group.
META_GROUP: GroupId = 0  # Stores the cluster map. Mail shards are numbered from 1.
MAP_FILE = "cluster-map.json"  # A node's copy of the cluster map, in its data directory.
ReplicaId = int  # node number << 32 | incarnation; 0 means no replica.
# This bit is set in the id of a witness, a replica that stores the log but has no state. Since it
# is part of the id, a replica never changes its kind, and no two nodes can disagree about it. It
# lies between the sequential part of the incarnation and the count of forced recoveries, because
# node numbers use all of their 32 bits.
WITNESS_BIT = 1 << 23


def replica_id(node: int, incarnation: int, *, witness: bool = False) -> ReplicaId:
    """Return the id of one incarnation of a replica on a node.

    Ids are never reused, so a vote of an old incarnation cannot count for a new one.
    """
    return node << 32 | incarnation | (WITNESS_BIT if witness else 0)


def get_node_number(replica: ReplicaId) -> int:
    return replica >> 32


def is_witness(replica: ReplicaId) -> bool:
    """Return whether a replica is a witness, which votes and stores the log but applies nothing."""
    return bool(replica & WITNESS_BIT)


class EntryKind(enum.IntEnum):
    """The kind of a log entry. The values match mailraft.internal.v1.EntryKind."""

    NOOP = 1
    COMMAND = 2
    CONFIGURATION = 3


@dataclass(frozen=True, slots=True)
class Entry:
    """One entry of a group's Raft log. `bodies` holds encoded message bodies in ordinal order."""

    index: int
    term: int
    kind: EntryKind
    payload: bytes = b""
    bodies: tuple[bytes, ...] = ()

    @property
    def size_bytes(self) -> int:
        return self.bytes_without_bodies + sum(map(len, self.bodies))

    @property
    def bytes_without_bodies(self) -> int:
        """The size of the entry without its message bodies, which is what log compaction frees."""
        return ENTRY_OVERHEAD_BYTES + len(self.payload)


ENTRY_OVERHEAD_BYTES = 64  # Keys, framing and checksums, for limits that count bytes.


@dataclass(frozen=True, slots=True)
class HardState:
    """The persistent Raft state: the current term and the vote (Raft figure 2).

    It must be durable before any message that depends on it is sent.
    """

    term: int = 0
    voted_for: ReplicaId = 0


@dataclass(frozen=True, slots=True)
class Configuration:
    """The voters and learners of a Raft group.

    Both tuples are sorted, so that every process iterates over them in the same order.
    """

    version: int
    voters: tuple[ReplicaId, ...]
    learners: tuple[ReplicaId, ...] = ()


@dataclass(frozen=True, slots=True)
class LogBase:
    """The position just before the first retained log entry, and the configuration there."""

    index: int
    term: int
    configuration: Configuration


# ---- consensus -> engine: writes, executed in order and without fsync ----------------------------


@dataclass(frozen=True, slots=True)
class AppendEntries:
    group: GroupId
    entries: tuple[Entry, ...]


@dataclass(frozen=True, slots=True)
class TruncateLog:
    """A write that removes every log entry at or above `from_index`, including its bodies."""

    group: GroupId
    from_index: int


@dataclass(frozen=True, slots=True)
class SaveHardState:
    group: GroupId
    hard_state: HardState


@dataclass(frozen=True, slots=True)
class CompactLog:
    """A write that moves the start of the log up to `base`, an entry that is already applied.

    Message bodies that the state still refers to are kept.
    """

    group: GroupId
    base: LogBase


@dataclass(frozen=True, slots=True)
class DiscardLog:
    """A write that removes a witness's log up to `base`, including the message bodies.

    `base` is a committed entry. If it lies beyond the end of the log, the log continues after it.
    """

    group: GroupId
    base: LogBase


@dataclass(frozen=True, slots=True)
class InstallSnapshot:
    """A write that makes a completely received snapshot generation the replica's live state.

    The log restarts empty after `base`, the last entry whose effects the snapshot contains.
    `digest` covers all effects up to that entry. `overwrite` is set when an operator recovers the
    replica from a kept copy, which then replaces the state however far the replica has advanced.
    """

    group: GroupId
    generation: int
    base: LogBase
    digest: bytes
    overwrite: bool = False


@dataclass(frozen=True, slots=True)
class EndRejoin:
    """A write that ends rejoining: the replica may vote again, and counts towards quorums.

    It is issued once the replica has recovered everything that it could have promised before.
    """

    group: GroupId


@dataclass(frozen=True, slots=True)
class ReplaceReplicaId:
    """A write that gives a replica a new id, which is not bound by the old id's promises.

    The whole log has been applied and is discarded. The log restarts empty after `base`.
    """

    group: GroupId
    replica: ReplicaId
    base: LogBase


LogWrite = (
    AppendEntries
    | TruncateLog
    | SaveHardState
    | CompactLog
    | DiscardLog
    | InstallSnapshot
    | EndRejoin
)


@dataclass(frozen=True, slots=True)
class StoredLog:
    """The persistent Raft state and log boundaries that a replica loads from disk at startup."""

    replica: ReplicaId
    base: LogBase
    hard_state: HardState
    last_index: int
    last_term: int
    applied_index: int
    log_bytes: int = 0  # The approximate size of the log, without message bodies.
    rejoining: bool = False  # Started on an empty disk, so it may have forgotten earlier promises.
    lost: bool = False  # Rejoining, and known to have held data before.
    # The index and configuration of each CONFIGURATION entry above the base, in ascending order.
    configurations: tuple[tuple[int, Configuration], ...] = ()
    # A snapshot with this generation number or a lower one was started for an earlier incarnation.
    reserved_generation: int = 0


class LogReader(Protocol):
    """Reads one group's log. Indexes outside [base.index + 1, last_index] return no entries."""

    def entries(self, first: int, last: int, max_bytes: int) -> Sequence[Entry]:
        """Return the entries from `first` to `last` in order, limited to about `max_bytes`.

        The result ends with the entry that exceeds `max_bytes`, so it has at least one entry.
        Raises LogCorruptError if a checksum does not match or an entry is missing.
        """

    def term(self, index: int) -> int | None:
        """Return the term of an entry without reading its bodies, or None if it is not stored."""


class RepairPendingError(TransientError):
    """A read has failed on damage that the node is repairing, so it can be repeated later."""


class LogCorruptError(Exception):
    """A stored log entry is corrupt, missing or unreadable, so the replica stops for now."""


# ---- mailstore <-> engine: views and effects -----------------------------------------------------


class View(Protocol):
    """Read access to a shard's state as keys and values.

    Keys are relative to the shard and its generation. A read sees every earlier write, and a scan
    sees the state as it was when the scan started.
    """

    def get(self, key: bytes) -> bytes | None: ...

    def get_many(self, row_keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the value of each key in order, at about half the cost of separate `get` calls."""

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the pairs with start <= key < end, in ascending order unless `reverse` is set.

        Corrupt data raises engine.CorruptionError; the scan never silently ends early.
        """


class LiveView(View, Protocol):
    """A view of a replica's current state, which changes with each applied entry."""

    def pin(self) -> View:
        """Return a view of the current state that later writes do not affect.

        Hold the result for one RPC at most.
        """

    def read_first_rows(self, start: bytes, end: bytes, count: int) -> list[tuple[bytes, bytes]]:
        """Return the first row of each of up to `count` accounts with start <= key < end.

        That row is the account's record, unless the account was deleted.
        """


# This class is not frozen, because a frozen dataclass takes twice as long to construct and one
# delivery creates fourteen of these objects on each replica.
@dataclass(slots=True, unsafe_hash=True)
class Put:
    """An effect that stores `value` under `key`. Treat instances as immutable."""

    key: bytes
    value: bytes


@dataclass(frozen=True, slots=True)
class Delete:
    key: bytes


@dataclass(frozen=True, slots=True)
class DeleteRange:
    """An effect that removes every key with start <= key < end."""

    start: bytes
    end: bytes


@dataclass(frozen=True, slots=True)
class DeleteBody:
    """An effect that removes the local copy of a body: number `ordinal` of entry `index`."""

    index: int
    ordinal: int


@dataclass(frozen=True, slots=True)
class RestoreBody:
    """An effect that undoes a DeleteBody, with a copy from the entry that is being applied.

    `source_ordinal` is the number of the copy among the bodies of that entry.
    """

    index: int
    ordinal: int
    source_ordinal: int


@dataclass(frozen=True, slots=True)
class CommitFork:
    """An effect that makes the local fork a replica of `child`, if `tokens` includes its token.

    It is the last effect of its entry. The child has the state after that entry, and `effects`
    are applied to it at the next index, which becomes the base of its log.
    """

    child: GroupId
    configuration: Configuration
    tokens: tuple[int, ...]
    effects: tuple[Effect, ...]


Effect = Put | Delete | DeleteRange | DeleteBody | RestoreBody | CommitFork


@dataclass(slots=True)
class EffectRows:
    """A compact set of effects that only put or delete single keys, each key at most once.

    This form avoids creating one object per effect.
    """

    put: dict[bytes, bytes]
    deleted: list[bytes]
    account_keys: list[bytes]  # The keys in `put` that hold account records.
    digest_input: bytes  # All effects, encoded as engine.files.checksum.chain_digest hashes them.

    def __iter__(self) -> Iterator[Effect]:
        for key in sorted((*self.put, *self.deleted)):
            yield Put(key, self.put[key]) if key in self.put else Delete(key)

    def account_effects(self) -> tuple[Effect, ...]:
        return tuple([Put(key, self.put[key]) for key in self.account_keys])


Effects = tuple[Effect, ...] | EffectRows


@dataclass(frozen=True, slots=True)
class ApplyResult:
    """The result of applying one log entry.

    `effects` are written in one batch together with the new applied index. `replies` holds one
    reply per command, in the order of the commands; the replica does not interpret them.
    `has_unversioned_changes` is set if the entry may have changed what a read returns without
    raising a MODSEQ, so that cached responses must be discarded.
    """

    effects: Effects
    replies: tuple[object, ...] = ()
    has_unversioned_changes: bool = False
    changes_split: bool = False  # The entry has written the shard's SplitRecord.


class StateMachine(Protocol):
    """A deterministic state machine: equal entries produce equal effects on every replica.

    An implementation must not use a clock, randomness, or any I/O other than the view. An exception
    stops the replica.
    """

    def apply(self, view: View, entry: Entry) -> ApplyResult: ...

    def encode(self, commands: Sequence[Proposal]) -> tuple[bytes, tuple[bytes, ...]]:
        """Encode a batch of proposals as the payload and the bodies of one log entry."""


@dataclass(frozen=True, slots=True)
class Proposal:
    """A command that is to be appended to the log. The state machine defines the command's type."""

    command: object
    bodies: tuple[bytes, ...] = field(default=())

    @property
    def size_bytes(self) -> int:
        return PROPOSAL_OVERHEAD_BYTES + sum(map(len, self.bodies))


PROPOSAL_OVERHEAD_BYTES = 512


# ---- apply -> engine -----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ApplyWrite:
    """A write of one entry's effects. The engine adds the applied index to the same batch."""

    group: GroupId
    index: int
    term: int
    effects: Effects


Write = LogWrite | ApplyWrite | ReplaceReplicaId


# ---- replica -> consensus ------------------------------------------------------------------------


class ConsensusStatus(Protocol):
    """The information that a replica can query from the Raft state of its group."""

    def leader_heard_s(self) -> float:
        """Return the time, on the node's monotonic clock, of the last contact with the leader."""

    def lease_index(self) -> int:
        """Return a read index if this replica holds the leader's lease right now, or else 0."""

    def in_contact(self) -> frozenset[ReplicaId]:
        """Return the voters that responded recently, including the leader itself.

        The result is empty unless this replica is the leader.
        """

    def durable(self) -> Mapping[ReplicaId, int]:
        """Return the last log index that each voter has durably stored.

        The result is empty unless this replica is the leader.
        """

    def feature_level(self) -> int:
        """Return the cluster's feature level. Commands that need a higher one are not proposed."""

    def watch_durability(self) -> None:
        """Have `Replica.on_durable` called after each Raft step until it returns False."""


# ---- a node's view of the cluster ----------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Peer:
    node: int
    name: str
    address: str
    zone: str = ""
    host: str = ""
    registration_id: str = ""  # If set, only the process with this ID may act as the node.


class ClusterView(Protocol):
    """The information that a node has about its cluster, injected by the composition root."""

    @property
    def cluster_id(self) -> str: ...

    @property
    def node(self) -> int: ...

    @property
    def epoch(self) -> int: ...

    @property
    def feature_level(self) -> int:
        """The highest feature level that all nodes are known to support. It never decreases."""

    @property
    def accepts_shared_certificate(self) -> bool:
        """Whether a peer may present the certificate that all nodes share, instead of its own."""

    def restore_feature_level(self, level: int) -> None:
        """Raise the known feature level to at least `level`, as read from the data directory."""

    def peers(self) -> Sequence[Peer]:
        """Return all nodes of the cluster, including this one, ordered by node number."""

    def groups(self) -> Sequence[tuple[GroupId, Configuration]]:
        """Return the groups that have a replica on this node, each with its configuration."""

    def shard_of_slot(self, slot: int) -> GroupId: ...

    def configuration_version(self, group: GroupId) -> int:
        """Return a group's configuration version in the cluster map, or 0 if it is unknown."""

    def members(self, group: GroupId) -> Configuration | None:
        """Return a group's configuration in the cluster map, or None if the group is unknown."""

    def list_children(self, group: GroupId) -> Mapping[GroupId, int]:
        """Return the shards that were split off a group, each with its lowest slot."""

    def is_split_off(self, group: GroupId) -> bool:
        """Return whether a split created a group, which therefore never had an empty state."""

    def get_pending_attempt(self, group: GroupId) -> int:
        """Return the attempt of the restore that has yet to install a group, or else 0."""

    def is_new(self, replica: ReplicaId) -> bool:
        """Return whether a replica was placed here after this node last adopted a cluster map.

        Such a replica cannot have voted or acknowledged anything yet. Returns False when in doubt.
        """

    def mark_adopted(self) -> None:
        """Record that the store now has exactly the groups that the cluster map assigns here."""

    @property
    def needs_saving(self) -> bool:
        """Whether the map that was last marked as adopted has yet to be saved."""

    def save_adopted(self) -> None:
        """Durably save the map that was last marked as adopted. This blocks, and raises OSError."""

    def rewrite_saved_map(self) -> None:
        """Write the map that was last saved again. This blocks, and raises OSError."""

    def is_saved_map_intact(self) -> bool:
        """Read the saved cluster map, and return whether it matches its checksum."""

    async def wait_newer(self, epoch: int, timeout_s: float) -> None:
        """Wait until the cluster map's epoch exceeds `epoch`, or until the timeout expires."""
