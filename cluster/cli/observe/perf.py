"""The `mailraft check perf` command, which measures disks, network and deliveries."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from mailraft.cluster.cli.quantities import make_duration_parser
from mailraft.cluster.cli.session import CommandSession, DryRunOption, admin_command
from mailraft.cluster.errors import ExitCode
from mailraft.common.private_files import check_writable

SECONDS_MAX = 60.0


@admin_command
async def check_perf(
    session: CommandSession,
    folder: Annotated[
        Path | None,
        typer.Option(
            "--dir",
            metavar="FOLDER",
            help="Measure only the disk that holds this directory; no cluster is needed.",
        ),
    ] = None,
    seconds: Annotated[
        float,
        typer.Option(
            "--for",
            parser=make_duration_parser("s", 1, SECONDS_MAX),
            metavar="SECONDS",
            help=f"Duration of the delivery test, at most {SECONDS_MAX:g} s.",
        ),
    ] = 5.0,
    dry_run: DryRunOption = False,
) -> None:
    """Measure the latency of disk syncs, node RPCs and deliveries.

    The test is safe on a production cluster. It makes a few dozen small writes on each node, and
    for a few seconds 16 concurrent callers deliver to a temporary account that is deleted
    afterwards. Each line shows the expected value. Exits with status 1 if anything is too slow.

    Example: mailraft check perf --for 5

    Example: mailraft check perf --dir /var/lib/mailraft
    """
    from mailraft.cluster.ops import perf

    if dry_run:
        if folder is not None:
            check_writable(folder)
            line = f"write and sync a temporary file in {folder}"
        else:
            nodes = len((await session.client.cluster_map()).nodes)
            line = f"measure {nodes} nodes, and deliver to a temporary account for {seconds:g} s"
        session.print_result(line, {"plan": line, "dry_run": True}, dry=True)
        return
    if folder is not None:
        findings = perf.check_directory(folder)
    else:
        cluster_map = await session.client.cluster_map()
        findings = await perf.check_nodes(cluster_map, session.node_credentials)
        findings += await perf.check_deliveries(session.client, seconds)
    slow = [each for each in findings if not each.good]
    verdict = "SLOW" if slow else "OK"
    lines = [
        *map(str, findings),
        f"{verdict}: {len(findings) - len(slow)} of {len(findings)} as expected",
    ]
    session.print_result(
        "\n".join(lines), {"status": verdict, "findings": [asdict(each) for each in findings]}
    )
    raise typer.Exit(ExitCode.FAILED if slow else ExitCode.OK)
