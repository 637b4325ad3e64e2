"""The `mailraft debug bundle` command, which collects diagnostic data into one archive."""

from __future__ import annotations

import datetime as dt
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from mailraft.cluster.cli.connect import LOCAL_DIRECTORY, ClusterConnection
from mailraft.cluster.cli.output import Output
from mailraft.cluster.cli.session import CommandSession, DryRunOption, admin_command
from mailraft.cluster.errors import ClusterError, SettingsError

if TYPE_CHECKING:
    from mailraft.cluster.doctor.bundle import DebugBundle

app = typer.Typer(
    help="Collect diagnostic data for support: bundle.", no_args_is_help=True, rich_markup_mode=None
)
QUERY_TIMEOUT_S = 10.0
JOBS_MAX = 200


@app.command()
@admin_command
async def bundle(
    session: CommandSession,
    file: Annotated[
        Path | None,
        typer.Argument(
            metavar="[FILE]",
            help="The archive to create (.tar.gz). Default: a name with the current time.",
            show_default=False,
        ),
    ] = None,
    redact: Annotated[
        bool,
        typer.Option(
            "--redact/--no-redact",
            help="Remove email addresses, host addresses, caller names and exception messages.",
        ),
    ] = True,
    config: Annotated[
        list[Path] | None,
        typer.Option(
            "--config",
            metavar="FILE",
            help="Configuration file of a process whose settings, audit log and metrics to "
            "include; may be repeated. Default: those of the cluster in ./.mailraft.",
            show_default=False,
        ),
    ] = None,
    log: Annotated[
        list[Path] | None,
        typer.Option(
            "--log",
            metavar="FILE",
            help="Log file of a process whose last lines and slow calls to include; may be "
            "repeated. Default: those of the cluster in ./.mailraft.",
            show_default=False,
        ),
    ] = None,
    dry_run: DryRunOption = False,
) -> None:
    """Collect status, settings, metrics and logs into one archive.

    The archive also contains versions, jobs and audit logs. It never contains keys, certificates
    or messages. It names accounts only with --no-redact, where a process's log or settings do.
    The command works even while the cluster is unavailable: missing.json
    lists what could not be read. For a process run by systemd, create a log file with `journalctl
    -u mailraft-node@1 -o cat > node-1.log`. Review the archive before you send it.

    Example: mailraft debug bundle --redact

    Example: mailraft debug bundle --config node-1.toml --log node-1.log
    """
    now = dt.datetime.now(dt.UTC)
    path = file or Path(f"mailraft-debug-{now:%Y%m%dT%H%M%SZ}.tar.gz")
    if not path.name.endswith(".tar.gz"):
        raise SettingsError(f"{path} does not end in .tar.gz")
    archive = await _collect_bundle(session, redact, config, log)
    size_bytes = 0
    if not dry_run:
        try:
            size_bytes = archive.write(path)
        except OSError as error:
            raise SettingsError(f"cannot write {path}: {error.strerror}") from error
    _print_summary(session, path, size_bytes, archive, dry_run=dry_run)


async def _collect_bundle(
    session: CommandSession, redact: bool, configs: list[Path] | None, logs: list[Path] | None
) -> DebugBundle:
    from mailraft.cluster.doctor import bundle as bundle_ops
    from mailraft.cluster.doctor.bundle import DebugBundle
    from mailraft.cluster.doctor.redaction import Redactor

    local = configs is None and logs is None
    if configs is None:
        configs = sorted(LOCAL_DIRECTORY.glob("*/*.toml")) if local else []
    if logs is None:
        logs = sorted((LOCAL_DIRECTORY / "logs").glob("*.log")) if local else []
    documents: dict[str, Any] = {}
    try:
        documents = await _query_cluster(session.connection)
    except ClusterError as error:
        documents["missing"] = {"cluster": error.message}
    archive = DebugBundle(
        Redactor(_build_host_placeholders(documents.get("map.json"))) if redact else None
    )
    archive.missing |= documents.pop("missing", {})
    archive.add_json("versions.json", bundle_ops.collect_versions())
    for name, value in documents.items():
        archive.add_json(name, value)
    bundle_ops.add_configurations(archive, configs)
    bundle_ops.add_logs(archive, logs)
    bundle_ops.add_audits(
        archive, [each for each in map(_find_audit_file, configs) if each is not None]
    )
    bundle_ops.add_metrics(archive, await _fetch_metrics(configs))
    return archive


async def _query_cluster(connection: ClusterConnection) -> dict[str, Any]:
    """Query the cluster's map, status and settings, and return them by file name in the bundle.

    The key "missing" holds the error of each query that failed.
    """
    from google.protobuf.json_format import MessageToDict

    from mailraft.cluster.cli import describe
    from mailraft.cluster.ops.operator import AdminClient
    from mailraft.cluster.ops.status import ClusterStatus
    from mailraft.wire import errors

    documents: dict[str, Any] = {}
    missing: dict[str, str] = {}

    async def collect(name: str, query: Any) -> None:
        try:
            documents[name] = await query
        except errors.MailraftError as error:
            missing[name] = f"{error.name}: {error.message}"

    def to_dict(message: Any) -> Any:
        return MessageToDict(message, preserving_proto_field_name=True)

    async with AdminClient(
        connection.target,
        connection.credentials,
        deadline_s=QUERY_TIMEOUT_S,
        fallbacks=connection.fallbacks,
    ) as operator:

        async def status() -> dict[str, Any]:
            cluster = ClusterStatus(await operator.status())
            jobs = [
                describe.job_to_json(cluster, each) for each in (await operator.jobs())[:JOBS_MAX]
            ]
            return {
                "status": cluster.health,
                "epoch": cluster.reply.epoch,
                "nodes": [describe.node_to_json(each) for each in cluster.nodes],
                "shards": [describe.shard_to_json(cluster, each) for each in cluster.shards],
                "alarms": [describe.alarm_to_json(each) for each in cluster.reply.alarms],
                "jobs": jobs,
            }

        async def fetch_map() -> Any:
            return to_dict(await operator.map())

        async def fetch_settings() -> Any:
            return to_dict(await operator.settings())

        await collect("map.json", fetch_map())
        await collect("status.json", status())
        await collect("settings.json", fetch_settings())
    documents["missing"] = missing
    return documents


def _build_host_placeholders(cluster_map: Any) -> dict[str, str]:
    """Map each host in the cluster map to a placeholder that is derived from its node's name."""
    from mailraft.cluster.control.topology.addresses import split_address

    placeholders = {}
    for node in (cluster_map or {}).get("nodes", ()):
        host, _ = split_address(node["address"])
        placeholders[host] = f"host-of-{node['name']}"
    return placeholders


def _find_audit_file(config: Path) -> Path | None:
    from mailraft.cluster.doctor.bundle import find_audit_file

    try:
        return find_audit_file(config)
    except SettingsError:
        return None  # The bundle already lists this configuration file as missing.


async def _fetch_metrics(configs: list[Path]) -> dict[str, str | None]:
    """Fetch the /metrics page of each process that these configuration files describe."""
    from mailraft.cluster.doctor.bundle import get_process_name
    from mailraft.cluster.ops.metrics import fetch_page
    from mailraft.cluster.process import settings

    pages: dict[str, str | None] = {}
    for config in configs:
        try:
            loaded = settings.load(settings.infer_settings_class(config), config)
        except SettingsError:
            continue
        if loaded.metrics_address is not None:
            pages[get_process_name(config)] = await fetch_page(loaded.metrics_address)
    return pages


def _print_summary(
    session: CommandSession, path: Path, size_bytes: int, archive: DebugBundle, *, dry_run: bool
) -> None:
    from mailraft.cluster.cli import describe

    kind = "redacted" if archive.redactor is not None else "NOT redacted"
    line = f"{path}: {len(archive.files)} files, {kind}"
    document = {
        "file": str(path),
        "bytes": size_bytes,
        "redacted": archive.redactor is not None,
        "files": sorted(archive.files),
        "missing": archive.missing,
    }
    session.print_result(
        line if dry_run else f"{line}, {describe.format_size(size_bytes)}", document, dry=dry_run
    )
    if session.output is Output.TABLE:
        for name, reason in archive.missing.items():
            typer.echo(f"  missing {name}: {reason}")
        for name in sorted(archive.files) if dry_run else ():
            typer.echo(f"  {name}")
