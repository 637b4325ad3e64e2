"""The SMTP, LMTP, IMAP and JMAP connections of the checks, to listeners of this host."""

from __future__ import annotations

import http.client
import imaplib
import ipaddress
import smtplib
import socket
import ssl

from mailraft.cluster.control.topology.addresses import split_address
from mailraft.cluster.doctor.ports import connect
from mailraft.cluster.doctor.postfix_instance import SmtpService
from mailraft.cluster.process.settings import GatewaySettings

TIMEOUT_S = 30.0
_PROXY_HEADER = b"PROXY UNKNOWN\r\n"  # The server then uses the address of the connection itself.


def connect_imap(gateway: GatewaySettings) -> imaplib.IMAP4:
    """Connect to the gateway's IMAP server, with TLS if it has a certificate."""
    listener = "imaps" if gateway.imaps_address else "imap"

    class Connection(imaplib.IMAP4):
        def _create_socket(self, _timeout: float | None) -> socket.socket:
            connection = _connect_listener(gateway, listener)
            return _create_context().wrap_socket(connection) if listener == "imaps" else connection

    imap = Connection(gateway.name)
    if listener == "imap" and gateway.tls_certificate is not None:
        imap.starttls(_create_context())
    return imap


def connect_jmap(gateway: GatewaySettings, listener: str) -> http.client.HTTPConnection:
    """Connect to the gateway's listener "jmap" or "jmaps"."""
    connection = http.client.HTTPConnection("localhost")
    plain = _connect_listener(gateway, listener)
    connection.sock = _create_context().wrap_socket(plain) if listener == "jmaps" else plain
    return connection


def connect_lmtp(gateway: GatewaySettings) -> smtplib.SMTP:
    return _greet(smtplib.LMTP(local_hostname=gateway.name), _connect_listener(gateway, "lmtp"))


def connect_smtp(service: SmtpService) -> smtplib.SMTP:
    """Connect to a service of Postfix, with TLS if it is offered."""
    connection = connect(service.address, TIMEOUT_S)
    if "haproxy" in (
        service.parameters.get("smtpd_upstream_proxy_protocol"),
        service.parameters.get("postscreen_upstream_proxy_protocol"),
    ):
        (source, source_port), (target, port) = (
            connection.getsockname()[:2],
            connection.getpeername()[:2],
        )
        family = "TCP6" if connection.family == socket.AF_INET6 else "TCP4"
        connection.sendall(f"PROXY {family} {source} {target} {source_port} {port}\r\n".encode())
    if service.parameters.get("smtpd_tls_wrappermode") == "yes":
        connection = _create_context().wrap_socket(connection)
    smtp = smtplib.SMTP(local_hostname=service.parameters["myhostname"])
    smtp._host = split_address(service.address)[0]  # type: ignore[attr-defined]  # for starttls()
    if _greet(smtp, connection).has_extn("starttls"):
        smtp.starttls(context=_create_context())
        smtp.ehlo()
    return smtp


def _greet(smtp: smtplib.SMTP, connection: socket.socket) -> smtplib.SMTP:
    smtp.sock = connection
    code, text = smtp.getreply()
    if code != 220:
        smtp.close()
        raise smtplib.SMTPConnectError(code, text)
    smtp.ehlo_or_helo_if_needed()
    return smtp


def _connect_listener(gateway: GatewaySettings, listener: str) -> socket.socket:
    connection = connect(getattr(gateway, f"{listener}_address"), TIMEOUT_S)
    if listener in gateway.proxy_protocol_listeners and connection.family != socket.AF_UNIX:
        source = ipaddress.ip_address(connection.getsockname()[0])
        if any(source in ipaddress.ip_network(each) for each in gateway.proxy_protocol_networks):
            connection.sendall(_PROXY_HEADER)
    return connection


def _create_context() -> ssl.SSLContext:
    """Create a context that accepts any certificate.

    Another check reports the certificate's problems. These connections stay on this host, and carry
    only the password of the temporary account.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context
