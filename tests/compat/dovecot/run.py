"""A long comparison with Dovecot: python -m tests.compat.dovecot.run --minutes 60."""

from __future__ import annotations

import argparse
import asyncio
import itertools
import secrets
import sys
import tempfile
import time
from pathlib import Path

from tests.compat.dovecot.acl_comparison import start_acl_comparison
from tests.compat.dovecot.comparison import start_comparison
from tests.compat.dovecot.server import find_unavailable_reason


async def _run(seed: int, minutes: float, verbose: bool, acl: bool) -> int:
    print(f"seed {seed}", flush=True)
    start = start_acl_comparison if acl else start_comparison
    with tempfile.TemporaryDirectory() as directory:
        async with start(Path(directory)) as comparison:
            report, end_s = comparison.report, time.monotonic() + 60 * minutes
            for sessions in itertools.count(1):
                known = len(report.faults)
                await comparison.run_session(seed + sessions - 1, verbose)
                for fault in report.faults[known:]:
                    print(f"FAULT {fault}", flush=True)
                if time.monotonic() >= end_s:
                    break
    for name, count in report.intended.most_common():
        print(f"intended difference, {count:,} times: {name}")
    print(
        f"{sessions:,} sessions, {report.commands:,} commands, {report.checks:,} checks, "
        f"{len(report.faults):,} faults"
    )
    return 1 if report.faults else 0


def main() -> int:
    """Run the comparison. Return 0 without faults, 1 with faults, and 2 if Dovecot cannot run."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=1.0, help="0 runs a single session")
    parser.add_argument("--seed", type=int, default=secrets.randbelow(10**9))
    parser.add_argument("--verbose", action="store_true", help="print every command")
    parser.add_argument("--acl", action="store_true", help="let several users share mailboxes")
    options = parser.parse_args()
    if reason := find_unavailable_reason():
        print(reason, file=sys.stderr)
        return 2
    return asyncio.run(_run(options.seed, options.minutes, options.verbose, options.acl))


if __name__ == "__main__":
    sys.exit(main())
