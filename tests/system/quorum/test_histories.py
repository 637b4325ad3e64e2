"""Checks thousands of reads at every consistency level under faults.

Mutation tests show that the checker detects a level that is served as a weaker one.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.system.faults.network import ProxiedCluster
from tests.system.ledger.validation import ViolationKind
from tests.system.quorum import level_faults, rows
from tests.system.quorum.level_faults import FAULTS, Fault
from tests.system.quorum.level_load import LevelLoad, Verdict

from mailraft.client import Consistency

pytestmark = [pytest.mark.timeout(1100), pytest.mark.slow]

# This minimum is per level and run, so the five runs check 20,000 reads of each level.
READS_MIN = 4_000
# Beside the other suites of the release level, a run gets about a quarter of the machine.
RUN_DEADLINE_S = 900.0


async def run_under_fault(
    cluster: ProxiedCluster, fault: Fault, min_reads: int, seed: int
) -> Verdict:
    """Run the workload and repeat the fault until every level has served enough reads."""
    async with LevelLoad(cluster, seed=seed) as load:
        await load.wait_for_more(500)
        load.reset_counters()
        with load.history.fault():
            times = await level_faults.repeat(
                fault, cluster, lambda: load.min_served >= min_reads, RUN_DEADLINE_S
            )
        verdict = await load.verdict()
    rows.add_row(f"{fault.__name__.replace('_', ' ')}, {times} times", verdict)
    return verdict


@pytest.mark.parametrize("fault", FAULTS)
async def test_every_level_keeps_its_promise(proxied: ProxiedCluster, fault: Fault) -> None:
    """Every read consistency level keeps its guarantee under the fault.

    LINEARIZABLE and LEASE reads miss no write. A session reads its own writes, never goes back, and
    writes after what it has read. BOUNDED reads stay within the bound, and LOCAL reads return a
    prefix. Reported ages and completeness flags are true.
    """
    verdict = await run_under_fault(proxied, fault, READS_MIN, seed=10 + FAULTS.index(fault))
    assert not verdict.violations, verdict.violations[:3]


@pytest.mark.parametrize(
    ("mutant", "level", "broken"),
    [
        ("linearizable_as_local", Consistency.LINEARIZABLE, {ViolationKind.STALE}),
        ("bounded_as_local", Consistency.BOUNDED, {ViolationKind.STALE}),
        ("always_complete", Consistency.QUORUM, {ViolationKind.STALE}),
        (
            "session_without_token",
            Consistency.SESSION,
            {ViolationKind.READ_YOUR_WRITES, ViolationKind.MONOTONIC_READS},
        ),
    ],
)
async def test_a_level_that_is_served_as_a_weaker_one(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    mutant: str,
    level: Consistency,
    broken: set[ViolationKind],
) -> None:
    """The checker reports violations for the weakened consistency level and for no other."""
    directory = tmp_path / "cluster"
    async with (
        level_faults.mutant_cluster(mutant, directory, monkeypatch) as cluster,
        LevelLoad(cluster) as load,
    ):
        await load.wait_for_more(300)
        await level_faults.follower_cut_off(cluster)
        verdict = await load.verdict()
    assert {each.kind for each in verdict.violations} == broken
    assert all(f"{level!r}" in each.text for each in verdict.violations)
