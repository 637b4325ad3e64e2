"""Diagnoses connection failures that a retry cannot fix, such as a wrong certificate.

gRPC keeps reconnecting until the deadline and reports little about the cause, so this module probes
the server directly with a TLS and HTTP/2 handshake.
"""

from __future__ import annotations

import socket
import ssl

from mailraft.common.tls_client import create_client_context
from mailraft.wire import errors
from mailraft.wire.credentials import TARGET_NAME, AnyCredentials, Credentials

# A live server responds to a valid handshake within this time.
RESPONSE_TIMEOUT_S = 1.0
# These are the HTTP/2 connection preface (RFC 9113 section 3.4) and the type of the server's first
# frame.
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\0\x04\0\0\0\0\0"
SETTINGS_FRAME_TYPE = 4
# These OpenSSL verification codes mean that no trusted authority signed the certificate.
UNTRUSTED_ISSUER_CODES = (2, 7, 18, 19, 20, 21)


class WrongServerError(errors.UnavailableError):
    """The listener at an address is not a mailraft server, or it refuses the certificate."""


def probe_server(address: str, credentials: AnyCredentials) -> None:
    """Check that a server at host:port completes a TLS and HTTP/2 handshake.

    Raises WrongServerError for an incompatible server, FailedPreconditionError if the local
    certificate files are unusable, TimeoutError if the server does not respond, and another OSError
    if nothing listens there or a file cannot be read.
    """
    context = _create_tls_context(credentials) if isinstance(credentials, Credentials) else None
    try:
        if _speaks_http2(address, context):
            return
    except ConnectionRefusedError:
        raise
    except ssl.SSLCertVerificationError as error:
        raise WrongServerError(_describe_untrusted(address, error)) from None
    except (ssl.SSLError, ConnectionError, TimeoutError) as error:
        if isinstance(error, ssl.SSLError) and "_ALERT_" in (error.reason or ""):
            raise WrongServerError(f"{address} rejected your certificate: {error.reason}") from None
        listener = _describe_listener(address, secure=context is not None)
        if not listener:
            raise
    else:
        listener = "another program is listening there"
    transport = "with TLS" if context else "without TLS"
    raise WrongServerError(f"no mailraft server responds {transport} at {address}: {listener}")


def probe_servers(addresses: tuple[str, ...], credentials: AnyCredentials) -> None:
    """Raise WrongServerError if every address has an incompatible server, so retries are futile."""
    first_error = None
    for address in addresses:
        try:
            probe_server(address, credentials)
        except WrongServerError as error:
            first_error = first_error or error
        except OSError:
            return
        else:
            return
    if first_error is not None:
        raise first_error


def _create_tls_context(credentials: Credentials) -> ssl.SSLContext:
    authority, certificate, key = credentials.paths()
    for path in credentials.paths():
        path.read_bytes()  # Unlike the error of the ssl module, this error names the file.
    try:
        context = create_client_context(authority)
        context.load_cert_chain(certificate, key)
    except ssl.SSLError as error:
        reason = f"cannot load {certificate}, its key or {authority}: {error.reason or error}"
        raise errors.FailedPreconditionError(reason) from None
    context.set_alpn_protocols(["h2"])
    return context


def _connect(address: str, context: ssl.SSLContext | None) -> socket.socket:
    host, _, port = address.rpartition(":")
    plain = socket.create_connection((host.strip("[]"), port), RESPONSE_TIMEOUT_S)
    if context is None:
        return plain
    with plain:  # The TLS socket takes ownership of the file descriptor.
        return context.wrap_socket(plain, server_hostname=TARGET_NAME)


def _speaks_http2(address: str, context: ssl.SSLContext | None) -> bool:
    """Return whether the server at an address responds with HTTP/2.

    Raises OSError on failure, which is a ConnectionError if the server closes the connection.
    """
    with _connect(address, context) as connection:
        connection.sendall(PREFACE)
        response = connection.recv(len(PREFACE))
    if not response:
        raise ConnectionAbortedError
    return response[3:4] == bytes([SETTINGS_FRAME_TYPE])


def _describe_listener(address: str, *, secure: bool) -> str:
    """Describe what listens at an address after a failed handshake, or return "" if it is
    unknown.
    """
    try:
        if secure:
            return (
                "the server there does not use TLS"
                if _speaks_http2(address, None)
                else "another program is listening there"
            )
        unverified = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        unverified.check_hostname, unverified.verify_mode = False, ssl.CERT_NONE
        _connect(address, unverified).close()
    except OSError:
        return ""
    return "the server there requires TLS"


def _describe_untrusted(address: str, error: ssl.SSLCertVerificationError) -> str:
    if error.verify_code in UNTRUSTED_ISSUER_CODES:
        return f"{address} belongs to a different cluster than your certificates"
    return f"the certificate of {address} is not valid: {error.verify_message}"
