"""Checks that each JMAP listener asks for a login, and that JMAP has an origin of its own."""

from __future__ import annotations

import http.client
from collections.abc import Iterator
from contextlib import closing
from http import HTTPStatus

from mailraft.cluster.doctor.findings import Finding
from mailraft.cluster.doctor.host import DiagnosedHost, Process
from mailraft.cluster.doctor.mail_client import connect_jmap
from mailraft.cluster.process.settings import GatewaySettings, WebSettings
from mailraft.gateway.jmap.settings import WELL_KNOWN_PATH


def check_jmap(host: DiagnosedHost) -> Iterator[Finding]:
    """Yield the findings for the gateways that serve JMAP."""
    web_urls = {each.settings.url for each in host.select(WebSettings)}
    for gateway in host.select(GatewaySettings):
        for listener in ("jmaps", "jmap"):
            address = getattr(gateway.settings, f"{listener}_address")
            if address and not address.endswith(":0"):
                yield _check_session(gateway, listener, address)
        if gateway.settings.jmap_url in web_urls:
            yield Finding.failed(
                gateway.name,
                "jmap_url is the URL of the web pages, so attachments share their origin",
                f"give JMAP a host name or a port of its own in {gateway.file.path}",
            )


def _check_session(gateway: Process[GatewaySettings], listener: str, address: str) -> Finding:
    try:
        with closing(connect_jmap(gateway.settings, listener)) as connection:
            connection.request("GET", WELL_KNOWN_PATH)
            with connection.getresponse() as response:
                status = response.status
    except (OSError, http.client.HTTPException) as error:
        message = f"cannot request the JMAP session from {address}: {error}"
        return Finding.failed(gateway.name, message, gateway.file.start_advice)
    # A plain listener behind a proxy refuses this request, which has not come through TLS.
    if status not in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
        message = f"the JMAP session at {address} has the HTTP status {status}"
        return Finding.failed(gateway.name, message, gateway.file.log_advice)
    return Finding.ok(gateway.name, f"JMAP at {address} requires a login")
