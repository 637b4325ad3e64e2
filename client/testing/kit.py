"""Calls the HTTP API of a running test kit."""

from __future__ import annotations

import base64
import http.client
import json
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass, field
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final, Literal
from urllib.parse import quote, urlencode, urlsplit

from mailraft.client import Client

URL_VARIABLE: Final = "MAILRAFT_KIT_URL"
# The kit ends each request earlier, with an error that names the cause.
RESPONSE_DEADLINE_S: Final = 180.0
_HOST: Final = "127.0.0.1"


class KitError(Exception):
    """The test kit has not started, cannot be reached, or has refused a request."""


@dataclass(frozen=True, slots=True)
class CapturedMessage:
    """A message that the kit's relay has accepted.

    `sender` and `recipients` are the envelope, so they include Bcc and omit refused recipients.
    `subject`, `text` and `html` are decoded, and are empty if the message lacks them.
    """

    sender: str
    recipients: list[str]
    subject: str
    text: str
    html: str
    raw: bytes = field(repr=False)


class KitClient:
    """A client of the test kit with the given URL. Its methods raise KitError.

    Attributes:
        server: The HOST:PORT of the gRPC API.
        certs: The directory with the certificates `client` and `admin`.
        addresses: Everything that the kit prints, such as "imap" and "lmtp".
    """

    def __init__(self, url: str) -> None:
        try:
            parts = urlsplit(url)
            port = parts.port if (parts.scheme, parts.hostname) == ("http", _HOST) else None
        except ValueError:
            port = None
        if not port:
            raise KitError(
                f"{url!r} is not the URL of a test kit, which starts with http://{_HOST}:"
            )
        self._port = port
        self._path = urlsplit(url).path.rstrip("/")
        self.addresses: dict[str, str] = self._request("GET", "")
        self.server = self.addresses["server"]
        self.certs = Path(self.addresses["certs"])

    def connect(self) -> Client:
        """Return a new client of the kit's cluster, which the caller must close."""
        return Client(self.server, certs=self.certs)

    def list_messages(self, count: int = 0, *, timeout_s: float = 60.0) -> list[CapturedMessage]:
        """Return the outgoing mail since the last reset, the oldest first.

        This waits until there are at least `count` messages, and until all mail that is due has
        been transmitted, and its local deliveries, bounces and complaints have arrived.
        """
        query = urlencode({"count": count, "timeout_s": timeout_s})
        return [
            CapturedMessage(
                sender=each["sender"],
                recipients=each["recipients"],
                subject=each["subject"],
                text=each["text"],
                html=each["html"],
                raw=base64.b64decode(each["raw"]),
            )
            for each in self._request("GET", f"/messages?{query}")["messages"]
        ]

    def retry_deferred(self) -> None:
        """Let the relay accept the mail that it has deferred, and wait until it has done so."""
        self._request("POST", "/retry")

    def kill(self, node: int | Literal["leader"] = "leader") -> int:
        """Kill a node as a crash would, and return its number."""
        return self._inject_fault(node, "kill")

    def freeze(self, node: int | Literal["leader"] = "leader") -> int:
        """Suspend a node, whose connections stay open, and return its number."""
        return self._inject_fault(node, "freeze")

    def recover(self) -> None:
        """Bring back all killed and frozen nodes, and wait until they have caught up."""
        self._request("POST", "/recover")

    def reset(self) -> None:
        """Recover all nodes, and delete all accounts, aliases, domains and outgoing mail."""
        self._request("POST", "/reset")

    def _inject_fault(self, node: int | str, action: str) -> int:
        name = quote(str(node), safe="")
        return int(self._request("POST", f"/nodes/{name}/{action}")["node"])

    def _request(self, method: str, path: str) -> Any:
        # urllib would send the request to the proxy that the environment of a CI job may name.
        connection = http.client.HTTPConnection(_HOST, self._port, timeout=RESPONSE_DEADLINE_S)
        try:
            with closing(connection):
                connection.request(method, self._path + path)
                response = connection.getresponse()
                document = json.load(response)
        except (OSError, ValueError, http.client.HTTPException) as error:
            raise KitError(f"no test kit responds at {_HOST}:{self._port}: {error}") from error
        if response.status != HTTPStatus.OK:
            raise KitError(document["error"])
        return document


def list_variables(addresses: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables that direct a program to the kit with these addresses."""
    return {
        URL_VARIABLE: addresses["url"],
        "MAILRAFT_SERVER": addresses["server"],
        "MAILRAFT_CERTS": addresses["certs"],
    }
