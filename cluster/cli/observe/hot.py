"""The `mailraft hot` command, which shows the busiest accounts, shards and methods."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import Annotated

import typer

from mailraft.cluster.cli.session import Session, admin_command
from mailraft.cluster.errors import ExitCode
from mailraft.cluster.ops.nodes import ASK_S_MAX, Nodes
from mailraft.internal.v1 import inspect_service_pb2, inspect_service_pb2_grpc

COUNT_MAX = 100
_KINDS = ("accounts", "shards", "methods")


@admin_command
async def hot(
    it: Session,
    names: Annotated[
        bool,
        typer.Option(
            "--names",
            help="Show account names instead of hashes. This is recorded in the audit logs.",
        ),
    ] = False,
    count: Annotated[
        int, typer.Option("-n", "--count", min=1, max=COUNT_MAX, help="Number of rows per table.")
    ] = 10,
) -> None:
    """Show the busiest accounts, shards and methods.

    Each node counts operations in 10-second intervals and reports the last complete interval.
    Accounts appear as a keyed hash, as in the logs. The hash is the same on all nodes that share a
    log_key_file, and `mailraft account log-name` computes it from an account name. Exits with
    status 3 if a node does not respond.

    Example: mailraft hot -n 5
    """
    cluster_map = await it.operator.map()
    async with Nodes(cluster_map, it.connection.credentials) as nodes:

        async def ask(node: int) -> inspect_service_pb2.Hottest:
            stub = inspect_service_pb2_grpc.InspectServiceStub(nodes.channel(node))
            cluster_id = cluster_map.cluster_id
            if names:
                by_name = inspect_service_pb2.HotNamedRequest(cluster_id=cluster_id, count=count)
                return (await stub.HotNamed(by_name, timeout=ASK_S_MAX)).hottest
            request = inspect_service_pb2.HotRequest(cluster_id=cluster_id, count=count)
            return (await stub.Hot(request, timeout=ASK_S_MAX)).hottest

        found = await nodes.ask(ask)
    found.check()
    answers = {nodes.names[node]: answer for node, answer in found.answers.items()}
    silent = [nodes.names[node] for node in found.errors]
    rates = {kind: _rates(answers, kind)[:count] for kind in _KINDS}
    total_s = sum(_per_s(each.total, each.interval_ms) for each in answers.values())
    line = f"nodes={len(answers)} operations={total_s:.1f}/s"
    if silent:
        line += f" unreachable={','.join(silent)}"
    described = {
        "operations_per_s": round(total_s, 1),
        "silent": silent,
        **{kind: [_described(each) for each in found] for kind, found in rates.items()},
    }
    it.tell(line, described)
    for kind in _KINDS:
        rows: list[tuple[object, ...]] = [
            (_shown(kind, name), node, f"{rate:.1f}", _share(rate, total_s))
            for rate, name, node in rates[kind]
        ]
        it.table((kind.removesuffix("s").upper(), "NODE", "PER SECOND", "SHARE"), rows)
    raise typer.Exit(ExitCode.UNAVAILABLE if silent else ExitCode.OK)


def _shown(kind: str, name: str) -> str:
    return f"s{name}" if kind == "shards" else name.removeprefix("mailraft.internal.v1.")


def _rates(
    answers: Mapping[str, inspect_service_pb2.Hottest], kind: str
) -> list[tuple[float, str, str]]:
    """Return (rate, name, nodes) for each account, shard or method, highest rate first."""
    rates: dict[str, float] = defaultdict(float)
    nodes: dict[str, list[str]] = defaultdict(list)
    for node, answer in answers.items():
        for item in getattr(answer, kind):
            rates[item.name] += _per_s(item.count, answer.interval_ms)
            nodes[item.name].append(node)
    found = ((rate, name, ",".join(nodes[name])) for name, rate in rates.items())
    return sorted(found, key=lambda each: (-each[0], each[1]))


def _per_s(count: int, interval_ms: int) -> float:
    return count * 1000 / interval_ms if interval_ms else 0.0


def _share(rate: float, total: float) -> str:
    return f"{rate / total:.0%}" if total else "-"


def _described(found: tuple[float, str, str]) -> dict[str, object]:
    rate, name, nodes = found
    return {"name": name, "per_s": round(rate, 1), "nodes": nodes.split(",")}
