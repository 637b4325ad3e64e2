"""The `mailraft setup` command, which writes a bundle for each host of a mail server."""

from __future__ import annotations

import dataclasses
import os
import re
import tomllib
from importlib import metadata
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from mailraft.cluster.cli.output import (
    Output,
    OutputOption,
    emit_json,
    emit_table,
    print_text,
    report_errors,
)
from mailraft.cluster.cli.session import DryRunOption
from mailraft.cluster.errors import SettingsError
from mailraft.common import file_status

if TYPE_CHECKING:
    from mailraft.cluster.setup.procedure import SetupReport

CHANGES_SHOWN = 4


def _option(name: str, metavar: str, text: str) -> Any:
    return typer.Option(name, metavar=metavar, help=text, show_default=False)


def setup(
    directory: Annotated[
        Path,
        typer.Argument(
            metavar="DIRECTORY", help="Directory for the description, the keys and the bundles."
        ),
    ],
    hosts: Annotated[
        list[str] | None,
        _option("--host", "NAME=ADDRESS[@ZONE]", "Add a host; may be repeated."),
    ] = None,
    witnesses: Annotated[
        list[str] | None,
        _option(
            "--witness",
            "NAME=ADDRESS[@ZONE]",
            "Add a witness host, which gives two hosts a third vote and stores no mailboxes.",
        ),
    ] = None,
    domains: Annotated[
        list[str] | None, _option("--domain", "DOMAIN", "Add a mail domain; may be repeated.")
    ] = None,
    hostname: Annotated[
        str | None,
        _option("--hostname", "NAME", "Public name of the server. Default: mail.FIRST-DOMAIN."),
    ] = None,
    tls_certificate: Annotated[
        str | None,
        _option(
            "--tls-certificate",
            "FILE",
            "Certificate chain for mail clients. An absolute path names a file on each host, and a "
            "relative path names a file here, which is copied into the bundles.",
        ),
    ] = None,
    tls_key: Annotated[
        str | None,
        _option(
            "--tls-key",
            "FILE",
            "Key of that certificate. Default: privkey.pem for fullchain.pem, otherwise NAME.key.",
        ),
    ] = None,
    alarm_address: Annotated[
        str | None,
        _option(
            "--alarm-address",
            "ADDRESS",
            "Mail the alarms to this address, which should be at another provider.",
        ),
    ] = None,
    cores: Annotated[
        int | None,
        _option("--cores", "N", "CPU cores of each host. Every three get a node and a gateway."),
    ] = None,
    processes: Annotated[
        int | None,
        _option(
            "--processes",
            "N",
            "Number of nodes, gateways and gRPC gateways on each host, and of routers on each host "
            "that has one. It takes precedence over --cores.",
        ),
    ] = None,
    shards: Annotated[
        int | None,
        _option(
            "--shards",
            "N",
            "Initial number of shards. Default: one per node, with automatic splits.",
        ),
    ] = None,
    backup: Annotated[
        str | None,
        _option(
            "--backup",
            "HOST:STORE",
            "Run `backup stream` on HOST, into a directory or s3://BUCKET/PREFIX.",
        ),
    ] = None,
    web: Annotated[
        bool | None,
        typer.Option(
            "--web/--no-web",
            help="Add or remove the web pages on port 443. Default: a new mail server has them, "
            "and an existing one stays as it is.",
            show_default=False,
        ),
    ] = None,
    require_encryption: Annotated[
        bool | None,
        typer.Option(
            "--require-encryption/--no-require-encryption",
            help="Start a service only if it writes mail to encrypted volumes. Default: the "
            "description stays as it is, and a new one does not require them.",
            show_default=False,
        ),
    ] = None,
    assignments: Annotated[
        list[str] | None,
        _option(
            "--set",
            "KEY=VALUE",
            "Set any key of the description, such as pop3=true or gateway.spam_to_junk=true; may "
            "be repeated.",
        ),
    ] = None,
    removals: Annotated[
        list[str] | None,
        _option("--unset", "KEY", "Remove a key, such as hosts.mail4; may be repeated."),
    ] = None,
    source: Annotated[
        Path | None,
        _option(
            "--source", "CHECKOUT", "Checkout to build the program from. Default: the current one."
        ),
    ] = None,
    adopt: Annotated[
        Path | None,
        _option(
            "--adopt",
            "FOLDER",
            "Take over a running cluster that was set up by hand, from the directory with its "
            "map.json and its certificates.",
        ),
    ] = None,
    renew_certificates: Annotated[
        bool,
        typer.Option(
            "--renew-certificates",
            help="Renew all certificates of the cluster, even if they have more than 90 days left.",
        ),
    ] = False,
    new_cluster: Annotated[
        bool,
        typer.Option(
            "--new-cluster", help="Discard the cluster map, to start again with empty hosts."
        ),
    ] = False,
    downgrade: Annotated[
        bool,
        typer.Option("--downgrade", help="Allow an older release than the bundles contain."),
    ] = False,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.TABLE,
) -> None:
    """Set up a mail server: write a bundle for each host.

    The options change the description DIRECTORY/setup.toml, so each is needed only once. The first
    run needs --host, --domain and --tls-certificate. Install a bundle on its host with `sh
    HOST.bundle`. Repeat both commands to add a host, to change settings, to renew the cluster's
    certificates or to upgrade. Afterwards, the other commands connect to this cluster by default.

    The command connects to the named hosts, also with --dry-run, to find out whether a cluster runs
    there and to read its state.

    Example: mailraft setup mail --domain example.net --set pop3=true

    Example: mailraft setup mail --host mail2=192.0.2.2 --host mail3=192.0.2.3
    """
    from mailraft.cluster.setup import procedure
    from mailraft.cluster.setup.description import merge
    from mailraft.cluster.setup.description_file import DescriptionChanges
    from mailraft.cluster.setup.directory import SetupDirectory

    with report_errors(output):
        if adopt is not None and new_cluster:
            raise SettingsError("--adopt and --new-cluster cannot be combined")
        values = {
            "hostname": hostname,
            "tls_certificate": tls_certificate and _rebase(tls_certificate, directory),
            "tls_key": tls_key and _rebase(tls_key, directory),
            "alarm_address": alarm_address,
            "cores": cores,
            "processes": processes,
            "shards": shards,
            "hosts": _parse_hosts(hosts or [], witnesses or []) or None,
            "backup": backup and _parse_backup(backup),
            "require_encryption": require_encryption,
            "web": {} if web else None,
        }
        if web is False:
            removals = [*(removals or ()), "web"]
        changes = DescriptionChanges(
            values=merge(
                {name: value for name, value in values.items() if value is not None},
                *map(_parse_assignment, assignments or ()),
            ),
            added_domains=domains or (),
            removed_keys=[each.split(".") for each in removals or ()],
            # A cluster that already runs must not start to listen on another port unasked.
            initial_values={}
            if adopt or file_status.exists(SetupDirectory(directory).map)
            else {"submissions": True, "web": {}},
        )
        options = procedure.SetupOptions(
            directory=SetupDirectory(directory),
            version=metadata.version("mailraft"),
            changes=changes,
            source=source,
            adopt=adopt,
            new_cluster=new_cluster,
            renew_certificates=renew_certificates,
            downgrade=downgrade,
            dry_run=dry_run,
        )
        if output is Output.JSON:
            emit_json({**_to_json(procedure.run(options)), "dry_run": dry_run})
        else:
            report = procedure.run(options, lambda text: print_text(text, err=True))
            _print_report(report, dry_run=dry_run)


def _rebase(path: str, directory: Path) -> str:
    """Express a relative path relative to the setup directory, as the description does."""
    return path if Path(path).is_absolute() else os.path.relpath(path, directory.resolve())


def _parse_hosts(texts: list[str], witness_texts: list[str]) -> dict[str, dict[str, str | bool]]:
    hosts: dict[str, dict[str, str | bool]] = {}
    for text in (*texts, *witness_texts):
        option = "--witness" if text in witness_texts else "--host"
        name, _, rest = text.partition("=")
        address, _, zone = rest.partition("@")
        if not name or not address:
            raise SettingsError(f"bad {option} {text!r}", "use NAME=ADDRESS, as in mail1=192.0.2.1")
        if name in hosts:
            raise SettingsError(f"{option} names {name} twice")
        hosts[name] = {"address": address.strip("[]"), **({"zone": zone} if zone else {})}
        if text in witness_texts:
            hosts[name]["witness"] = True
    return hosts


def _parse_backup(text: str) -> dict[str, str]:
    host, _, store = text.partition(":")
    if not host or not store:
        raise SettingsError(f"bad --backup {text!r}", "use HOST:STORE, as in mail1:/srv/backup")
    return {"host": host, "store": store}


def _parse_assignment(text: str) -> dict[str, Any]:
    """Parse KEY=VALUE into nested tables. A value that is not valid TOML is a string."""
    key, equals, literal = text.partition("=")
    *parents, name = key.split(".")
    if not equals or not all((*parents, name)):
        raise SettingsError(f"bad --set {text!r}", "use KEY=VALUE, as in gateway.spam_to_junk=true")
    try:
        value = tomllib.loads(f"value = {literal}")["value"]
    except tomllib.TOMLDecodeError:
        value = literal
    table = {name: value}
    for parent in reversed(parents):
        table = {parent: table}
    return table


def _to_json(report: SetupReport) -> dict[str, Any]:
    expiry = report.certificates_expire
    return dataclasses.asdict(report) | {
        "hosts": [dataclasses.asdict(each) | {"bundle": str(each.bundle)} for each in report.hosts],
        "certificates_expire": expiry.isoformat() if expiry else None,
    }


def _print_report(report: SetupReport, *, dry_run: bool) -> None:
    if dry_run:
        print_text("dry run: nothing was changed")
    rows = []
    for each in report.hosts:
        changes = [re.sub("^/etc/mailraft[/-]", "", change) for change in each.changes]
        if len(changes) > CHANGES_SHOWN + 1 and not dry_run:
            changes[CHANGES_SHOWN:] = [f"and {len(changes) - CHANGES_SHOWN} more"]
        summary = ", ".join(changes) or "none"
        rows.append((each.name, each.address, len(each.nodes), each.gateways, each.bundle, summary))
    emit_table(("HOST", "ADDRESS", "NODES", "GATEWAYS", "BUNDLE", "CHANGES"), rows)
    for label, names in (
        ("new nodes", report.added_nodes),
        ("removed hosts", report.removed_hosts),
        ("new certificates", report.issued_certificates),
    ):
        if names:
            print_text(f"{label}: {', '.join(names)}")
    if report.certificates_expire is not None:
        print_text(f"the cluster's certificates are valid until {report.certificates_expire}")
    for note in report.notes:
        print_text(f"note: {note}")
    for step in report.next_steps:
        print_text(f"next: {step}")
