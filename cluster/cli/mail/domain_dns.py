"""The `mailraft domain dns` command, which prints the DNS records of a mail domain."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import asdict, replace
from typing import Annotated

import typer

from mailraft.accounts.addresses.typed import parse_domain
from mailraft.cluster.cli.connect import find_setup_directory
from mailraft.cluster.cli.output import (
    Output,
    OutputOption,
    print_result,
    print_warnings,
    report_errors,
)
from mailraft.cluster.cli.session import CommandSession
from mailraft.cluster.errors import ClusterError, SettingsError
from mailraft.common.file_status import exists
from mailraft.web import dns_records as records
from mailraft.web.endpoints import MailEndpoints, MailProtocol
from mailraft.wire.addresses import ascii_domain

_CLUSTER_TIMEOUT_S = 5.0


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
    jmap: Annotated[bool, typer.Option("--jmap", help="Include the record for JMAP.")] = False,
) -> None:
    """Print the MX, SPF, DMARC, SRV and autoconfig records of a domain.

    They have the syntax of a zone file. The server is the one that `mailraft setup` describes, or
    else mail.DOMAIN with the standard ports. The command also works without a cluster.
    `mailraft doctor` checks the published records. Each domain also needs a DKIM key.

    Example: mailraft domain dns example.org

    Example: mailraft domain dns example.org --hostname mx.example.net --pop3
    """
    with report_errors(output):
        if no_web and web_host is not None:
            raise SettingsError("--web-host and --no-web contradict each other")
        with suppress(ValueError):  # The next check reports the mistake.
            domain = parse_domain(domain)
        domain = records.parse_dns_name(domain)
        server = _find_server(domain) if hostname is None else records.assume_server(hostname)
        if pop3 and not server.endpoints.choose(MailProtocol.POP3):
            server = _add_services(server, "pop3s", "pop3")
        if jmap and not server.endpoints.choose(MailProtocol.JMAP):
            server = _add_services(server, "jmap")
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


def _add_services(server: records.PublicServer, *labels: str) -> records.PublicServer:
    added = records.build_endpoints(server.hostname, dict.fromkeys(labels))
    return replace(server, endpoints=MailEndpoints(server.endpoints.endpoints + added.endpoints))


def _find_server(domain: str) -> records.PublicServer:
    directory = find_setup_directory()
    if directory is None or not exists(directory.description):
        print_warnings([f"assuming the mail server mail.{domain}; name another with --hostname"])
        return records.assume_server(f"mail.{domain}")
    from mailraft.cluster.setup import web_process
    from mailraft.cluster.setup.description_file import DescriptionChanges, DescriptionFile

    description = DescriptionFile(directory.description, DescriptionChanges()).description
    if domain not in map(ascii_domain, description.domains):
        print_warnings(asyncio.run(_check_stored(domain)))
    return records.PublicServer(
        description.hostname,
        web_process.list_endpoints(description),
        web_process.find_web_url(description),
    )


async def _check_stored(domain: str) -> list[str]:
    """Return a warning unless the cluster is known to store a domain."""
    from mailraft.accounts.domains.store import DomainStore
    from mailraft.wire.errors import MailraftError

    command = f"mailraft domain add {domain}"
    session = CommandSession("client", None, None, insecure=False, output=Output.TABLE)
    try:
        async with asyncio.timeout(_CLUSTER_TIMEOUT_S):
            record = await DomainStore(session.client).get(domain)
    except ClusterError, MailraftError, TimeoutError:
        return [f"the cluster does not respond; it accepts this domain only after `{command}`"]
    finally:
        await session.close()
    return [] if record else [f"the server does not accept mail for {domain} yet; run `{command}`"]
