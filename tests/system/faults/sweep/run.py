"""Damage each kind of file of real nodes under deliveries, and check that the cluster heals.

A case is named FILE/DAMAGE/NODES/TOPOLOGY/CONDITION, as in `state-table/flip/2/witness/killed`.
After the damage, the sweep runs `check repair` in place of the daily scrub. The cluster must then
become healthy, and every full replica must serve every acknowledged message. No read may ever
return wrong bytes. There are two exceptions:

- If no node has an intact copy of a body, `check repair` must exit with 1 and name exactly the
  lost messages.
- If a majority is killed and loses the end of its write-ahead logs, `check repair` must not exit
  with 0, and `unsafe recover` must keep all acknowledged mail that a full replica still had.

After a bad sector or a deletion, the node must also have counted its repair, and must exit only for
a deleted manifest. After a deletion it is killed, and must then start without finding any damage.

A pause is the longest time between two acknowledged deliveries to one shard, without the time in
which the sweep kept a majority down. Pauses are reported, but fail no case. A case is
inconclusive if a node never met its read errors, or if no mail was left for a recovery to keep.
"""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import time
import traceback
from argparse import Namespace
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path

from tests.driver.trial import Trial
from tests.system.faults.sweep.cases import SweepCase, Topology, list_cases
from tests.system.faults.sweep.mail import SweepMail
from tests.system.faults.sweep.read_errors import build_library
from tests.system.faults.sweep.scenario import (
    FAILOVER_S,
    HEALING_TIMEOUT_S,
    MESSAGES_PER_FILE,
    CaseResult,
    DamageScenario,
    SweepCluster,
)

LOGS = Path("build/damage-sweep")
CASE_TIMEOUT_S = 300.0
HEADER = f"{'case':48}{'result':8}{'took s':>7}{'exits':>6}  {'pauses s':11} remark"


class SweepWorker:
    """Runs cases one after another, on the same cluster for as long as it stays intact."""

    def __init__(self, directory: Path, library: Path, seed: int, *, has_witness: bool) -> None:
        self._directory = directory
        self._library = library
        self._seed = seed
        self._has_witness = has_witness
        self._resources = AsyncExitStack()
        self._cluster: SweepCluster | None = None
        self._mail: SweepMail
        self._history: list[str] = []

    async def run(self, pending: list[SweepCase], results: list[CaseResult]) -> None:
        """Take cases from a list that other workers share, until it is empty."""
        try:
            while pending:
                case = next(filter(self._fits_cluster, pending), pending[0])
                pending.remove(case)
                result = await self._run_case(case)
                results.append(result)
                print(format_row(result), flush=True)
        finally:
            await self._discard_cluster()

    def _fits_cluster(self, case: SweepCase) -> bool:
        return (case.topology is Topology.WITNESS) == self._has_witness

    async def _run_case(self, case: SweepCase) -> CaseResult:
        result = CaseResult(case)
        start_s = time.monotonic()
        if not self._fits_cluster(case):
            await self._discard_cluster()
            self._has_witness = not self._has_witness
        try:
            async with asyncio.timeout(CASE_TIMEOUT_S):
                if self._cluster is None:
                    await self._start_cluster()
                self._mark_logs(case)
                await DamageScenario(self._cluster, self._mail, result, self._seed).run()
        except Exception as error:  # noqa: BLE001 - the remaining cases must still run
            is_verdict = isinstance(error, AssertionError) and error.args
            result.failure = str(error) if is_verdict else repr(error)
            result.transcript.append(traceback.format_exc())
        if result.failure or result.leaves_damage or result.has_long_pause or result.exit_count:
            self._keep_logs(result)
        self._history.append(str(case))
        if result.failure or result.leaves_damage or case.loses_mail:
            await self._discard_cluster()
        result.took_s = time.monotonic() - start_s
        return result

    async def _start_cluster(self) -> None:
        cluster = SweepCluster(self._directory, self._library, has_witness=self._has_witness)
        self._cluster = await self._resources.enter_async_context(cluster)
        await cluster.wait_ready()
        client = await self._resources.enter_async_context(cluster.client())
        self._mail = SweepMail(cluster, client)
        await self._mail.create_accounts()
        await self._mail.deliver_to_each_shard(MESSAGES_PER_FILE)
        await cluster.wait_until_healthy(time.monotonic() + HEALING_TIMEOUT_S)

    async def _discard_cluster(self) -> None:
        await self._resources.aclose()
        shutil.rmtree(self._directory, ignore_errors=True)
        self._cluster = None
        self._history.clear()

    def _mark_logs(self, case: SweepCase) -> None:
        for path in self._directory.glob("logs/*.log"):
            with path.open("a") as log:
                log.write(f"==== {case}\n")

    def _keep_logs(self, result: CaseResult) -> None:
        target = LOGS / str(self._seed) / str(result.case).replace("/", "_")
        shutil.rmtree(target, ignore_errors=True)
        target.mkdir(parents=True)
        for path in self._directory.glob("logs/*"):
            shutil.copy(path, target)
        earlier = f"earlier cases on this cluster: {' '.join(self._history) or 'none'}"
        (target / "case.txt").write_text("\n".join([earlier, *result.transcript, ""]))


def format_row(result: CaseResult) -> str:
    """Return the line of the table that describes one case."""
    remarks = {
        "needs an operator": result.case.needs_operator,
        "long pause": result.has_long_pause and not result.case.needs_operator,
        "inconclusive": result.is_inconclusive,
        "the damaged file is unchanged": result.leaves_damage,
        " ".join(result.failure.split())[:300]: bool(result.failure),
    }
    remark = "; ".join(text for text, applies in remarks.items() if applies)
    verdict = "FAILED" if result.failure else "passed"
    pauses = " ".join(f"{each:.1f}" for each in result.pauses_s.values())
    figures = f"{result.took_s:7.1f}{result.exit_count:6}  {pauses:11}"
    return f"{result.case!s:48}{verdict:8}{figures} {remark}".rstrip()


def print_report(results: Sequence[CaseResult], seed: int) -> None:
    """Print the sorted table and the cases with long pauses."""
    results = sorted(results, key=lambda each: str(each.case))
    print("", HEADER, *map(format_row, results), sep="\n")
    unattended = [each for each in results if not each.case.needs_operator]
    paused = [each for each in unattended if each.has_long_pause]
    print(f"\nWrites paused for more than {FAILOVER_S:.0f} s in {len(paused)} cases.")
    for each in paused:
        print(f"  {each.case}: {max(each.pauses_s.values()):.1f} s")
    if (LOGS / str(seed)).exists():
        print(f"The logs of cases with a failure, a pause or an exit are in {LOGS / str(seed)}.")


async def run_sweep(
    directory: Path, cases: Sequence[SweepCase], seed: int, worker_count: int
) -> list[CaseResult]:
    """Run the cases on several clusters at once, and return their results."""
    library = build_library(directory)
    pending = list(cases)
    results: list[CaseResult] = []
    async with asyncio.TaskGroup() as tasks:
        for number in range(worker_count):
            home = directory / f"cluster-{number}"
            worker = SweepWorker(home, library, seed, has_witness=number == 1)
            tasks.create_task(worker.run(pending, results))
    return results


def select_cases(options: Namespace) -> list[SweepCase]:
    """Return the cases that --only and --cases select."""
    cases = [each for each in list_cases(options.seed) if re.search(options.only, str(each))]
    return cases[: options.cases]


def prepare(options: Namespace) -> str:
    """Refuse a selection without cases."""
    try:
        cases = select_cases(options)
    except re.error as error:
        return f"--only is not a regular expression: {error}"
    return "" if cases else "no case matches; the last part of a name depends on the seed"


async def run(trial: Trial) -> None:
    """Run the selected cases, and print their results."""
    cases = select_cases(trial.options)
    print(f"{len(cases)} cases", HEADER, sep="\n", flush=True)
    # Compiling would otherwise dominate the time of each restart.
    if os.environ.pop("PYTHONDONTWRITEBYTECODE", None) is not None:
        os.environ["PYTHONPYCACHEPREFIX"] = str(trial.directory / "compiled")
    results = await run_sweep(trial.directory, cases, trial.seed, trial.options.workers)
    print_report(results, trial.seed)
    for each in results:
        trial.counts["cases"] += 1
        trial.counts["cases that need an operator"] += each.case.needs_operator
        trial.counts["inconclusive cases"] += each.is_inconclusive
        trial.counts["cases that left a damaged file"] += each.leaves_damage
        trial.counts["process exits"] += each.exit_count
        if each.failure:
            trial.fail(f"{each.case}: {each.failure}")
