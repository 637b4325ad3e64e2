"""mailraft check perf: whether disks, network and deliveries are fast enough."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from mailraft.cluster.cli.session import Session, admin_command
from mailraft.cluster.errors import ExitCode

SECONDS_MAX = 60.0


@admin_command
async def check_perf(
    it: Session,
    folder: Annotated[
        Path | None,
        typer.Option(
            "--folder",
            metavar="FOLDER",
            help="Measure only the disk of this folder; needs no cluster.",
        ),
    ] = None,
    seconds: Annotated[
        float, typer.Option(min=1, max=SECONDS_MAX, help="How long to deliver.")
    ] = 5.0,
) -> None:
    """Time synced writes, calls between nodes, and deliveries. Exit status 1: something is slow.

    Safe while the cluster serves: some dozen small writes on each node, and for a few seconds mail
    from 16 callers into an account of its own, which is deleted again. Each line says what is
    expected.

    Example: mailraft check perf --seconds 5

    Example: mailraft check perf --folder /var/lib/mailraft
    """
    from mailraft.cluster.ops import perf

    if folder is not None:
        found = perf.check_folder(folder)
    else:
        cluster_map = await it.client.cluster_map()
        found = await perf.check_nodes(cluster_map, it.connection.credentials)
        found += await perf.check_deliveries(it.client, seconds)
    slow = [each for each in found if not each.good]
    word = "SLOW" if slow else "OK"
    lines = [*map(str, found), f"{word}: {len(found) - len(slow)} of {len(found)} as expected"]
    it.tell("\n".join(lines), {"status": word, "findings": [asdict(each) for each in found]})
    raise typer.Exit(ExitCode.FAILED if slow else ExitCode.OK)
