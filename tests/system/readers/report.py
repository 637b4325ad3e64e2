"""The report of a reader run, with counters and the first transcripts of each violation type."""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from heapq import merge

TRANSCRIPTS_PER_KIND = 3
STEPS_KEPT = 15


@dataclass
class ReaderReport:
    """The counters of one run. Transcript timestamps are relative to the start of the run."""

    seed: int
    started_s: float = field(default_factory=time.monotonic)
    calls: Counter[str] = field(default_factory=Counter)
    checks: Counter[str] = field(default_factory=Counter)
    # temporary errors, by type name
    temporary_errors: Counter[str] = field(default_factory=Counter)
    injected_faults: Counter[str] = field(default_factory=Counter)
    violations: Counter[str] = field(default_factory=Counter)

    def add_violation(self, kind: str, text: str, steps: Iterable[str]) -> None:
        """Count a violation and print its transcript if it is among the first of its kind."""
        self.violations[kind] += 1
        if self.violations[kind] <= TRANSCRIPTS_PER_KIND:
            lines = "\n".join(f"    {step}" for step in steps)
            print(f"VIOLATION {kind} (seed {self.seed}): {text}\n{lines}", flush=True)

    def now(self) -> str:
        """Return the elapsed time, formatted for a transcript."""
        return f"{time.monotonic() - self.started_s:8.3f}"

    def __str__(self) -> str:
        counts = {
            "calls": self.calls,
            "checks": self.checks,
            "temporary errors": self.temporary_errors,
            "injected faults": self.injected_faults,
            "violations": self.violations,
        }
        lines = [f"seed {self.seed}, {time.monotonic() - self.started_s:.0f} s"]
        for name, counter in counts.items():
            each = ", ".join(f"{count:,} {kind}" for kind, count in sorted(counter.items()))
            lines.append(f"{name}: {counter.total():,}{f' ({each})' if each else ''}")
        return "\n".join(lines)


class Transcript:
    """A transcript of the most recent steps on one account, kept per client."""

    def __init__(self, report: ReaderReport) -> None:
        self._report = report
        self._steps: dict[str, deque[str]] = {}

    def note(self, actor: str, text: str) -> None:
        """Record a step taken by the named client."""
        steps = self._steps.setdefault(actor.partition(" (")[0], deque(maxlen=STEPS_KEPT))
        steps.append(f"{self._report.now()} {actor}: {text}")

    def merge_steps(self, *names: str) -> list[str]:
        """Return the recorded steps of the named clients in chronological order."""
        actor = dict.fromkeys(name.partition(" (")[0] for name in names)
        each = [self._steps.get(name, ()) for name in actor]
        return list(merge(*each))
