"""The `mailraft node` commands: run a node in the foreground, or manage the cluster's nodes."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.cli.output import Output
from mailraft.cluster.cli.session import (
    JOB_DEADLINE_S,
    DryRunOption,
    NodeArgument,
    NoWaitOption,
    Session,
    TimeoutOption,
    YesOption,
    admin_command,
)
from mailraft.cluster.cli.start import processes
from mailraft.cluster.cli.start.processes import ConfigOption, ParentOption
from mailraft.cluster.errors import ExitCode, NotConfirmedError, SettingsError

if TYPE_CHECKING:
    from mailraft.v1 import cluster_pb2, job_pb2

Values = dict[str, str | int | float | bool | Path]
app = typer.Typer(invoke_without_command=True, rich_markup_mode=None)


@app.callback()
def node(
    context: typer.Context, config: ConfigOption = None, with_parent: ParentOption = False
) -> None:
    """Run a storage node, or list, add, drain and remove nodes.

    Without a subcommand, runs a node in the foreground until SIGTERM or Ctrl-C.

    Example: mailraft node --config /etc/mailraft/node-1.toml
    """
    if context.invoked_subcommand is None:
        processes.node(config, with_parent)
    elif config is not None:
        raise typer.BadParameter("it cannot be combined with a subcommand", param_hint="--config")


@app.command("list")
@admin_command
async def list_(it: Session) -> None:
    """List the nodes with their state, replicas and disk usage.

    Example: mailraft node list
    """
    from mailraft.cluster.cli import describe

    cluster = await it.status()
    nodes = cluster.nodes
    reachable = sum(each.reachable for each in nodes)
    line = (
        f"nodes={reachable}/{len(nodes)} replicas={sum(each.replicas for each in nodes)} "
        f"leads={sum(each.leaders for each in nodes)}"
    )
    it.tell(line, [describe.node(each) for each in nodes])
    it.table(describe.NODE_HEADERS, [describe.node_row(each) for each in nodes])


@app.command()
@admin_command
async def status(it: Session, node: NodeArgument) -> None:
    """Show a node and its replicas.

    Exits with status 3 if the node is unreachable.

    Example: mailraft node status n3
    """
    from mailraft.cluster.cli import describe

    cluster = await it.status()
    found = cluster.node(node)
    number = found.node.id
    rows: list[tuple[object, ...]] = []
    described = []
    for shard in cluster.reply.shards:
        for replica, state in zip(shard.shard.replicas, shard.replicas, strict=True):
            if replica.node_id == number:
                behind = describe.behind(shard)[replica.replica_id]
                replica_state = describe.replica_state(state)
                shown = "-" if behind is None else behind
                rows.append(
                    (describe.shard_name(shard.shard.id), replica_state, state.applied_index, shown)
                )
                described.append(
                    {"shard": shard.shard.id, "state": replica_state, "behind": behind}
                )
    line = f"{found.node.name} {describe.node_state(found)}"
    line += f" replicas={found.replicas} leads={found.leaders}"
    if found.reachable:
        used, free = map(describe.size, (found.disk_used_bytes, found.disk_free_bytes))
        line += f" stores={used} free={free} lag={found.loop_lag_ms} ms"
        line += f" flush={found.flush_ms} ms"
    else:
        line += f" UNREACHABLE for {found.heard_age_ms / 1000:.0f} s"
    it.tell(line, {**describe.node(found), "shards": described})
    it.table(("SHARD", "REPLICA", "APPLIED", "BEHIND"), rows)
    raise typer.Exit(ExitCode.OK if found.reachable else ExitCode.UNAVAILABLE)


@app.command()
@admin_command
async def add(
    it: Session,
    name: Annotated[
        str, typer.Argument(metavar="NAME", help="Node name: 1 to 63 characters of a-z, 0-9 and -.")
    ],
    address: Annotated[
        str,
        typer.Argument(
            metavar="HOST:PORT", help="Address at which other processes reach the node."
        ),
    ],
    zone: Annotated[
        str, typer.Option(help="Failure domain, such as a rack. Default: a zone of its own.")
    ] = "",
    host: Annotated[
        str,
        typer.Option(help="Name of the machine. Default: the node counts as a separate machine."),
    ] = "",
    weight: Annotated[
        float, typer.Option(min=0.001, max=100, help="Share of replicas, relative to other nodes.")
    ] = 1.0,
    write_config: Annotated[
        Path | None,
        typer.Option(
            metavar="FOLDER", help="Write the node's node.toml and map.json into this directory."
        ),
    ] = None,
    dry_run: DryRunOption = False,
) -> None:
    """Add a node to the cluster, and print how to start it.

    The node holds no replicas until the next rebalance. The command is idempotent: the same name
    and address refer to the same node.

    Example: mailraft node add n4 10.0.0.4:7400 --zone b --write-config n4
    """
    from mailraft.v1 import cluster_pb2

    wanted = cluster_pb2.Node(
        name=name, address=address, zone=zone, host=host, weight_milli=round(weight * 1000)
    )
    if write_config is not None and (write_config / "node.toml").exists():
        hint = "choose another directory, or omit --write-config"
        raise SettingsError(f"{write_config / 'node.toml'} already exists", hint)
    admitted = await it.operator.add_node(wanted, validate=dry_run)
    described = {"node": admitted.id, "name": admitted.name, "address": admitted.address}
    line = f"{admitted.name} is node {admitted.id} at {admitted.address}"
    if write_config is not None and not dry_run:
        _write_config(write_config, await it.operator.newest_map(), _settings(it, admitted))
        described["folder"] = str(write_config)
    it.tell(line, described, dry=dry_run)
    if it.output is Output.TABLE and not dry_run:
        _tell_how_to_start(it, admitted, write_config)


def _write_config(folder: Path, cluster_map: cluster_pb2.ClusterMap, values: Values) -> None:
    """Write the map and settings files that `mailraft node --config` needs, but no certificate."""
    from mailraft.cluster.control.topology import mapfile
    from mailraft.cluster.process import settings

    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        mapfile.save(folder / "map.json", cluster_map)
        settings.dump(folder / "node.toml", values)
    except OSError as error:
        raise SettingsError(f"cannot write into {folder}: {error.strerror}") from error


def _settings(it: Session, admitted: cluster_pb2.Node) -> Values:
    values: Values = {
        "node": admitted.id,
        "data_dir": Path("data"),
        "listen_address": admitted.address,
        "map_file": Path("map.json"),
    }
    if it.connection.certs is None:
        return {**values, "insecure": True}
    return {**values, "certs_folder": Path("certs")}


def _tell_how_to_start(it: Session, admitted: cluster_pb2.Node, folder: Path | None) -> None:
    where = folder or Path(admitted.name)
    steps = []
    if folder is None:
        steps.append(f"write its configuration: run this command again with --write-config {where}")
    if it.connection.certs is not None:
        name = f"node-{admitted.id}"
        steps.append(
            f"issue its certificate on the host that has ca.key: {CERTIFICATE.format(admitted.id)}"
        )
        steps.append(f"copy ca.pem, {name}.pem and {name}.key to {where / 'certs'}")
    steps.append(f"start the node on its host: mailraft node --config {where / 'node.toml'}")
    steps.append("move replicas to it: mailraft rebalance start")
    for at, step in enumerate(steps, 1):
        typer.echo(f"  {at}. {step}")


CERTIFICATE = "mailraft certs issue node-{} --role node --dir certs"


@app.command()
@admin_command
async def drain(
    it: Session,
    node: NodeArgument,
    no_wait: NoWaitOption = False,
    timeout: TimeoutOption = JOB_DEADLINE_S,
    dry_run: DryRunOption = False,
) -> None:
    """Transfer all leaderships away from a node.

    The node can then be stopped without interrupting service. It keeps its replicas, but leads no
    shard until `mailraft node undrain`, even after a restart.

    Example: mailraft node drain n3
    """
    from mailraft.cluster.cli import describe
    from mailraft.v1 import job_pb2

    cluster = await it.status()
    before = cluster.node(node)
    name, number = before.node.name, before.node.id
    spec = job_pb2.JobSpec(drain=job_pb2.DrainSpec(node_id=number))
    job = await it.begun(it.operator.drain(number, validate=dry_run), spec)
    described = {"node": number, "name": name, "leads_before": before.leaders}
    if dry_run:
        it.tell(f"{name} leaders {before.leaders}→0", described, dry=True)
        return
    if no_wait:
        it.tell(f"{name} is draining: job {job.id}", {**described, "job": job.id})
        return
    job = await it.ended(job, f"drain {name}", timeout)
    after = (await it.status()).node(node).leaders
    it.tell(
        f"{name} leaders {before.leaders}→{after} in {describe.took_s(job):.1f} s",
        {**described, "leads": after, "job": job.id, "took_s": describe.took_s(job)},
    )


@app.command()
@admin_command
async def undrain(it: Session, node: NodeArgument, dry_run: DryRunOption = False) -> None:
    """Let a drained node lead shards again.

    Example: mailraft node undrain n3
    """
    cluster = await it.status()
    found = cluster.node(node).node
    undrained = await it.operator.undrain(found.id, validate=dry_run)
    it.tell(
        f"{undrained.name} active",
        {"node": undrained.id, "name": undrained.name, "state": "active"},
        dry=dry_run,
    )


@app.command()
@admin_command
async def decommission(
    it: Session,
    node: NodeArgument,
    no_wait: NoWaitOption = False,
    timeout: TimeoutOption = JOB_DEADLINE_S,
    dry_run: DryRunOption = False,
) -> None:
    """Move all replicas off a node, then remove it from the cluster.

    The node's process then exits by itself. If the job is cancelled with `mailraft job cancel`, the
    node stays in the cluster with its remaining replicas.

    Example: mailraft node decommission n3
    """
    from mailraft.v1 import job_pb2

    cluster = await it.status()
    before = cluster.node(node)
    spec = job_pb2.JobSpec(decommission=job_pb2.DecommissionSpec(node_id=before.node.id))
    job = await it.begun(it.operator.decommission(before.node.id, validate=dry_run), spec)
    await _left(it, before, job, no_wait=no_wait, timeout=timeout, dry_run=dry_run)


@app.command()
@admin_command
async def remove(
    it: Session,
    node: NodeArgument,
    force: Annotated[
        bool,
        typer.Option("--force", help="Required, because data stored only on that node is lost."),
    ] = False,
    yes: YesOption = False,
    no_wait: NoWaitOption = False,
    timeout: TimeoutOption = JOB_DEADLINE_S,
    dry_run: DryRunOption = False,
) -> None:
    """Remove a permanently lost node from the cluster.

    Its replicas are rebuilt on other nodes, and it must never be started again. The command is
    rejected if the node still responds, or if a shard would lose its majority.

    Example: mailraft node remove n3 --force
    """
    cluster = await it.status()
    before = cluster.node(node)
    name = before.node.name
    if not force and not dry_run:
        raise NotConfirmedError(
            f"{name} would be removed permanently, with any data that only it stores",
            f"if it is running: mailraft node decommission {name}; if it is lost: add --force",
        )
    it.confirm(f"Permanently remove {name} and any data that only it stores?", yes=yes or dry_run)
    await it.operator.remove(before.node.id, validate=dry_run)
    job = None if dry_run else await _decommission_of(it, before.node.id)
    await _left(it, before, job, no_wait=no_wait, timeout=timeout, dry_run=dry_run)


async def _decommission_of(it: Session, number: int) -> job_pb2.Job | None:
    """Return the node's most recent decommission job, which may already have finished."""
    for job in await it.operator.jobs():
        if job.spec.decommission.node_id == number:
            return job
    return None


async def _left(
    it: Session,
    before: cluster_pb2.NodeStatus,
    job: job_pb2.Job | None,
    *,
    no_wait: bool,
    timeout: float,
    dry_run: bool,
) -> None:
    """Wait for a node's decommission job, unless `no_wait` is set, and print the result."""
    from mailraft.cluster.cli import describe

    name = before.node.name
    described = {"node": before.node.id, "name": name, "replicas": before.replicas}
    if dry_run or job is None:
        it.tell(
            f"{name} replicas {before.replicas}→0, and the node is removed", described, dry=dry_run
        )
        return
    if no_wait:
        it.tell(f"{name} is being removed: job {job.id}", {**described, "job": job.id})
        return
    job = await it.ended(job, f"remove {name}", timeout)
    it.tell(
        f"{name} replicas {before.replicas}→0 in {describe.took_s(job):.1f} s; the node was "
        "removed",
        {**described, "job": job.id, "took_s": describe.took_s(job)},
    )
