"""The state of the cluster as the status page shows it. The web process supplies the values."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from enum import StrEnum


class OverallHealth(StrEnum):
    """The health of the cluster, as `mailraft cluster status` reports it."""

    OK = "ok"
    DEGRADED = "degraded"  # All mail is available, but an alarm is active.
    UNAVAILABLE = "unavailable"  # Some mail is not available, or no node responds.


@dataclass(frozen=True, slots=True)
class DiskSummary:
    """The file system on which a node stores its data."""

    total_bytes: int
    free_bytes: int
    is_nearly_full: bool = False

    @property
    def used_bytes(self) -> int:
        return self.total_bytes - self.free_bytes


@dataclass(frozen=True, slots=True)
class ReplicaSummary:
    """One node's replica of a shard."""

    shard: str
    node: str
    is_leader: bool
    is_live: bool


@dataclass(frozen=True, slots=True)
class NodeSummary:
    """A storage node with its replicas."""

    name: str
    address: str
    version: str
    state: str  # Such as "active" or "draining".
    is_reachable: bool
    is_witness: bool = False
    disk: DiskSummary | None = None  # This is None if the node's disk is not reported.
    replicas: tuple[ReplicaSummary, ...] = ()


@dataclass(frozen=True, slots=True)
class HostSummary:
    """A machine with its nodes."""

    name: str
    zone: str
    nodes: tuple[NodeSummary, ...]


@dataclass(frozen=True, slots=True)
class ZoneRow:
    """A zone, and how far its replicas are behind their leaders."""

    name: str
    lag: str  # Such as "0.5 s" or "unknown".
    survives_loss: bool  # Every shard would keep its quorum without the zone.


@dataclass(frozen=True, slots=True)
class ShardSummary:
    """A shard that stores mail."""

    name: str
    health: OverallHealth
    size_bytes: int  # This is 0 if the size is not reported.
    replicas: tuple[ReplicaSummary, ...]


@dataclass(frozen=True, slots=True)
class AlarmRunbook:
    """What to do about an alarm. The advice suffices without the manual, which hosts lack."""

    advice: str
    commands: tuple[str, ...]
    page: str  # The page of the manual with the whole procedure, such as docs/operations.md.


@dataclass(frozen=True, slots=True)
class AlarmSummary:
    """An active alarm."""

    id: str
    is_critical: bool
    message: str
    runbook: AlarmRunbook


@dataclass(frozen=True, slots=True)
class StatusReport:
    """The state of the cluster at one time."""

    health: OverallHealth
    time_ms: int
    hosts: tuple[HostSummary, ...] = ()
    shards: tuple[ShardSummary, ...] = ()
    alarms: tuple[AlarmSummary, ...] = ()  # The critical alarms come first.
    # The end of the last complete backup: 0 if none is recorded, and None if it cannot be read.
    last_backup_ms: int | None = None
    zones: tuple[ZoneRow, ...] = ()


# A source returns within a bounded time, and reports a cluster that does not respond as an alarm.
StatusSource = Callable[[], Awaitable[StatusReport]]
