"""The `mailraft up` command, which runs a cluster on this machine until Ctrl-C."""

from __future__ import annotations

import asyncio
import signal
import time
from collections import deque
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from mailraft.cluster.cli.connect import LOCAL_DIRECTORY
from mailraft.cluster.cli.output import Output, OutputOption, emit_json, report_errors
from mailraft.cluster.errors import ClusterError, NotReadyError, SettingsError
from mailraft.cluster.process.log_level import LogLevel
from mailraft.common.extras import format_install_command

if TYPE_CHECKING:
    from mailraft.cluster.local.child import ChildProcess
    from mailraft.cluster.local.cluster import LocalCluster, LocalOptions

DEFAULT_PORT = 7400
IMAP_PORT, POP3_PORT, LMTP_PORT, SIEVE_PORT, WEB_PORT = 1143, 1110, 2424, 4190, 8400
JMAP_PORT = 8621
PROCESSES_MAX = 10
POLL_INTERVAL_S = 0.5
# A process that exits is restarted, unless the restarts become too frequent.
RESTART_DELAY_S = 2.0
RESTARTS_MAX = 5
RESTARTS_WINDOW_S = 60.0


def up(
    nodes: Annotated[
        int | None,
        typer.Option(
            min=1, help="Number of full nodes in a new cluster.  [default: 3, or 2 with a witness]"
        ),
    ] = None,
    witnesses: Annotated[
        int | None,
        typer.Option(min=0, help="Number of witness nodes in a new cluster.  [default: 0]"),
    ] = None,
    shards: Annotated[
        int | None,
        typer.Option(
            min=1, help="Initial number of shards. Default: one per node, with automatic splits."
        ),
    ] = None,
    folder: Annotated[
        Path, typer.Option("--dir", help="Directory for data, certificates and logs.")
    ] = LOCAL_DIRECTORY,
    port: Annotated[
        int | None,
        typer.Option(
            min=0,
            max=65_535,
            help="Router port; 0 picks a free one. The nodes use the following ports.  [default: "
            "7400, or a free port]",
        ),
    ] = None,
    imap_port: Annotated[
        int, typer.Option(min=0, max=65_535, help="IMAP port; 0 picks a free one.")
    ] = IMAP_PORT,
    lmtp_port: Annotated[
        int, typer.Option(min=0, max=65_535, help="LMTP port; 0 picks a free one.")
    ] = LMTP_PORT,
    sieve_port: Annotated[
        int, typer.Option(min=0, max=65_535, help="ManageSieve port; 0 picks a free one.")
    ] = SIEVE_PORT,
    pop3_port: Annotated[
        int, typer.Option(min=0, max=65_535, help="POP3 port; 0 picks a free one.")
    ] = POP3_PORT,
    web_port: Annotated[
        int, typer.Option(min=0, max=65_535, help="Port of the web pages; 0 picks a free one.")
    ] = WEB_PORT,
    no_web: Annotated[bool, typer.Option("--no-web", help="Start no web process.")] = False,
    smtp_relay: Annotated[
        str,
        typer.Option(
            metavar="HOST:PORT",
            help="SMTP server for outgoing mail. Without one, no mail leaves the cluster.",
        ),
    ] = "",
    smtp_relay_starttls: Annotated[
        bool, typer.Option("--smtp-relay-starttls", help="Require STARTTLS from the relay.")
    ] = False,
    smtp_relay_implicit_tls: Annotated[
        bool, typer.Option("--smtp-relay-implicit-tls", help="Connect to the relay with TLS.")
    ] = False,
    smtp_relay_ca_file: Annotated[
        Path | None,
        typer.Option(resolve_path=True, help="File with the CA of the relay's certificate."),
    ] = None,
    smtp_relay_username: Annotated[
        str, typer.Option(metavar="NAME", help="Name for the login to the relay. Requires TLS.")
    ] = "",
    smtp_relay_password_file: Annotated[
        Path | None, typer.Option(resolve_path=True, help="File with the password for that login.")
    ] = None,
    smtp_relay_token_url: Annotated[
        str, typer.Option(metavar="URL", help="OAuth token endpoint, for a login with XOAUTH2.")
    ] = "",
    smtp_relay_client_id: Annotated[
        str, typer.Option(metavar="ID", help="Client ID at that endpoint.")
    ] = "",
    smtp_relay_client_secret_file: Annotated[
        Path | None, typer.Option(resolve_path=True, help="File with the secret of that client.")
    ] = None,
    smtp_relay_refresh_token_file: Annotated[
        Path | None, typer.Option(resolve_path=True, help="File with an OAuth refresh token.")
    ] = None,
    smtp_relay_scope: Annotated[
        str, typer.Option(metavar="SCOPE", help="Scope of the OAuth access token.")
    ] = "",
    cold_url: Annotated[
        str,
        typer.Option(
            metavar="s3://BUCKET/PREFIX",
            help="Bucket for cold storage (see `mailraft cold`). Later runs remember it.",
        ),
    ] = "",
    cold_key_file: Annotated[
        Path | None,
        typer.Option(help="Key file for cold storage.  [default: a new file cold.key in --dir]"),
    ] = None,
    insecure: Annotated[
        bool, typer.Option("--insecure", help="Run without TLS or certificates.")
    ] = False,
    log_level: Annotated[LogLevel, typer.Option(help="Log level.")] = LogLevel.INFO,
    output: OutputOption = Output.TABLE,
    listen_all: Annotated[
        bool,
        typer.Option(
            "--listen-all",
            help="Let the router listen on all IPv4 addresses, as a container needs. The other "
            "ports stay on loopback.",
        ),
    ] = False,
    jmap_port: Annotated[
        int, typer.Option(min=0, max=65_535, help="JMAP port; 0 picks a free one.")
    ] = JMAP_PORT,
    processes: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=PROCESSES_MAX,
            metavar="N",
            help="Run N routers and N gateways, which share their ports. Without --nodes and "
            "--witnesses, a new cluster also gets N nodes, and one replica of each shard.",
        ),
    ] = None,
) -> None:
    """Run a local cluster until Ctrl-C.

    Starts the nodes, a router, a gateway for mail clients (IMAP, POP3 and ManageSieve) and mail
    servers (LMTP). With the extra `web`, it also serves JMAP and the web pages. A gateway or web
    port that is taken is replaced by a free one. The data is kept in --dir between runs.

    Example: mailraft up --nodes 3 --port 7400
    """
    from mailraft.cluster.local.cluster import LocalOptions
    from mailraft.cluster.process.settings.fields import find_missing_web_module
    from mailraft.cluster.volumes.commands import check_output_directory

    if find_spec("rocksdict") is None:  # Report this here rather than in a node's log.
        raise ModuleNotFoundError(name="rocksdict")
    if not no_web and (missing := find_missing_web_module()):
        no_web = True
        command = format_install_command("local")
        typer.echo(f"note: the web pages need {missing}: install it with: {command}", err=True)
    _warn_of_ignored_settings()
    with report_errors(output):
        options = LocalOptions(
            nodes=nodes,
            witnesses=witnesses,
            shards=shards,
            port=DEFAULT_PORT if port is None else port,
            # A container publishes a fixed port, so a replacement would be unreachable.
            port_needed=listen_all if port is None else bool(port),
            insecure=insecure,
            log_level=log_level,
            imap_port=imap_port,
            lmtp_port=lmtp_port,
            sieve_port=sieve_port,
            pop3_port=pop3_port,
            jmap_port=jmap_port if find_spec("aiohttp") else None,
            smtp_relay=_check_relay(smtp_relay),
            smtp_relay_settings=_check_relay_settings(
                smtp_relay=smtp_relay,
                smtp_relay_starttls=smtp_relay_starttls,
                smtp_relay_implicit_tls=smtp_relay_implicit_tls,
                smtp_relay_ca_file=smtp_relay_ca_file,
                smtp_relay_username=smtp_relay_username,
                smtp_relay_password_file=smtp_relay_password_file,
                smtp_relay_token_url=smtp_relay_token_url,
                smtp_relay_client_id=smtp_relay_client_id,
                smtp_relay_client_secret_file=smtp_relay_client_secret_file,
                smtp_relay_refresh_token_file=smtp_relay_refresh_token_file,
                smtp_relay_scope=smtp_relay_scope,
            ),
            cold_url=cold_url,
            cold_key_file=cold_key_file,
            web_port=None if no_web else web_port,
            grpc=True,
            listen_all=listen_all,
            processes=processes,
        )
        check_output_directory(folder, "cluster directory")
        asyncio.run(_run(folder, options, output))


def _warn_of_ignored_settings() -> None:
    """Name the settings in the environment, which the processes of a local cluster do not get."""
    from mailraft.cluster.process import settings
    from mailraft.cluster.process.preflight import CLI_VARIABLES
    from mailraft.cluster.process.settings.loading import list_environment_names

    models = (settings.NodeSettings, settings.RouterSettings, settings.GatewaySettings)
    known = {name for model in models for name in model.model_fields}
    for name in sorted(list_environment_names() & (known - CLI_VARIABLES)):
        variable = f"{settings.ENV_PREFIX}{name.upper()}"
        typer.echo(f"note: the processes of `mailraft up` do not receive {variable}", err=True)


def _check_relay_settings(**values: str | bool | Path | None) -> dict[str, str | bool | Path]:
    """Return the settings that were given, and report a mistake before any process starts."""
    from pydantic import ValidationError

    from mailraft.cluster.process.settings.gateway.relay import SmtpRelaySettings
    from mailraft.cluster.process.smtp_relay import load_smtp_relay

    given: dict[str, str | bool | Path] = {name: value for name, value in values.items() if value}
    try:
        load_smtp_relay(SmtpRelaySettings.model_validate({"insecure": True, **given}))
    except ValidationError as error:
        first = error.errors()[0]
        problem = first["msg"].removeprefix("Value error, ")
        if first["loc"]:
            problem = f"{first['loc'][0]}: {problem}"
        with_flags = problem.replace("smtp_relay", "--smtp-relay").replace("_", "-")
        raise SettingsError(with_flags) from None
    return given


def _check_relay(address: str) -> str:
    """Report a malformed address here rather than in the gateway's log."""
    from mailraft.cluster.control.topology.addresses import split_address

    try:
        if address:
            split_address(address)
    except ValueError as error:
        raise SettingsError(f"--smtp-relay: {error}") from None
    return address


async def _run(directory: Path, options: LocalOptions, output: Output) -> None:
    from mailraft.cluster.local.cluster import LocalCluster

    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        loop.add_signal_handler(number, stop.set)
    start_s = time.monotonic()
    async with LocalCluster(directory, options) as cluster:
        for node in cluster.left_out:
            data = cluster.data_folder(node)
            typer.echo(
                f"n{node} is not started: {data} does not exist. That is expected if you run "
                "the node yourself. Otherwise, if its data is permanently lost, create an "
                "empty directory there, and the node will copy its data from the others",
                err=True,
            )
        waiting = asyncio.ensure_future(stop.wait())
        ready = asyncio.ensure_future(cluster.wait_ready())
        await asyncio.wait({waiting, ready}, return_when=asyncio.FIRST_COMPLETED)
        if ready.done():
            try:
                ready.result()
            except NotReadyError as error:
                if not cluster.left_out or cluster.ended():
                    raise
                # Keep the remaining nodes running, because a recovery needs them.
                typer.echo(
                    f"{error}. If the nodes that were not started are permanently lost: "
                    f"mailraft unsafe recover{_format_connection_options(cluster)}",
                    err=True,
                )
            else:
                link = await _create_login_link(cluster)
                _print_banner(cluster, directory, link, time.monotonic() - start_s, output)
            await _supervise(cluster, stop)
        for task in (waiting, ready):
            task.cancel()
        await asyncio.gather(waiting, ready, return_exceptions=True)
        if output is Output.TABLE:
            typer.echo("stopping", err=True)
    if output is Output.TABLE:
        typer.echo("stopped; the data is kept in " + str(directory), err=True)


async def _create_login_link(cluster: LocalCluster) -> str:
    """Return a one-time link for an admin, or "" if there is none, which mail does not need."""
    from mailraft.wire.errors import MailraftError

    try:
        return await cluster.create_login_link() if cluster.web_url else ""
    except (ClusterError, MailraftError) as error:
        typer.echo(f"note: cannot create a login link for the web pages: {error}", err=True)
        return ""


def _print_banner(
    cluster: LocalCluster, directory: Path, link: str, elapsed_s: float, output: Output
) -> None:
    address = cluster.router_address
    started = [node for node in cluster.nodes if node not in cluster.left_out]
    if output is Output.JSON:
        emit_json(
            {
                "router": address,
                "imap": cluster.imap_address,
                "pop3": cluster.pop3_address,
                "jmap": cluster.jmap_session_url,
                "lmtp": cluster.lmtp_address,
                "managesieve": cluster.sieve_address,
                "web": cluster.web_url,
                "web_login": link,
                "certs": str(cluster.certs_folder or ""),
                "nodes": {
                    each.name: each.address for each in cluster.map.nodes if each.id in started
                },
                "witnesses": [
                    each.name for each in cluster.map.nodes if each.witness and each.id in started
                ],
                "shards": len(cluster.map.shards),
                "folder": str(cluster.folder),
            }
        )
        return
    connection_options = "" if directory == LOCAL_DIRECTORY else _format_connection_options(cluster)
    witnesses = len(set(started) & set(cluster.witnesses))
    counts = f"{len(started) - witnesses} nodes, "
    if witnesses:
        counts += "1 witness, " if witnesses == 1 else f"{witnesses} witnesses, "
    counts += f"{len(cluster.map.shards)} shards"
    if len(started) > 1 and all(len(each.replicas) == 1 for each in cluster.map.shards):
        counts += " with one replica each"
    routers = "router"
    if len(cluster.routers) > 1:
        routers = f"{len(cluster.gateways)} gateways, {len(cluster.routers)} routers"
    certs = f'certs="{cluster.certs_folder}"' if cluster.certs_folder else "insecure=True"
    relay, security = cluster.options.smtp_relay, "none"
    if cluster.certs_folder:
        security += f", or STARTTLS (trust {directory}/certs/ca.pem)"
    cold_url = cluster.cold_settings.get("cold_url")
    cold_line = f"  cold storage    {cold_url} (see mailraft cold status)\n" if cold_url else ""
    jmap_line = f"{'':18}JMAP at {cluster.jmap_session_url}\n" if cluster.jmap_address else ""
    web_lines = f"  web pages       Web at {cluster.web_url}\n" if cluster.web_url else ""
    if link:
        web_lines += f"                  log in once as an admin: {link}\n"
    typer.echo(
        f"ready after {elapsed_s:.1f} s: {counts}, {routers} at {address}\n"
        f"  data and logs   {directory}\n"
        f'  Python          AsyncClient("{address}", {certs})\n'
        f"{_describe_remote_access(cluster)}"
        f"  mail clients    IMAP at {cluster.imap_address}, security: {security}\n"
        f"                  POP3 at {cluster.pop3_address}\n"
        f"{jmap_line}"
        "                  log in as alice, with the password that you set with:\n"
        f"                  mailraft account password alice{connection_options}\n"
        f"  mail filters    ManageSieve at {cluster.sieve_address}\n"
        f"  mail servers    LMTP at {cluster.lmtp_address}\n"
        f"  outgoing mail   {f'SMTP to {relay}' if relay else 'local only (see --smtp-relay)'}\n"
        f"{_describe_steps_to_send(cluster, connection_options)}"
        f"{cold_line}{web_lines}"
        f"  try             mailraft cluster status{connection_options}\n"
        f"                  mailraft account create alice{connection_options}\n"
        f"                  mailraft mail deliver message.eml --to alice{connection_options}\n"
        f"                  mailraft mail list alice{connection_options}\n"
        "Press Ctrl-C to stop."
    )


def _describe_remote_access(cluster: LocalCluster) -> str:
    """Return the banner's lines for clients outside this machine or container."""
    if not cluster.options.listen_all:
        return ""
    return (
        "  from outside    only the router is reachable; copy this directory for `certs`:\n"
        f"                  {cluster.client_certs_folder}\n"
    )


def _describe_steps_to_send(cluster: LocalCluster, connection_options: str) -> str:
    """Return the banner's lines on what a directory of an earlier release needs to send mail."""
    from mailraft.cluster.ops.certs import authority
    from mailraft.wire import feature_levels

    commands = []
    if cluster.feature_level < feature_levels.GATEWAY_CALLS:
        commands.append(f"mailraft upgrade finalize{connection_options}")
    if certs := cluster.certs_folder:
        roles = {"client": "service", "admin": "operator"}
        with suppress(ClusterError):  # The directory may contain a PEM file of another kind.
            for each in authority.inspect(certs):
                if each.name in roles and not (each.permissions or each.accounts or each.domains):
                    options = f"--role {roles[each.name]} --permissions all --dir {certs}"
                    commands.append(f"mailraft certs issue {each.name} {options}")
    lines = ["to send through the API, first run:", *commands] if commands else []
    return "".join(f"{'':18}{each}\n" for each in lines)


def _format_connection_options(cluster: LocalCluster) -> str:
    tls_option = f"--certs {cluster.certs_folder}" if cluster.certs_folder else "--insecure"
    return f" --server {cluster.router_address} {tls_option}"


async def _supervise(cluster: LocalCluster, stop: asyncio.Event) -> None:
    """Restart child processes that exit, until `stop` is set."""
    from mailraft.cluster.local.child import describe_exit

    restarts: deque[float] = deque(maxlen=RESTARTS_MAX)
    while not await _wait_for_stop(stop, POLL_INTERVAL_S):
        for child in cluster.ended():
            exit_message = f"{child.name} {describe_exit(child.exit_status)}"
            typer.echo(f"{exit_message} (log: {child.log_path}); restarting it", err=True)
            _record_restart(restarts, child)
            if await _wait_for_stop(stop, RESTART_DELAY_S):
                return
            cluster.start_again(child)


async def _wait_for_stop(stop: asyncio.Event, seconds: float) -> bool:
    try:
        async with asyncio.timeout(seconds):
            await stop.wait()
    except TimeoutError:
        return False
    return True


def _record_restart(restarts: deque[float], child: ChildProcess) -> None:
    now = time.monotonic()
    if len(restarts) == RESTARTS_MAX and now - restarts[0] < RESTARTS_WINDOW_S:
        raise NotReadyError(
            f"processes exited {RESTARTS_MAX} times within a minute, most recently "
            f"{child.name}: {child.read_log_tail()}",
            f"the full log is {child.log_path}",
        )
    restarts.append(now)
