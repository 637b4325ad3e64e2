"""Checks that the web process serves its pages, keeps its key private and matches the gateway."""

from __future__ import annotations

import http.client
import ssl
import stat
from collections.abc import Iterator
from contextlib import closing
from http import HTTPStatus
from urllib.parse import urlsplit

from mailraft.cluster.doctor.findings import Finding
from mailraft.cluster.doctor.host import DiagnosedHost, Process
from mailraft.cluster.doctor.ports import CONNECT_TIMEOUT_S, to_local_address
from mailraft.cluster.process.settings import GatewaySettings, WebSettings
from mailraft.common import file_status

# If one of these differs, the pages and the gateway disagree about a user or the user's rights.
_SHARED_SETTINGS = (
    "domains",
    "recipient_delimiter",
    "login_backends",
    "master_users",
    "share_across_domains",
)


def check_web(host: DiagnosedHost) -> Iterator[Finding]:
    for web in host.select(WebSettings):
        yield _check_login_page(web)
        key = web.settings.web_key_file
        if file_status.exists(key) and key.stat().st_mode & stat.S_IRWXO:
            message = f"the mode of {key} gives every user access"
            yield Finding.warning(web.name, message, f"run `chmod o= {key}`")
        for gateway in host.select(GatewaySettings)[:1]:
            for name in _SHARED_SETTINGS:
                if getattr(web.settings, name) != getattr(gateway.settings, name):
                    yield Finding.warning(
                        web.name,
                        f"the setting {name} differs from that of the gateway",
                        f"use the same value in {web.file.path} and {gateway.file.path}",
                    )


def _check_login_page(web: Process[WebSettings]) -> Finding:
    url = web.settings.url
    try:
        with closing(_create_connection(web.settings)) as connection:
            connection.request("GET", "/login", headers={"Host": urlsplit(url).netloc})
            with connection.getresponse() as response:
                status = response.status
    except (OSError, http.client.HTTPException) as error:
        message = f"cannot load the login page from {web.settings.listen_address}: {error}"
        return Finding.failed(web.name, message, web.file.start_advice)
    if status != HTTPStatus.OK:
        message = f"the login page has the HTTP status {status}"
        return Finding.failed(web.name, message, web.file.log_advice)
    return Finding.ok(web.name, f"this host serves the login page of {url}")


def _create_connection(settings: WebSettings) -> http.client.HTTPConnection:
    address = to_local_address(settings.listen_address)
    if settings.tls_certificate is None:
        return http.client.HTTPConnection(address, timeout=CONNECT_TIMEOUT_S)
    # The request contains no secret, and the check `certificates` verifies the chain and the name.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return http.client.HTTPSConnection(address, timeout=CONNECT_TIMEOUT_S, context=context)
