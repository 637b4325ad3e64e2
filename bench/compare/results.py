"""The parameters and the results of a comparison run."""

from __future__ import annotations

from dataclasses import dataclass, field

from bench.compare.deferred import DeferredWork
from bench.compare.interface import MAILBOXES
from bench.harness import WorkloadResult

# Samples by row and peer.
SampleTable = dict[str, dict[str, list[float]]]


@dataclass(frozen=True, slots=True)
class TimedRun:
    """One timed run of a workload and its costs.

    `server_cpu_s` covers the run itself, and `written_bytes` also its deferred work; it is None if
    it is unknown. `others_cores` is what the servers of all other systems used during the run.
    """

    done: WorkloadResult
    server_cpu_s: float
    written_bytes: int | None
    deferred: DeferredWork = field(default_factory=DeferredWork)
    others_cores: float = 0.0

    @property
    def cpu_s_per_1000(self) -> float:
        """The server CPU time per 1,000 units, including the deferred work."""
        return 1000 * (self.server_cpu_s + self.deferred.cpu_s) / self.done.units

    @property
    def completed_per_s(self) -> float:
        """The throughput if the time for the deferred work is counted too."""
        return self.done.units / (self.done.took_s + self.deferred.took_s)

    @property
    def written_per_unit(self) -> float | None:
        return None if self.written_bytes is None else self.written_bytes / self.done.units


# Timed runs by workload and peer, one per round.
SliceTable = dict[str, dict[str, list[TimedRun]]]


@dataclass(frozen=True, slots=True)
class ComparisonScale:
    """The sizes, durations and repetition counts of a comparison run."""

    quick: bool = False
    # Many short rounds follow a noisy machine more closely than a few long ones.
    rounds: int = 6
    slice_s: float = 1.0
    accounts: int = MAILBOXES
    large_mailbox: int = 10_000
    device_mails: int = 40_000
    calls: int = 400  # The number of deliveries that measure the router's latency.
    failovers: int = 20
    stored_messages: int = 1_000_000
    restarts: int = 3


QUICK = ComparisonScale(
    quick=True,
    rounds=1,
    slice_s=0.25,
    large_mailbox=500,
    device_mails=6_000,
    calls=100,
    failovers=3,
    stored_messages=20_000,
    restarts=1,
)


@dataclass(slots=True)
class Results:
    """The results of a comparison run so far.

    `slices` is keyed by workload and peer. `peers` maps each peer's name to its description.
    `failed` maps each row that could not be measured to its error. `unfinished` names the peers
    whose deferred work outlasted the wait for it.
    """

    scale: ComparisonScale
    mail: str = ""  # The description of the messages.
    peers: dict[str, str] = field(default_factory=dict)
    samples: SampleTable = field(default_factory=dict)
    slices: SliceTable = field(default_factory=dict)
    failed: dict[str, str] = field(default_factory=dict)
    unfinished: set[str] = field(default_factory=set)
