"""The `mailraft hot` command, which shows the busiest accounts, shards and methods."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import Annotated

import typer

from mailraft.cluster.cli.session import CommandSession, admin_command
from mailraft.cluster.errors import ExitCode
from mailraft.cluster.ops.nodes import QUERY_TIMEOUT_S, NodePool
from mailraft.internal.v1 import inspect_service_pb2, inspect_service_pb2_grpc

COUNT_MAX = 100
_KINDS = ("accounts", "shards", "methods")


@admin_command
async def hot(
    session: CommandSession,
    names: Annotated[
        bool,
        typer.Option(
            "--names",
            help="Show account names instead of hashes. This is recorded in the audit logs.",
        ),
    ] = False,
    count: Annotated[
        int, typer.Option("-n", "--limit", min=1, max=COUNT_MAX, help="Number of rows per table.")
    ] = 10,
) -> None:
    """Show the busiest accounts, shards and methods.

    Each node counts operations in 10-second intervals and reports the last complete interval.
    Accounts appear as a keyed hash, as in the logs. The hash is the same on all nodes that share a
    log_key_file, and `mailraft account log-name` computes it from an account name. Exits with
    status 3 if a node does not respond.

    Example: mailraft hot -n 5
    """
    cluster_map = await session.operator.map()
    async with NodePool(cluster_map, session.node_credentials) as nodes:

        async def query_node(node: int) -> inspect_service_pb2.Hottest:
            stub = inspect_service_pb2_grpc.InspectServiceStub(nodes.channel(node))
            cluster_id = cluster_map.cluster_id
            if names:
                by_name = inspect_service_pb2.HotNamedRequest(cluster_id=cluster_id, count=count)
                return (await stub.HotNamed(by_name, timeout=QUERY_TIMEOUT_S)).hottest
            request = inspect_service_pb2.HotRequest(cluster_id=cluster_id, count=count)
            return (await stub.Hot(request, timeout=QUERY_TIMEOUT_S)).hottest

        results = await nodes.call_all(query_node)
    results.check()
    responses = {nodes.names[node]: response for node, response in results.responses.items()}
    unreachable = [nodes.names[node] for node in results.errors]
    rates = {kind: _sum_rates(responses, kind)[:count] for kind in _KINDS}
    total_s = sum(_compute_rate(each.total, each.interval_ms) for each in responses.values())
    line = f"nodes={len(responses)} operations={total_s:.1f}/s"
    if unreachable:
        line += f" unreachable={','.join(unreachable)}"
    document = {
        "operations_per_s": round(total_s, 1),
        "silent": unreachable,
        **{kind: [_to_json(each) for each in results] for kind, results in rates.items()},
    }
    session.print_result(line, document)
    for kind in _KINDS:
        rows: list[tuple[object, ...]] = [
            (_format_name(kind, name), node, f"{rate:.1f}", _format_share(rate, total_s))
            for rate, name, node in rates[kind]
        ]
        session.print_table((kind.removesuffix("s").upper(), "NODE", "PER SECOND", "SHARE"), rows)
    raise typer.Exit(ExitCode.UNAVAILABLE if unreachable else ExitCode.OK)


def _format_name(kind: str, name: str) -> str:
    return f"s{name}" if kind == "shards" else name.removeprefix("mailraft.internal.v1.")


def _sum_rates(
    responses: Mapping[str, inspect_service_pb2.Hottest], kind: str
) -> list[tuple[float, str, str]]:
    """Return (rate, name, nodes) for each account, shard or method, highest rate first."""
    rates: dict[str, float] = defaultdict(float)
    nodes: dict[str, list[str]] = defaultdict(list)
    for node, response in responses.items():
        for item in getattr(response, kind):
            rates[item.name] += _compute_rate(item.count, response.interval_ms)
            nodes[item.name].append(node)
    rows = ((rate, name, ",".join(nodes[name])) for name, rate in rates.items())
    return sorted(rows, key=lambda each: (-each[0], each[1]))


def _compute_rate(count: int, interval_ms: int) -> float:
    return count * 1000 / interval_ms if interval_ms else 0.0


def _format_share(rate: float, total: float) -> str:
    return f"{rate / total:.0%}" if total else "-"


def _to_json(row: tuple[float, str, str]) -> dict[str, object]:
    rate, name, nodes = row
    return {"name": name, "per_s": round(rate, 1), "nodes": nodes.split(",")}
