"""The `mailraft top` command, a live view of the cluster."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.cli.connect import LOCAL_DIRECTORY, ClusterConnection
from mailraft.cluster.cli.output import Output, emit_json
from mailraft.cluster.cli.quantities import make_duration_parser
from mailraft.cluster.cli.session import CommandSession, admin_command
from mailraft.cluster.errors import SettingsError
from mailraft.cluster.local import runfile

if TYPE_CHECKING:
    from rich.console import Console

    from mailraft.cluster.cli.observe.top_view import TopSnapshot
    from mailraft.cluster.ops.metrics import Scrape

INTERVAL_MIN_S = 0.5
SVG_COLUMNS = 96


@admin_command
async def top(
    session: CommandSession,
    metrics: Annotated[
        list[str] | None,
        typer.Option(
            "--metrics",
            metavar="NAME=HOST:PORT",
            help="The /metrics address of a node or a gateway, or of `router`, `router-2` and so "
            "on; may be repeated. Default: those of the cluster in ./.mailraft.",
            show_default=False,
        ),
    ] = None,
    interval_s: Annotated[
        float,
        typer.Option(
            "--interval",
            parser=make_duration_parser("s", INTERVAL_MIN_S),
            metavar="SECONDS",
            help="Refresh interval in seconds.",
        ),
    ] = 2.0,
    once: Annotated[bool, typer.Option("--once", help="Print the view once and exit.")] = False,
    picture: Annotated[
        str, typer.Option("--svg", metavar="FILE", help="Write the view to an SVG file and exit.")
    ] = "",
) -> None:
    """Show a live view of nodes, shards, load, callers, jobs and alarms.

    The saturation shows how close each process is to its capacity, and the highest come first.
    Call rates, latencies, flush times and callers come from the /metrics endpoints of the processes
    (see --metrics). With -o json, or if the output is not a terminal, the view is printed once.
    Stop with Ctrl-C.

    Example: mailraft top

    Example: mailraft top --once --metrics n1=127.0.0.1:7501
    """
    from rich.console import Console

    console = Console(record=bool(picture), width=SVG_COLUMNS if picture else None)
    once = once or bool(picture) or session.output is Output.JSON or not console.is_terminal
    addresses = _resolve_metrics_addresses(metrics or (), local=session.server is None)
    await _watch(session, addresses, console, interval_s, once=once)
    if picture:
        _write_svg(console, Path(picture))


def _write_svg(console: Console, file: Path) -> None:
    svg = console.export_svg(title="mailraft top")
    # Remove the web fonts so that the image loads nothing remote; any monospaced font will do.
    file.write_text(re.sub(r"@font-face \{.*?\}\s*", "", svg, flags=re.DOTALL), "utf-8")


async def _watch(
    session: CommandSession,
    metrics: dict[str, str],
    console: Console,
    interval_s: float,
    *,
    once: bool,
) -> None:
    from rich.live import Live

    from mailraft.cluster.cli.observe import top_view
    from mailraft.cluster.ops.metrics import scrape_all

    connection = session.connection  # Raises an error here if there is no cluster.
    before = await scrape_all(metrics.values())
    if once:
        await asyncio.sleep(min(interval_s, 1.0))
        snapshot, _ = await _take_snapshot(connection, metrics, before)
        if session.output is Output.JSON:
            emit_json(top_view.to_json(snapshot))
        else:
            console.print(top_view.render(snapshot))
        return
    with Live(console=console, screen=True, auto_refresh=False) as live:
        while True:
            snapshot, before = await _take_snapshot(connection, metrics, before)
            live.update(top_view.render(snapshot), refresh=True)
            await asyncio.sleep(interval_s)


async def _take_snapshot(
    connection: ClusterConnection, metrics: dict[str, str], before: dict[str, Scrape]
) -> tuple[TopSnapshot, dict[str, Scrape]]:
    from mailraft.cluster.cli.observe.top_view import TopSnapshot
    from mailraft.cluster.ops.metrics import Scrape, ScrapeInterval, scrape_all
    from mailraft.cluster.ops.operator import AdminClient
    from mailraft.cluster.ops.status import fetch_cluster_status
    from mailraft.wire import errors

    cluster, after = await asyncio.gather(
        fetch_cluster_status(connection.target, connection.credentials, connection.fallbacks),
        scrape_all(metrics.values()),
    )
    async with AdminClient(
        connection.target, connection.credentials, deadline_s=2.0, fallbacks=connection.fallbacks
    ) as operator:
        try:
            jobs = await operator.jobs(open_only=True)
            dominant = await operator.list_dominant_accounts()
        except errors.MailraftError:
            jobs, dominant = [], ()  # The meta group has no leader, which the alarms report.
    load = {
        name: ScrapeInterval(before.get(address, Scrape()), after[address])
        for name, address in metrics.items()
    }
    return TopSnapshot(cluster, tuple(jobs), load, dominant), after


def _resolve_metrics_addresses(
    options: list[str] | tuple[str, ...], *, local: bool
) -> dict[str, str]:
    running = runfile.read(LOCAL_DIRECTORY) if local and not options else None
    if running is not None:
        return {each.name: each.metrics for each in running.processes if each.metrics}
    from mailraft.cluster.control.topology.addresses import split_address

    addresses = {}
    for each in options:
        name, _, address = each.partition("=")
        try:
            split_address(address)
        except ValueError as error:
            raise SettingsError(f"invalid --metrics {each!r}: {error}") from None
        addresses[name] = address
    return addresses
