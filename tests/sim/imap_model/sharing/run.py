"""Runs the model test of shared mailboxes: python -m tests.sim.imap_model.sharing.run.

A seed determines the operations up to the first one whose outcome depends on timing. The directory
of a scenario that fails is kept, with the logs and the transcript.
"""

from __future__ import annotations

import argparse
import asyncio
import secrets
import shutil
import sys
import tempfile
import time
import traceback
from pathlib import Path
from typing import Any

from tests.sim.imap_model.sharing.model import SharingReport
from tests.sim.imap_model.sharing.scenario import run_steps
from tests.sim.imap_model.sharing.site import run_in_process, run_processes
from tests.sim.imap_model.sharing.world import World

STEPS = 1_500
LOG_LINES = 20


def _handle_exception(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    # Each `mailraft` command has its own event loop, for which gRPC may report late completions.
    if "PollerCompletionQueue" not in context["message"]:
        loop.default_exception_handler(context)


async def run_scenario(
    directory: Path, seed: int, steps: int, report: SharingReport, *, in_process: bool
) -> None:
    """Run one scenario on new servers, and add its checks and faults to the report."""
    asyncio.get_running_loop().set_exception_handler(_handle_exception)
    async with (run_in_process if in_process else run_processes)(directory / "site") as site:
        world = World(site, seed, report)
        try:
            await run_steps(world, steps)
        except Exception:  # noqa: BLE001  # A timeout or an unparsable response is a fault too.
            (directory / "transcript").write_text("\n".join(world.log), "utf-8")
            lines = [f"seed {seed}, {directory}:", *world.log[-LOG_LINES:], traceback.format_exc(6)]
            report.faults.append("\n".join(lines))
        finally:
            for session in world.sessions:
                session.disconnect()


def main() -> int:
    """Run scenarios with consecutive seeds until the time is up."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=1.0, help="0 runs one scenario")
    parser.add_argument("--seed", type=int, default=secrets.randbelow(10**9))
    parser.add_argument("--steps", type=int, default=STEPS, help="operations per scenario")
    parser.add_argument("--in-process", action="store_true", help="run without kills and splits")
    options = parser.parse_args()
    report, seed = SharingReport(), options.seed
    end_s = time.monotonic() + 60 * options.minutes
    while seed == options.seed or time.monotonic() < end_s:
        reported, directory = len(report.faults), Path(tempfile.mkdtemp(prefix="sharing-model-"))
        asyncio.run(
            run_scenario(directory, seed, options.steps, report, in_process=options.in_process)
        )
        if len(report.faults) == reported:
            shutil.rmtree(directory)
        totals = (
            f"seeds {options.seed} to {seed}: {report.steps} steps, {report.checks} checks, "
            f"{len(report.faults)} faults, {report.lost} mails lost"
        )
        print(*report.faults[reported:], totals, sep="\n", flush=True)
        seed += 1
    for event, count in sorted(report.events.items()):
        print(f"{count:9,} {event}")
    return int(bool(report.faults))


if __name__ == "__main__":
    sys.exit(main())
