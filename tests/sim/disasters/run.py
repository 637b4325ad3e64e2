"""Runs a history of combined disasters for each seed, and counts the pairs of their events.

Each node is the real server with its Raft, and the client and the operator's commands are real too.
The time, the network, the disks, the bucket and the controller are simulated.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import combinations

from tests.driver.trial import Trial
from tests.sim.disasters import histories
from tests.sim.disasters.histories import EVENTS, HistoryOutcome, draw_plan
from tests.sim.disasters.shrink import shrink
from tests.sim.topology import choose_topology, format_variables
from tests.support import native_comparison


def format_failure(outcome: HistoryOutcome) -> str:
    """Format a failed history with its violation, a command to reproduce it, and its log."""
    plan = outcome.plan
    variables = format_variables(witness=plan.witness, bucket=plan.bucket)
    return "\n".join(
        [
            f"seed {plan.seed}: {outcome.fault}",
            f"to reproduce: make test SUITE=disasters SEEDS=1 SEED={plan.seed} {variables}",
            *(f"  {line}" for line in outcome.story),
        ]
    )


def format_pair_table(pairs: Counter[tuple[str, str]], names: Sequence[str]) -> Iterator[str]:
    """Yield the lines of a table that counts the histories containing each pair of events."""
    yield " " * 23 + "".join(f"{number:5}" for number in range(2, len(names) + 1))
    for row, name in enumerate(names[:-1]):
        cells = [f"{pairs[name, other]:5}" for other in names[row + 1 :]]
        yield f"{row + 1:2} {name:20}" + " " * 5 * row + "".join(cells)
    yield f"{len(names):2} {names[-1]}"


def run(trial: Trial) -> None:
    """Run the history of one seed, and report a minimized history if it fails."""
    logging.disable(logging.CRITICAL)
    topology = choose_topology(trial)
    plan = draw_plan(trial.seed, witness=topology.witness, bucket=topology.bucket)
    with native_comparison.compare_with_python():
        outcome = histories.run(plan)
    counts = outcome.counts
    events = [name for name in EVENTS if counts.events[name]]
    trial.counts.update(counts.details)
    trial.counts.update(combinations(events, 2))
    trial.counts["messages acknowledged"] = counts.acknowledged
    trial.counts["messages lost as forced recovery permits"] = counts.allowed_losses
    trial.counts["messages lost unexpectedly"] = outcome.fault.missing if outcome.fault else 0
    if outcome.fault is not None:
        trial.counts[f"violations: {outcome.fault.kind}"] = 1
        trial.fail(format_failure(shrink(outcome)))


def finish(totals: Trial) -> None:
    """Print the counts of the pairs as a table, and remove them from the other counts."""
    pairs = Counter({each: totals.counts.pop(each, 0) for each in combinations(EVENTS, 2)})
    names = [name for name in EVENTS if any(pairs[each] for each in pairs if name in each)]
    if not names:
        return
    print("number of histories that contained each pair of events:")
    print("\n".join(format_pair_table(pairs, names)))
