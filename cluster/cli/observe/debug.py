"""The `mailraft debug bundle` command, which collects diagnostic data into one archive."""

from __future__ import annotations

import datetime as dt
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from mailraft.cluster.cli.connect import LOCAL_FOLDER, Connection
from mailraft.cluster.cli.output import Output
from mailraft.cluster.cli.session import DryRunOption, Session, admin_command
from mailraft.cluster.errors import ClusterError, SettingsError

if TYPE_CHECKING:
    from mailraft.cluster.ops.bundle import Bundle

app = typer.Typer(
    help="Collect diagnostic data for support: bundle.", no_args_is_help=True, rich_markup_mode=None
)
ASK_S_MAX = 10.0
JOBS_MAX = 200


@app.command()
@admin_command
async def bundle(
    it: Session,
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

    The archive also contains versions, jobs and audit logs. It never contains keys, certificates,
    messages or account names. The command works even while the cluster is unavailable: missing.json
    lists what could not be read. For a process run by systemd, create a log file with `journalctl
    -u mailraft-node@1 -o cat > node-1.log`. Review the archive before you send it.

    Example: mailraft debug bundle --redact

    Example: mailraft debug bundle --config node-1.toml --log node-1.log
    """
    now = dt.datetime.now(dt.UTC)
    path = file or Path(f"mailraft-debug-{now:%Y%m%dT%H%M%SZ}.tar.gz")
    if not path.name.endswith(".tar.gz"):
        raise SettingsError(f"{path} does not end in .tar.gz")
    made = await _collected(it, redact, config, log)
    size_bytes = 0
    if not dry_run:
        try:
            size_bytes = made.write(path)
        except OSError as error:
            raise SettingsError(f"cannot write {path}: {error.strerror}") from error
    _tell(it, path, size_bytes, made, dry_run=dry_run)


async def _collected(
    it: Session, redact: bool, configs: list[Path] | None, logs: list[Path] | None
) -> Bundle:
    from mailraft.cluster.ops import bundle as making
    from mailraft.cluster.ops.bundle import Bundle
    from mailraft.cluster.ops.redaction import Redactor

    local = configs is None and logs is None
    if configs is None:
        configs = sorted(LOCAL_FOLDER.glob("*/*.toml")) if local else []
    if logs is None:
        logs = sorted((LOCAL_FOLDER / "logs").glob("*.log")) if local else []
    answers: dict[str, Any] = {}
    try:
        answers = await _asked(it.connection)
    except ClusterError as error:
        answers["missing"] = {"cluster": error.message}
    made = Bundle(Redactor(_hosts(answers.get("map.json"))) if redact else None)
    made.missing |= answers.pop("missing", {})
    made.document("versions.json", making.versions())
    for name, value in answers.items():
        made.document(name, value)
    making.add_configurations(made, configs)
    making.add_logs(made, logs)
    making.add_audits(made, [each for each in map(_audit_of, configs) if each is not None])
    making.add_metrics(made, await _metrics(configs))
    return made


async def _asked(connection: Connection) -> dict[str, Any]:
    """Query the cluster's map, status and settings, and return them by file name in the bundle.

    The key "missing" holds the error of each query that failed.
    """
    from google.protobuf.json_format import MessageToDict

    from mailraft.cluster.cli import describe
    from mailraft.cluster.ops.operator import Operator
    from mailraft.cluster.ops.status import ClusterStatus
    from mailraft.wire import errors

    answers: dict[str, Any] = {}
    missing: dict[str, str] = {}

    async def take(name: str, asking: Any) -> None:
        try:
            answers[name] = await asking
        except errors.MailraftError as error:
            missing[name] = f"{error.name}: {error.message}"

    def plain(message: Any) -> Any:
        return MessageToDict(message, preserving_proto_field_name=True)

    async with Operator(
        connection.target, connection.credentials, deadline_s=ASK_S_MAX
    ) as operator:

        async def status() -> dict[str, Any]:
            cluster = ClusterStatus(await operator.status())
            jobs = [describe.job(cluster, each) for each in (await operator.jobs())[:JOBS_MAX]]
            return {
                "status": cluster.word,
                "epoch": cluster.reply.epoch,
                "nodes": [describe.node(each) for each in cluster.nodes],
                "shards": [describe.shard(cluster, each) for each in cluster.shards],
                "alarms": [describe.alarm(each) for each in cluster.reply.alarms],
                "jobs": jobs,
            }

        async def the_map() -> Any:
            return plain(await operator.map())

        async def the_settings() -> Any:
            return plain(await operator.settings())

        await take("map.json", the_map())
        await take("status.json", status())
        await take("settings.json", the_settings())
    answers["missing"] = missing
    return answers


def _hosts(cluster_map: Any) -> dict[str, str]:
    """Map each host in the cluster map to a placeholder that is derived from its node's name."""
    from mailraft.cluster.control.topology.addresses import split_address

    found = {}
    for node in (cluster_map or {}).get("nodes", ()):
        host, _ = split_address(node["address"])
        found[host] = f"host-of-{node['name']}"
    return found


def _audit_of(config: Path) -> Path | None:
    from mailraft.cluster.ops.bundle import audit_file_of

    try:
        return audit_file_of(config)
    except SettingsError:
        return None  # The bundle already lists this configuration file as missing.


async def _metrics(configs: list[Path]) -> dict[str, str | None]:
    """Fetch the /metrics page of each process that these configuration files describe."""
    from mailraft.cluster.ops.bundle import name_of
    from mailraft.cluster.ops.metrics import page_of
    from mailraft.cluster.process import settings

    found: dict[str, str | None] = {}
    for config in configs:
        try:
            loaded = settings.load(settings.kind_of(config), config)
        except SettingsError:
            continue
        if loaded.metrics_address is not None:
            found[name_of(config)] = await page_of(loaded.metrics_address)
    return found


def _tell(it: Session, path: Path, size_bytes: int, made: Bundle, *, dry_run: bool) -> None:
    from mailraft.cluster.cli import describe

    kind = "redacted" if made.redactor is not None else "NOT redacted"
    line = f"{path}: {len(made.files)} files, {kind}"
    described = {
        "file": str(path),
        "bytes": size_bytes,
        "redacted": made.redactor is not None,
        "files": sorted(made.files),
        "missing": made.missing,
    }
    it.tell(line if dry_run else f"{line}, {describe.size(size_bytes)}", described, dry=dry_run)
    if it.output is Output.TABLE:
        for name, why in made.missing.items():
            typer.echo(f"  missing {name}: {why}")
        for name in sorted(made.files) if dry_run else ():
            typer.echo(f"  {name}")
