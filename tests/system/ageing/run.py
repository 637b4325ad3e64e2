"""Give a cluster years of churn with a constant population, and check that nothing grows.

Three nodes with cold storage, a router, a gateway, a web process and the backup service run on a
simulated clock. After each quarter, a census measures the rows by key prefix, the files of each
process, the bucket, the backup store, the metric series and the memory. One node is replaced every
six months. A measure that grows fails the run, unless growth.py has an exception for it.

The run also searches all files for the names and the mail of a user, a year after the deletion and
at the end. It needs three years to judge growth, and two for that search.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from fnmatch import fnmatchcase
from pathlib import Path

from tests.driver.trial import Trial
from tests.system.ageing import growth
from tests.system.ageing.aged_site import AgedSite, run_site
from tests.system.ageing.census import DELETION_LOG, take_census
from tests.system.ageing.churn import Churn, format_tag
from tests.system.ageing.traces import find_traces

QUARTER_DAYS = 365 / 4
# The user whose traces are searched for is deleted at the end of this quarter, counted from 0.
DELETION_QUARTER = 1
# docs/reference/guarantee-details.md lists these places.
LASTING_PLACES = ("logs/*.log", "*/audit.jsonl", "*/data/db/MANIFEST-#")
DELETION_LOG_QUARTERS = 5  # It keeps a record for 400 days.


async def run(trial: Trial) -> None:
    """Run all quarters, and report what has grown or has not been erased."""
    rounds = trial.options.rounds
    quarters = 4 * trial.options.years
    censuses = []
    async with run_site(trial.directory) as site:
        churn = Churn(site, rounds, trial.seed)
        await churn.begin()
        for quarter in range(quarters):
            numbers = range(quarter * rounds, (quarter + 1) * rounds)
            await churn.administer(numbers[-1])
            if quarter % 2:
                await churn.replace_node(is_lost=quarter % 4 == 3)
            for number in numbers:
                await site.pass_days(QUARTER_DAYS / rounds / 2)
                await churn.run_round(number)
                if quarter == DELETION_QUARTER and number == numbers[-1]:
                    await _check_search(trial, site, format_tag(rounds - 1))
                await site.pass_days(QUARTER_DAYS / rounds / 2)
            censuses.append(await take_census(site))
            if quarter == DELETION_QUARTER + 4 or quarter == quarters - 1 > DELETION_QUARTER + 4:
                age = quarter - DELETION_QUARTER
                await _check_erasure(trial, site, format_tag(rounds - 1), age)
            print(f"quarter {quarter + 1} of {quarters} has ended", flush=True)
            _save(censuses, trial.options.output)
        _check_coverage(trial, churn, censuses[-1])
    _check_growth(trial, censuses)


def _save(censuses: Sequence[growth.Census], path: str) -> None:
    if path:
        Path(path).write_text(json.dumps(censuses, indent=1), "ascii")


async def _check_search(trial: Trial, site: AgedSite, tag: str) -> None:
    """Check that the search finds what was deleted just now, in rows and in compressed files."""
    places = await asyncio.to_thread(find_traces, site, tag)
    for expected in ("rows/*", "*/data/db/*", "backups/chunks/*"):
        if not any(fnmatchcase(each, expected) for each in places):
            trial.fail(f"the search finds no trace of a recent deletion in {expected}")


async def _check_erasure(trial: Trial, site: AgedSite, tag: str, quarters: int) -> None:
    places = sorted(await asyncio.to_thread(find_traces, site, tag))
    print(f"{3 * quarters} months after a deletion, its traces are in: {', '.join(places)}")
    allowed = list(LASTING_PLACES)
    if quarters < DELETION_LOG_QUARTERS:
        allowed.append(f"*/{DELETION_LOG}")
    for place in places:
        if not any(fnmatchcase(place, each) for each in allowed):
            trial.fail(f"{place} has a trace of what was deleted {3 * quarters} months earlier")


def _check_coverage(trial: Trial, churn: Churn, census: growth.Census) -> None:
    """Check that the features were in use, because an unused one cannot grow."""
    trial.counts["measures"] = len(census)
    trial.counts["pushes"] = churn.pushes
    trial.counts["relayed messages"] = churn.relayed
    trial.counts["cold bodies at the end"] = census.get("rows shard/0x0d", 0)
    trial.fail(*(f"there were no {name}" for name, count in trial.counts.items() if not count))


def _check_growth(trial: Trial, censuses: Sequence[growth.Census]) -> None:
    print(*growth.format_summary(censuses), sep="\n")
    if len(censuses) < growth.QUARTERS_MIN:
        print(f"growth is judged only after {growth.QUARTERS_MIN // 4} years")
        return
    for measure in growth.list_growing(censuses):
        description = growth.describe_growth(censuses, measure)
        if reason := growth.find_exception(measure):
            print(f"{description} ({reason})")
        else:
            trial.fail(description)
