"""The `mailraft doctor` command, which checks this host and says how to fix each failure."""

from __future__ import annotations

from collections import Counter
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from mailraft.cluster.cli.connect import LOCAL_DIRECTORY
from mailraft.cluster.cli.output import (
    Output,
    OutputOption,
    print_result,
    print_text,
    report_errors,
    sanitize,
)
from mailraft.cluster.doctor.findings import Finding, Status
from mailraft.cluster.errors import ExitCode
from mailraft.cluster.local.runfile import RUN_FILE
from mailraft.cluster.setup.installer import paths
from mailraft.common import file_status

SETTINGS_DIRECTORY = Path(paths.SETTINGS_DIRECTORY)
_LABELS = {Status.OK: "ok", Status.SKIPPED: "skip", Status.WARNING: "WARN", Status.FAILED: "FAIL"}


def doctor(
    directory: Annotated[
        Path | None,
        typer.Option(
            "--dir",
            help="Directory of the settings files, or of `mailraft up`.  [default: /etc/mailraft, "
            "or ./.mailraft]",
        ),
    ] = None,
    postfix_directory: Annotated[
        Path | None,
        typer.Option("--postfix-dir", help="Directory of main.cf, if it is not Postfix's default."),
    ] = None,
    user: Annotated[str, typer.Option(help="The user that runs the processes.")] = paths.USER,
    only: Annotated[
        list[str], typer.Option(metavar="CHECK", help="Run only this check; may be repeated.")
    ] = [],  # noqa: B006  # typer copies it
    skip: Annotated[
        list[str], typer.Option(metavar="CHECK", help="Omit this check; may be repeated.")
    ] = [],  # noqa: B006  # as above
    domains: Annotated[
        list[str],
        typer.Option(
            "--domain",
            metavar="DOMAIN",
            help="Domain for the DNS check, instead of the gateway's; may be repeated.",
        ),
    ] = [],  # noqa: B006  # as above
    name_server: Annotated[
        str | None,
        typer.Option(
            metavar="IP[:PORT]", help="Resolver for the DNS check, instead of the host's."
        ),
    ] = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Omit the test delivery, so that nothing is written.")
    ] = False,
    output: OutputOption = Output.TABLE,
) -> None:
    """Check this host, and say how to fix each failure.

    The checks are settings, packages, certificates, clock, disks, encryption, units, ports,
    cluster, processes, services, cold, web, jmap, postfix, domains, postmaster, delivery and dns.
    Omitting postfix also omits postmaster.

    The delivery check sends a message through Postfix to a
    temporary account, reads it over IMAP, and deletes the account. On an installed host, run the
    command as root. The exit status is 1 if a check has failed, and 0 if there are at most
    warnings.

    Example: mailraft doctor

    Example: mailraft doctor --only certificates --only disks
    """
    from mailraft.cluster.dns.lookup import parse_name_server
    from mailraft.cluster.doctor.checks import run_check, select_checks
    from mailraft.cluster.doctor.host import discover_host
    from mailraft.web.dns_records import parse_dns_name

    findings = []
    counts: Counter[Status] = Counter()
    with report_errors(output):
        names = select_checks(only, [*skip, "delivery"] if dry_run else skip)
        resolver = None if name_server is None else parse_name_server(name_server)
        host = discover_host(directory or _choose_directory(), user, postfix_directory)
        host.name_server, host.domains = resolver, list(map(parse_dns_name, domains))
        for name in names:
            for finding in run_check(name, host):
                counts[finding.status] += 1
                findings.append({"check": name, **asdict(finding)})
                if output is Output.TABLE:
                    _print_finding(name, finding)
    status = "FAILED" if counts[Status.FAILED] else "WARNING" if counts[Status.WARNING] else "OK"
    totals = " ".join(f"{each}={counts[each]}" for each in Status)
    document = {"status": status, "directory": str(host.directory), "findings": findings}
    print_result(output, f"{status} {totals}", document)
    raise typer.Exit(ExitCode.FAILED if counts[Status.FAILED] else ExitCode.OK)


def _choose_directory() -> Path:
    """Prefer a running local cluster, as the other commands do, and then an installation."""
    is_local = file_status.exists(LOCAL_DIRECTORY / RUN_FILE) or (
        file_status.is_directory(LOCAL_DIRECTORY) and not file_status.exists(SETTINGS_DIRECTORY)
    )
    return LOCAL_DIRECTORY if is_local else SETTINGS_DIRECTORY


def _print_finding(check: str, finding: Finding) -> None:
    prefix = f"{_LABELS[finding.status]:<4}  {check:<12}  "
    print_text(prefix + sanitize(f"{finding.subject}: {finding.message}"))
    if finding.advice:
        print_text(f"{'fix:':>{len(prefix) - 2}}  {finding.advice}")
