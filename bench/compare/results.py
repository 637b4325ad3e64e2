"""The parameters and the results of a comparison run."""

from __future__ import annotations

from dataclasses import dataclass, field

from bench.harness import WorkloadResult

# Samples by row and peer.
SampleTable = dict[str, dict[str, list[float]]]


@dataclass(frozen=True, slots=True)
class TimedRun:
    """One timed run of a workload and its costs. `written_bytes` is None if it is unknown."""

    done: WorkloadResult
    server_cpu_s: float
    written_bytes: int | None

    @property
    def cpu_s_per_1000(self) -> float:
        return 1000 * self.server_cpu_s / self.done.units

    @property
    def written_per_unit(self) -> float | None:
        return None if self.written_bytes is None else self.written_bytes / self.done.units


@dataclass(frozen=True, slots=True)
class ComparisonScale:
    """The sizes, durations and repetition counts of a comparison run."""

    rounds: int = 3
    slice_s: float = 5.0
    large_mailbox: int = 10_000
    device_rounds: int = 2
    device_mails: int = 40_000
    calls: int = 400  # The number of deliveries that measure the router's latency.
    failovers: int = 20
    stored_bytes: int = 1_000_000_000
    stored_messages: int = 1_000_000
    restarts: int = 3


QUICK = ComparisonScale(
    rounds=1,
    slice_s=2.0,
    large_mailbox=1_000,
    device_rounds=1,
    device_mails=6_000,
    calls=100,
    failovers=3,
    stored_bytes=30_000_000,
    stored_messages=20_000,
    restarts=1,
)


@dataclass(slots=True)
class Results:
    """The results of a comparison run so far.

    `slices` is keyed by workload and peer. `peers` maps each peer's name to its description.
    `failed` maps each failed measurement to its error.
    """

    scale: ComparisonScale
    peers: dict[str, str] = field(default_factory=dict)
    samples: SampleTable = field(default_factory=dict)
    slices: dict[str, dict[str, list[TimedRun]]] = field(default_factory=dict)
    failed: dict[str, str] = field(default_factory=dict)
