"""Runs the model test of JMAP: `make jmap-model MINUTES=20 SEED=7`.

A seed determines the random choices, but the order of concurrent writes depends on timing. The run
ends at its first fault, and then keeps its directory with the logs and the transcript.
"""

from __future__ import annotations

import argparse
import asyncio
import secrets
import shutil
import sys
import tempfile
import traceback
from functools import partial
from pathlib import Path
from unittest.mock import patch

import aiohttp
from tests.sim.imap_model.sharing.site import DEADLINE_S, run_processes
from tests.sim.jmap_model.scenario import ROUNDS_MIN, JmapModelReport, JmapScenario


async def run_scenario(directory: Path, seed: int, duration_s: float) -> JmapModelReport:
    """Run the scenario on a new cluster with two gateways."""
    report = JmapModelReport()
    async with (
        run_processes(directory / "site", jmap=True) as site,
        aiohttp.ClientSession() as http,
    ):
        with (
            (directory / "transcript").open("w", encoding="utf-8") as transcript,
            # A client must wait longer than a gateway retries a write.
            patch("imap_client.RESPONSE_TIMEOUT_S", DEADLINE_S),
        ):
            log = partial(print, file=transcript, flush=True)
            try:
                await JmapScenario(site, http, seed, report, log).run(duration_s)
            except Exception:  # noqa: BLE001  # A timeout or an unparsable response is a fault too.
                report.faults.append(traceback.format_exc())
    return report


def main() -> int:
    """Run one scenario, and print what it has covered."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=1.0, help=f"0 runs {ROUNDS_MIN} rounds")
    parser.add_argument("--seed", type=int, default=secrets.randbelow(10**9))
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="jmap-model-"))
    print(f"seed {options.seed} runs in {directory}", flush=True)
    report = asyncio.run(run_scenario(directory, options.seed, 60 * options.minutes))
    if not report.faults:
        shutil.rmtree(directory)
    for event, count in sorted(report.events.items()):
        print(f"{count:9,} {event}")
    totals = (
        f"seed {options.seed}: {report.steps} rounds, {report.checks} checks, "
        f"{len(report.faults)} faults, {report.resynchronizations} resynchronizations"
    )
    print(*report.faults, totals, sep="\n")
    return int(bool(report.faults))


if __name__ == "__main__":
    sys.exit(main())
