"""Reads the cluster's domains and address policy once for all checks."""

from __future__ import annotations

import asyncio

from mailraft.accounts.domains.cache import read_domain_table
from mailraft.accounts.domains.table import DomainTable
from mailraft.client import AsyncClient, errors
from mailraft.cluster.doctor.host import DiagnosedHost, Process
from mailraft.cluster.errors import ClusterError
from mailraft.cluster.process import compose
from mailraft.cluster.process.settings import GatewaySettings, WebSettings
from mailraft.wire.credentials import Credentials


def read_stored_domains(host: DiagnosedHost) -> DomainTable | None:
    """Return the table, or None with the cause in `host.domains_failure`.

    The host must have a gateway or a web process, whose certificate is used.
    """
    if host.stored_domains is None and not host.domains_failure:
        processes: list[Process[GatewaySettings | WebSettings]]
        processes = [*host.select(GatewaySettings), *host.select(WebSettings)]
        try:
            host.stored_domains = asyncio.run(_read(processes[0]))
        except (errors.MailraftError, ClusterError, OSError) as error:
            host.domains_failure = str(error)
    return host.stored_domains


async def _read(process: Process[GatewaySettings | WebSettings]) -> DomainTable:
    servers = process.settings.servers
    credentials = compose.load_credentials(process.settings)
    if isinstance(credentials, Credentials):
        client = AsyncClient(servers, certs=credentials.directory, name=credentials.name)
    else:
        client = AsyncClient(servers, insecure=True)
    async with client:
        return await read_domain_table(client)
