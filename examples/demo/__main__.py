"""Deliver mail to a local cluster, kill a leader midway, and verify every message.

Usage: python -m examples.demo [--corpus PATH] [--seed N] [--dir DIRECTORY]

The exit status is 0 if no message was lost, duplicated or changed, and the leader was killed while
deliveries were in progress.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from examples.demo.delivery import Deliveries, DeliveryPlan
from examples.demo.imap import read_over_imap
from examples.demo.progress import ProgressReporter
from examples.demo.readback import ReadBackResult, read_back
from mailraft.client import MailraftError
from mailraft.cluster.errors import ClusterError, ExitCode
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.migrate import corpus
from mailraft.wire.limits import MESSAGE_MAX_BYTES

NODES, SHARDS, ACCOUNTS = 3, 8, 64
# The repository's sample messages are repeated until this many have been delivered.
DEFAULT_MESSAGES = 2_000
# The kill must occur between these fractions of all acknowledgements.
KILL_FROM, KILL_TO = 0.25, 0.75
SEED_MAX = 2**31
BLOCK_BYTES = 512  # st_blocks uses this unit on every file system.


@dataclass(frozen=True, slots=True)
class DemoOptions:
    corpus: Path | None
    seed: int
    directory: Path | None


@dataclass(slots=True)
class DemoResult:
    """The results of one demo run."""

    deliveries: Deliveries
    comparison: ReadBackResult
    disk_bytes: int
    over_imap: ReadBackResult

    def problems(self) -> list[str]:
        """Return the reasons why the run failed, or an empty list if it passed."""
        ledger, kill = self.deliveries.ledger, self.deliveries.kill
        part = kill.acknowledged / max(self.deliveries.plan.messages, 1)
        failures = []
        if not self.comparison.clean:
            failures.append("messages were lost, duplicated or changed")
        elif self.comparison.identical != ledger.acknowledged * NODES:
            failures.append(f"only {self.comparison.identical} messages were read back")
        elif not self.over_imap.clean:
            failures.append(
                "IMAP returned different messages than the replicas: "
                f"{self.over_imap.first_failure}"
            )
        if ledger.unacknowledged:
            sent, reason = ledger.unacknowledged[0]
            count = len(ledger.unacknowledged)
            failures.append(
                f"{count} deliveries were not acknowledged, first {sent.name}: {reason}"
            )
        if not kill.at_s:
            failures.append("no node was killed because the deliveries finished too early")
        elif not KILL_FROM <= part <= KILL_TO:
            failures.append(
                f"the kill came at {part:.0%}, not between {KILL_FROM:.0%} and {KILL_TO:.0%}"
            )
        return failures

    def rows(self) -> list[tuple[str, str]]:
        """Return the labels and values of the summary table."""
        ledger, kill, compared = self.deliveries.ledger, self.deliveries.kill, self.comparison
        silence_s = ledger.longest_gap_s(kill.shards, kill.at_s) if kill.at_s else None
        ratio = self.disk_bytes / max(ledger.size_bytes, 1)
        return [
            ("delivered", f"{ledger.sent:,} ({ledger.size_bytes / 1e6:.1f} MB)"),
            ("acknowledged", f"{ledger.acknowledged:,}"),
            (
                "read back identical",
                f"{compared.identical:,} ({NODES} replicas of each)",
            ),
            ("identical over IMAP", f"{self.over_imap.identical:,} (lines end with CRLF)"),
            ("lost", f"{len(compared.lost):,}"),
            ("duplicates", f"{len(compared.duplicates):,}"),
            ("different", f"{len(compared.different):,}"),
            ("killed at", f"{kill.acknowledged / max(ledger.sent, 1):.0%} of acknowledgements"),
            (
                "time without writes",
                "writes did not resume"
                if silence_s is None
                else f"{silence_s:.2f} s on the {len(kill.shards)} shards that n{kill.node} led",
            ),
            ("messages/s", f"{ledger.per_second:,.0f} (kill and election included)"),
            ("disk bytes per mail byte", f"{ratio:.2f} ({ratio / NODES:.2f} per replica)"),
        ]


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the demo and return its exit status."""
    options = _parse(arguments)
    reporter = ProgressReporter()
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)  # Handle the signal like Ctrl-C.
    is_temporary = options.directory is None
    directory = options.directory or Path(tempfile.mkdtemp(prefix="mailraft-demo-"))
    status = ExitCode.FAILED
    try:
        status = asyncio.run(_run(reporter, options, directory))
    except KeyboardInterrupt:
        reporter.line("interrupted; nothing is left running")
        status = ExitCode.INTERRUPTED
    except ClusterError as error:
        reporter.line(f"error: {error.message}" + (f": {error.hint}" if error.hint else ""))
        status = error.exit_code
    except MailraftError as error:
        reporter.line(f"error: {error.message} ({error.name})")
    if is_temporary and status in (ExitCode.OK, ExitCode.INTERRUPTED):
        shutil.rmtree(directory, ignore_errors=True)
    if status == ExitCode.OK:
        _print_next_steps(reporter)
    elif status != ExitCode.INTERRUPTED:
        reporter.line(f"seed {options.seed}; logs in {directory / 'logs'}, data in {directory}")
    return status


def _parse(arguments: Sequence[str] | None) -> DemoOptions:
    parser = argparse.ArgumentParser(
        prog="python -m examples.demo", description=(__doc__ or "").partition("\n")[0]
    )
    parser.add_argument(
        "--corpus",
        type=Path,
        help="corpus directory (.tar.zst), tree of .eml files, Maildir or mbox file",
    )
    parser.add_argument("--seed", type=int, default=None, help="seed for choosing recipients")
    parser.add_argument("--dir", type=Path, help="empty directory, kept after the run")
    parsed = parser.parse_args(arguments)
    if parsed.dir is not None and parsed.dir.exists() and any(parsed.dir.iterdir()):
        parser.error(f"--dir {parsed.dir} is not empty")
    seed = random.randrange(1, SEED_MAX) if parsed.seed is None else parsed.seed
    return DemoOptions(parsed.corpus, seed, parsed.dir)


async def _run(reporter: ProgressReporter, options: DemoOptions, directory: Path) -> ExitCode:
    start_s = time.monotonic()
    reporter.line(f"mailraft demo, seed {options.seed}, in {directory}")
    source = corpus.Corpus(options.corpus or corpus.default_path())
    with reporter.step(f"read the {source.kind} {source.path}"):
        plan = DeliveryPlan.from_corpus(source, 1 if options.corpus else DEFAULT_MESSAGES)
    _print_plan(reporter, plan)
    outcome = await _run_on_cluster(reporter, options, directory, plan)
    problems = outcome.problems()
    reporter.line()
    for name, value in outcome.rows():
        reporter.line(f"  {name:<26}{value}")
    reporter.line(f"  {'total time':<26}{time.monotonic() - start_s:.1f} s")
    reporter.line()
    if outcome.comparison.first_failure:
        reporter.line(f"first bad message: {outcome.comparison.first_failure}")
    for problem in problems:
        reporter.line(f"FAILED: {problem}")
    if not problems:
        reporter.line("PASSED: every acknowledged message is on every replica, byte for byte, once")
    return ExitCode.FAILED if problems else ExitCode.OK


def _print_plan(reporter: ProgressReporter, plan: DeliveryPlan) -> None:
    times = f", each {plan.repeats} times" if plan.repeats > 1 else ""
    reporter.note(f"{plan.messages:,} deliveries, {plan.size_bytes / 1e6:.1f} MB{times}")
    if plan.skipped:
        limit = f"empty or larger than {MESSAGE_MAX_BYTES:,} bytes"
        reporter.note(f"{len(plan.skipped)} skipped, {limit}, first {plan.skipped[0]}")


async def _run_on_cluster(
    reporter: ProgressReporter, options: DemoOptions, directory: Path, plan: DeliveryPlan
) -> DemoResult:
    rng = random.Random(options.seed)
    cluster = LocalCluster(directory, LocalOptions(nodes=NODES, shards=SHARDS, imap_port=0))
    accounts = [f"demo-{number:02}" for number in range(1, ACCOUNTS + 1)]
    try:
        with reporter.step(f"start {NODES} nodes, a router and a gateway, {SHARDS} shards"):
            await cluster.launch()
            await cluster.wait_ready()
        async with cluster.client() as client:
            with reporter.step(f"create {len(accounts)} accounts"):
                await asyncio.gather(*(client.create_account(account) for account in accounts))
            with reporter.counted_step(
                f"deliver {plan.messages:,} messages", plan.messages
            ) as progress:
                deliveries = Deliveries(
                    plan, accounts, cluster, rng, progress=progress, note=reporter.note
                )
                await deliveries.run(client)
        with reporter.step("read everything back from every replica, and compare"):
            compared = await read_back(
                cluster.map, cluster.credentials(), accounts, deliveries.ledger
            )
        with reporter.step("log in to every account over IMAP, fetch its mail, and compare"):
            over_imap = await read_over_imap(cluster, accounts, deliveries.ledger)
        disk_bytes = sum(_bytes_on_disk(cluster.data_folder(node)) for node in cluster.nodes)
    finally:
        with reporter.step("stop the cluster"):
            await cluster.stop()
    return DemoResult(deliveries, compared, disk_bytes, over_imap)


def _bytes_on_disk(directory: Path) -> int:
    """Return the disk usage of a directory, ignoring files that are deleted during the scan."""
    total = 0
    for path, _, files in os.walk(directory):
        for file in files:
            try:
                total += (Path(path) / file).stat().st_blocks * BLOCK_BYTES
            except FileNotFoundError:
                continue
    return total


def _print_next_steps(reporter: ProgressReporter) -> None:
    command = _format_path(Path(sys.executable).parent / "mailraft")
    message = _format_path(corpus.default_path() / "plain.eml")
    reporter.line("to try such a cluster yourself:")
    reporter.line(
        f"  {command} up                  # runs until Ctrl-C; use a second terminal for the rest"
    )
    reporter.line(f"  {command} mail deliver {message} --to alice --create")
    reporter.line(f"  {command} mail list alice")


def _format_path(path: Path) -> str:
    """Format a path relative to the working directory if it lies below that directory."""
    try:
        return str(path.relative_to(Path.cwd()))
    except ValueError:
        return str(path)


if __name__ == "__main__":
    sys.exit(main())
