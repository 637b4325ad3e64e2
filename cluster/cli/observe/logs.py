"""The `mailraft slow-log` and `mailraft audit` commands, which read process log files."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any

import typer

from mailraft.cluster.cli.connect import LOCAL_DIRECTORY
from mailraft.cluster.cli.observe.deletions import deletions
from mailraft.cluster.cli.output import (
    Output,
    OutputOption,
    emit,
    emit_json,
    emit_table,
    report_errors,
)
from mailraft.cluster.cli.quantities import make_duration_parser
from mailraft.cluster.errors import SettingsError
from mailraft.wire.server.slow_log import EVENT

audit = typer.Typer(
    help="Read the audit log: deletions, tail.", no_args_is_help=True, rich_markup_mode=None
)
audit.command()(deletions)

CountOption = Annotated[
    int, typer.Option("-n", "--limit", min=1, help="Show only the last N entries.")
]


def slow_log(
    files: Annotated[
        list[Path] | None,
        typer.Argument(
            metavar="[FILE]...",
            help="Process log files in JSON lines format. Default: those of the cluster in "
            "./.mailraft.",
            show_default=False,
        ),
    ] = None,
    reason: Annotated[
        str,
        typer.Option("--reason", help="Show only calls with this reason: flush, queue, stall, ..."),
    ] = "",
    at_least_ms: Annotated[
        float,
        typer.Option(
            "--at-least-ms",
            parser=make_duration_parser("ms"),
            metavar="MILLISECONDS",
            help="Show only calls that took at least this many milliseconds.",
        ),
    ] = 0.0,
    count: CountOption = 50,
    output: OutputOption = Output.TABLE,
) -> None:
    """Show calls that took longer than `slow_call_ms`, and why.

    The reason is the phase in which the call waited longest: queue (for the shard to process it),
    flush (for the leader's disk), replication (for a majority), apply, level (for replicas beyond
    the majority) or read index. The reason stall means that the event loop was blocked. Time
    outside these phases has the reason handler on a node, and the reason nodes on a router.

    Example: mailraft slow-log --reason flush

    Example: mailraft slow-log n1.log -o json
    """
    with report_errors(output):
        paths = files or sorted((LOCAL_DIRECTORY / "logs").glob("*.log"))
        calls = [
            call
            for path in paths
            for call in _read_json_lines(path, EVENT)
            if {"method", "took_ms", "reason", "waits_ms"} <= call.keys()
            and call.get("event") == EVENT
            and call["took_ms"] >= at_least_ms
            and reason in ("", call["reason"])
        ]
    calls.sort(key=lambda call: str(call.get("timestamp", "")))
    if output is Output.JSON:
        emit_json(calls[-count:])
        return
    reasons = Counter(call["reason"] for call in calls)
    counts = " ".join(f"{name.replace(' ', '_')}={number}" for name, number in reasons.items())
    typer.echo(f"slow_calls={len(calls)} {counts}".rstrip())
    if calls:
        emit_table(
            ("TIME", "PROCESS", "CALL", "LEVEL", "MS", "REASON", "WAITS", "SHARD", "REQUEST"),
            [_format_slow_call(call) for call in calls[-count:]],
        )


@audit.command()
def tail(
    files: Annotated[
        list[Path] | None,
        typer.Argument(
            metavar="[FILE]...",
            help="Audit log files. Default: those of the cluster in ./.mailraft.",
            show_default=False,
        ),
    ] = None,
    refused: Annotated[
        bool, typer.Option("--refused", help="Show only rejected requests.")
    ] = False,
    count: CountOption = 50,
    output: OutputOption = Output.TABLE,
) -> None:
    """Show the latest rejected requests, operator actions and logins.

    Entries are sorted by time. A request that passes through a router appears both in the router's
    audit log and in that of the node that executed it.

    Example: mailraft audit tail --refused -n 10

    Example: mailraft audit tail node-1.audit.jsonl -o json
    """
    with report_errors(output):
        paths = files or sorted(LOCAL_DIRECTORY.glob("*/audit.jsonl"))
        if not paths:
            raise SettingsError(
                f"no audit logs in {LOCAL_DIRECTORY}",
                "specify the files: mailraft audit tail FILE...",
            )
        lines = [
            {"server": _get_process_name(path), **line}
            for path in paths
            for line in _read_json_lines(path)
        ]
    lines = [each for each in lines if each["outcome"] == "refused" or not refused]
    lines.sort(key=lambda each: str(each["time"]))
    columns = ["time", "server", "outcome", "caller", "method", "reason", "peer"]
    optional = "actor", "account", "principal", "changes"
    columns += [name for name in optional if any(name in each for each in lines[-count:])]
    rows = [tuple(_format_audit_field(each, name) for name in columns) for each in lines[-count:]]
    emit(output, lines[-count:], tuple(name.upper() for name in columns), rows)


def _format_audit_field(line: dict[str, Any], name: str) -> str:
    if name != "changes":
        return str(line.get(name, ""))
    return "; ".join(
        f"{each['mode']} {each['rights'] or '(none)'}{' and send-as' * each['send_as']} "
        f"in {each['mailbox']} for {each['kind']} {each['grantee']}".rstrip()
        for each in line.get(name, ())
    )


def _read_json_lines(path: Path, text: str = "") -> Iterator[dict[str, Any]]:
    """Yield the JSON objects on those lines of a log file that contain `text`.

    Lines that are not JSON objects, such as a truncated last line, are skipped.
    """
    try:
        with path.open(encoding="utf-8", errors="replace") as lines:
            for line in lines:
                try:
                    entry = json.loads(line) if text in line else None
                except ValueError:
                    continue
                if isinstance(entry, dict):
                    yield entry
    except OSError as error:
        raise SettingsError(f"cannot read {path}: {error.strerror}") from error


def _get_process_name(path: Path) -> str:
    """Return the name of the process that wrote an audit log, from the file or directory name."""
    if path.name == "audit.jsonl":
        return path.absolute().parent.name
    return path.name.removesuffix(".audit.jsonl")


def _format_slow_call(call: dict[str, Any]) -> tuple[object, ...]:
    waits = " ".join(f"{name}={wait_ms:g}" for name, wait_ms in call["waits_ms"].items())
    process = f"n{call['node']}" if "node" in call else call.get("process", "")
    shard = call.get("shard")
    return (
        call.get("timestamp", ""),
        process,
        call["method"],
        call["asked"],
        round(call["took_ms"]),
        call["reason"],
        waits or "-",
        "-" if shard is None else shard,
        call.get("request_id", "-"),
    )
