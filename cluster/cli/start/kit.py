"""The `mailraft test-kit` command, which runs a temporary cluster for the tests of a service."""

from __future__ import annotations

import json
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from mailraft.cluster.cli import main
from mailraft.cluster.cli.output import Output, OutputOption, report_errors
from mailraft.cluster.cli.start.processes import ParentOption

NODES_MAX = 5


def run_test_kit(
    command: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[-- COMMAND...]",
            help="Run this command against the kit, and exit with its status.",
            show_default=False,
        ),
    ] = None,
    nodes: Annotated[
        int, typer.Option(min=1, max=NODES_MAX, help="Number of nodes. A failover needs 3.")
    ] = 3,
    log_dir: Annotated[
        Path | None,
        typer.Option(file_okay=False, help="Copy the servers' logs to this directory at the end."),
    ] = None,
    output: OutputOption = Output.TABLE,
    with_parent: ParentOption = False,
) -> None:
    """Run a temporary cluster for the tests of a service.

    No mail leaves the cluster, and its data is deleted at the end. An HTTP API returns the outgoing
    mail, kills or freezes nodes, and resets the cluster. COMMAND receives the variables
    MAILRAFT_SERVER, MAILRAFT_CERTS and MAILRAFT_KIT_URL. Without one, the kit runs until Ctrl-C.

    Example: mailraft test-kit -- npm test
    """
    from mailraft.cluster.kit.runner import KitOptions, run_kit
    from mailraft.cluster.process.operating_system import require_linux

    options = KitOptions(nodes, command or (), log_dir, with_parent)
    with report_errors(output):
        require_linux()
        status = run_kit(options, main, partial(_print_addresses, output, bool(command)))
    raise typer.Exit(status)


def _print_addresses(output: Output, has_command: bool, addresses: Mapping[str, str]) -> None:
    # The standard output belongs to the command, if there is one.
    if output is Output.JSON:
        # The kit keeps running, so a reader needs the end of the line to find that of the document.
        typer.echo(json.dumps(addresses), err=has_command)
    elif has_command:
        typer.echo(f"The test kit is ready at {addresses['server']}.", err=True)
    else:
        lines = [f"  {name:13}{value}" for name, value in addresses.items()]
        typer.echo("\n".join(["The test kit is ready.", *lines, "Press Ctrl-C to stop."]))
