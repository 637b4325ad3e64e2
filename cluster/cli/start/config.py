"""The `mailraft config` commands: check process settings and write the initial cluster map."""

from __future__ import annotations

import enum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.cli.output import (
    Output,
    OutputOption,
    emit_table,
    print_result,
    report_errors,
)
from mailraft.cluster.cli.session import DryRunOption
from mailraft.common import file_status
from mailraft.common.private_files import check_writable

if TYPE_CHECKING:
    from mailraft.cluster.process.settings import (
        ProcessSettings,
    )
    from mailraft.v1 import cluster_pb2

app = typer.Typer(
    help="Process configuration: check, map.", no_args_is_help=True, rich_markup_mode=None
)


class ProcessKind(enum.StrEnum):
    """The type of process that a configuration file is for."""

    NODE = "node"
    ROUTER = "router"
    GATEWAY = "gateway"
    WEB = "web"


@app.command()
def check(
    file: Annotated[
        Path | None,
        typer.Argument(
            metavar="FILE", help="Configuration file (TOML). Default: only the environment."
        ),
    ] = None,
    kind: Annotated[
        ProcessKind | None,
        typer.Option(help="Process type.  [default: inferred from the settings]"),
    ] = None,
    show: Annotated[bool, typer.Option("--show", help="Print each value and its source.")] = False,
    output: OutputOption = Output.TABLE,
) -> None:
    """Check the settings of a process without starting it.

    Also checks the files, certificates, directories and addresses that the settings refer to. The
    command reads FILE and the environment (MAILRAFT_*) as the process would, so run it as the same
    user. It reports the first error and the setting that causes it. The exit status is 0 if the
    settings are valid, and 2 otherwise.

    Example: mailraft config check /etc/mailraft/node-1.toml --show
    """
    from mailraft.cluster.process import preflight, settings

    with report_errors(output):
        loaded = settings.load(
            _get_settings_class(kind) if kind else settings.infer_settings_class(file), file
        )
        values = settings.list_effective(loaded, file) if show else []
        if values and output is Output.TABLE:
            emit_table(
                ("SETTING", "FROM", "VALUE"),
                [(each.name, each.origin, _format_value(each.value)) for each in values],
            )
            typer.echo()
        preflight.check(loaded)
        preflight.check_encryption(loaded)
        warnings = preflight.collect_warnings(loaded)
    if output is Output.TABLE:
        for warning in warnings:
            typer.echo(f"note: {warning}", err=True)
    values_by_name = {each.name: {"value": each.value, "from": each.origin} for each in values}
    document = {"status": "OK", "notes": warnings, "settings": values_by_name}
    print_result(output, f"OK {_format_summary(loaded)}", document)


@app.command("map")
def make_map(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The map file to create.")],
    node: Annotated[
        list[str],
        typer.Option(
            "--node",
            metavar="NUMBER=HOST:PORT[@ZONE]",
            help="A full node of the cluster; repeat for each node.",
        ),
    ],
    witness: Annotated[
        list[str] | None,
        typer.Option(
            "--witness",
            metavar="NUMBER=HOST:PORT[@ZONE]",
            help="A witness node, which gives two full nodes a third vote and stores no mailboxes.",
        ),
    ] = None,
    shards: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=4096,
            help="Initial number of shards. Default: one per node, with automatic splits.",
        ),
    ] = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.TABLE,
) -> None:
    """Write the initial map of a new cluster.

    Give the same file to every process of the cluster. The replicas of a shard are placed in
    different zones, and never on the same HOST.

    Example: mailraft config map map.json --node 1=h1:7400@a --node 2=h2:7400@b
    """
    from mailraft.cluster.control.topology import mapfile
    from mailraft.cluster.errors import SettingsError

    with report_errors(output):
        nodes = [_parse_node(each) for each in node]
        nodes += [_parse_node(each, witness=True) for each in witness or ()]
        cluster_map = mapfile.make(nodes, shards)
        if file_status.exists(file):
            hint = (
                "the map of a running cluster must not change; choose another file for a new "
                "cluster"
            )
            raise SettingsError(f"{file} already exists", hint)
        try:
            if dry_run:
                check_writable(file.parent)
            else:
                mapfile.save(file, cluster_map)
        except OSError as error:
            raise SettingsError(f"cannot write {file}: {error.strerror}") from error
    document = {
        "cluster_id": cluster_map.cluster_id,
        "nodes": len(node),
        "shards": len(cluster_map.shards),
    }
    if witness:
        document["witnesses"] = len(witness)
    line = " ".join(f"{name}={value}" for name, value in document.items())
    print_result(output, f"{file}: {line}", document, dry=dry_run)


def _parse_node(text: str, *, witness: bool = False) -> cluster_pb2.Node:
    """Parse NUMBER=HOST:PORT[@ZONE] into a node. Each loopback node counts as a separate host."""
    from mailraft.cluster.control.topology.addresses import is_loopback, split_address
    from mailraft.cluster.errors import SettingsError
    from mailraft.v1 import cluster_pb2

    number, _, rest = text.partition("=")
    address, _, zone = rest.partition("@")
    try:
        host, _ = split_address(address)
        if not 0 < int(number) < 2**32:
            raise ValueError("the node number must be between 1 and 4294967295")
    except ValueError as error:
        option = "--witness" if witness else "--node"
        raise SettingsError(f"invalid {option} {text!r}: {error}") from None
    return cluster_pb2.Node(
        id=int(number),
        name=f"n{number}",
        address=address,
        zone=zone,
        host="" if is_loopback(address) else host,
        state=cluster_pb2.NODE_STATE_ACTIVE,
        weight_milli=1000,
        witness=witness,
    )


def _get_settings_class(kind: ProcessKind) -> type[ProcessSettings]:
    from mailraft.cluster.process.settings import (
        GatewaySettings,
        NodeSettings,
        RouterSettings,
        WebSettings,
    )

    kinds: dict[ProcessKind, type[ProcessSettings]] = {
        ProcessKind.NODE: NodeSettings,
        ProcessKind.ROUTER: RouterSettings,
        ProcessKind.GATEWAY: GatewaySettings,
        ProcessKind.WEB: WebSettings,
    }
    return kinds[kind]


def _format_summary(loaded: ProcessSettings) -> str:
    from mailraft.cluster.process.settings import NodeSettings, ServerSettings, WebSettings

    if isinstance(loaded, NodeSettings):
        identity = loaded.resolve_name() if loaded.join else f"n={loaded.node}"
        return f"node {identity} listen {loaded.listen_address} data {loaded.data_dir}"
    if isinstance(loaded, ServerSettings):
        source = f"join {','.join(loaded.join)}" if loaded.join else f"map {loaded.map_file}"
        return f"router listen {loaded.listen_address} {source}"
    if isinstance(loaded, WebSettings):
        return f"web listen {loaded.listen_address} url {loaded.url}"
    return "gateway"


def _format_value(value: str | int | float | bool | None) -> str:
    if value is None or value == "":
        return "-"
    return str(value).lower() if isinstance(value, bool) else str(value)
