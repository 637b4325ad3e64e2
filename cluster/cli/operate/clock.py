"""The `mailraft clock` command, which repairs shards that have followed a wrong date."""

from __future__ import annotations

import time

import typer

from mailraft.cluster.cli.session import CommandSession, DryRunOption, admin_command
from mailraft.cluster.errors import NotReadyError
from mailraft.cluster.ops.nodes import NodePool
from mailraft.internal.v1 import clock_pb2
from mailraft.internal.v1.clock_pb2_grpc import ClockServiceStub
from mailraft.wire import errors

TIMEOUT_S = 30.0

app = typer.Typer(
    help="Recover from a wrong date: rewind.", no_args_is_help=True, rich_markup_mode=None
)


@app.command()
@admin_command
async def rewind(session: CommandSession, dry_run: DryRunOption = False) -> None:
    """Set the shards' clocks back to the time of the nodes.

    Run this when the alarm shard-clock-ahead persists although the nodes' clocks are right. The
    clock of this host must agree with them. No mail is deleted, and the command can be repeated.

    Example: mailraft clock rewind
    """
    cluster_map = await session.client.cluster_map()
    request = clock_pb2.RewindClocksRequest(
        time_ms=time.time_ns() // 1_000_000, validate_only=dry_run
    )
    async with NodePool(cluster_map, session.node_credentials) as pool:
        results = await pool.call_all(
            lambda node: ClockServiceStub(pool.channel(node)).RewindClocks(
                request, timeout=TIMEOUT_S
            )
        )
    unchecked = {each.id for each in (cluster_map.meta, *cluster_map.shards) if each.replicas}
    rewound: set[int] = set()
    for response in results.responses.values():
        unchecked.difference_update(response.checked_groups)
        rewound.update(response.rewound_groups)
    if unchecked:
        for error in results.errors.values():
            if not isinstance(error, errors.UnavailableError | errors.TimedOutError):
                raise error
        raise NotReadyError(
            f"the leaders of {len(unchecked)} shards could not check their clocks",
            "see `mailraft alarm list`, and repeat the command",
        )
    document = {"shards": sorted(rewound), "dry_run": dry_run}
    session.print_result(f"rewound shards={len(rewound)}", document, dry=dry_run)
