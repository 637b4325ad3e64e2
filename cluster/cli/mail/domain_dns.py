"""The `mailraft domain dns` command, which prints the DNS records of a mail domain."""

from __future__ import annotations

from dataclasses import asdict, replace
from typing import Annotated

import typer

from mailraft.cluster.cli.connect import find_setup_directory
from mailraft.cluster.cli.output import (
    Output,
    OutputOption,
    print_result,
    print_warnings,
    report_errors,
)
from mailraft.cluster.errors import SettingsError
from mailraft.common.file_status import exists
from mailraft.web import dns_records as records
from mailraft.web.endpoints import MailEndpoints, MailProtocol
from mailraft.wire.addresses import ascii_domain


def dns(
    domain: Annotated[str, typer.Argument(metavar="DOMAIN", help="The mail domain.")],
    hostname: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="Describe a server with this name and standard ports."),
    ] = None,
    pop3: Annotated[bool, typer.Option("--pop3", help="Include the records for POP3.")] = False,
    web_host: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="Host name of the web process, if it has its own."),
    ] = None,
    no_web: Annotated[
        bool, typer.Option("--no-web", help="Omit the records that need a web process.")
    ] = False,
    output: OutputOption = Output.TABLE,
) -> None:
    """Print the MX, SPF, DMARC, SRV and autoconfig records of a domain.

    They have the syntax of a zone file. The server is the one that `mailraft setup` describes, or
    else mail.DOMAIN with the standard ports. The command contacts neither the cluster nor the DNS.
    `mailraft doctor` checks the published records.

    Example: mailraft domain dns example.org

    Example: mailraft domain dns example.org --hostname mx.example.net --pop3
    """
    with report_errors(output):
        if no_web and web_host is not None:
            raise SettingsError("--web-host and --no-web contradict each other")
        domain = records.parse_dns_name(domain)
        server = _find_server(domain) if hostname is None else records.assume_server(hostname)
        if pop3 and not server.endpoints.choose(MailProtocol.POP3):
            added = records.build_endpoints(server.hostname, {"pop3s": None, "pop3": None})
            endpoints = MailEndpoints(server.endpoints.endpoints + added.endpoints)
            server = replace(server, endpoints=endpoints)
        if web_host is not None:
            server = replace(server, web_url=f"https://{records.parse_dns_name(web_host)}")
        listed = records.list_records(domain, replace(server, web_url="") if no_web else server)
    if not no_web and all(each.purpose is not records.RecordPurpose.AUTOCONFIG for each in listed):
        print_warnings(["there are no autoconfig records, because no web process uses port 443"])
    document = {
        "domain": domain,
        "hostname": server.hostname,
        "records": [{**asdict(each), "ttl": records.TTL_S} for each in listed],
    }
    print_result(output, records.format_zone(listed), document)


def _find_server(domain: str) -> records.PublicServer:
    directory = find_setup_directory()
    if directory is None or not exists(directory.description):
        print_warnings([f"assuming the mail server mail.{domain}; name another with --hostname"])
        return records.assume_server(f"mail.{domain}")
    from mailraft.cluster.setup import web_process
    from mailraft.cluster.setup.description_file import DescriptionChanges, DescriptionFile

    description = DescriptionFile(directory.description, DescriptionChanges()).description
    if domain not in map(ascii_domain, description.domains):
        command = f"mailraft setup {directory.path.resolve()} --domain {domain}"
        print_warnings([f"the server does not accept mail for {domain} yet; run `{command}`"])
    return records.PublicServer(
        description.hostname,
        web_process.list_endpoints(description),
        web_process.find_web_url(description),
    )
