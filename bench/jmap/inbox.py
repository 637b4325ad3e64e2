"""Fills an inbox over IMAP, and requests its first screen over JMAP (RFC 8621 section 4.10)."""

from __future__ import annotations

import base64
import json
import time
from collections.abc import Sequence
from contextlib import closing
from email.utils import formatdate
from http import HTTPStatus
from http.client import HTTPConnection
from imaplib import Time2Internaldate
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from bench.imap.client import DEADLINE_S, RawImapClient
from bench.logins import PASSWORD

SCREEN_THREADS = 30
THREAD_MESSAGES = 3
_BATCH_MESSAGES = 250  # A gateway accepts at most 256 messages in one command.
_FIRST_TIME_S = 1_700_000_000
_CORE = "urn:ietf:params:jmap:core"
_MAIL = "urn:ietf:params:jmap:mail"
_PROPERTIES = (
    *("threadId", "mailboxIds", "keywords", "hasAttachment", "from", "subject"),
    *("receivedAt", "size", "preview"),
)


class MeasuredServer(NamedTuple):
    """A running server, whose processes are `pids` and their descendants."""

    title: str
    imap_address: str
    session_url: str
    pids: Sequence[int]


class MeasuredInbox:
    """The INBOX of an account that is empty at first."""

    def __init__(self, server: MeasuredServer, account: str) -> None:
        self._server = server
        self._account = account
        self._count = 0
        self._http = HTTPConnection(urlsplit(server.session_url).netloc, timeout=DEADLINE_S)
        self._account_id = ""
        self._api_url = ""
        self._screen_request = b""

    def append(self, count: int) -> None:
        """Store further messages, each of which is newer than the previous one."""
        end = self._count + count
        with closing(RawImapClient(self._server.imap_address, self._account)) as imap:
            for first in range(self._count, end, _BATCH_MESSAGES):
                numbers = range(first, min(first + _BATCH_MESSAGES, end))
                imap.run_command("APPEND INBOX " + " ".join(map(_format_append, numbers)))
        self._count = end

    def connect(self) -> None:
        """Open a new HTTP connection, and read the session and the ID of the INBOX."""
        self._http.close()
        session = json.loads(self._fetch("GET", self._server.session_url))
        self._account_id = session["primaryAccounts"][_MAIL]
        self._api_url = session["apiUrl"]
        request = self._encode(("Mailbox/get", {"properties": ["role"]}))
        [mailboxes] = _parse_results(self._fetch("POST", self._api_url, request))
        [inbox_id] = [each["id"] for each in mailboxes["list"] if each["role"] == "inbox"]
        query = {
            "filter": {"inMailbox": inbox_id},
            "sort": [{"property": "receivedAt", "isAscending": False}],
            "collapseThreads": True,
            "position": 0,
            "limit": SCREEN_THREADS,
            "calculateTotal": True,
        }
        self._screen_request = self._encode(
            ("Email/query", query),
            ("Email/get", {**_refer(0, "Email/query", "/ids"), "properties": ["threadId"]}),
            ("Thread/get", _refer(1, "Email/get", "/list/*/threadId")),
            (
                "Email/get",
                {**_refer(2, "Thread/get", "/list/*/emailIds"), "properties": _PROPERTIES},
            ),
        )

    def time_screen_ms(self) -> float:
        """Return the duration of one request for the first screen, which must be correct."""
        start_s = time.perf_counter()
        response = self._fetch("POST", self._api_url, self._screen_request)
        duration_ms = 1000 * (time.perf_counter() - start_s)
        self._check_screen(response)
        return duration_ms

    def close(self) -> None:
        self._http.close()

    def _check_screen(self, response: bytes) -> None:
        query, _, _, emails = _parse_results(response)
        title = self._server.title
        starts = range(0, self._count, THREAD_MESSAGES)
        if query["total"] != len(starts):
            raise ValueError(f"{title} has counted {query['total']} of {len(starts)} threads")
        expected = map(_format_text, range(starts[-SCREEN_THREADS], self._count))
        previews = [each["preview"].strip() for each in emails["list"]]
        if len(query["ids"]) != SCREEN_THREADS or sorted(previews) != sorted(expected):
            raise ValueError(f"{title} has not returned the newest {SCREEN_THREADS} threads")
        if any(each.get(name) is None for each in emails["list"] for name in _PROPERTIES):
            raise ValueError(f"{title} has omitted a property of an Email")

    def _encode(self, *calls: tuple[str, dict[str, Any]]) -> bytes:
        invocations = [
            [name, {"accountId": self._account_id, **arguments}, str(position)]
            for position, (name, arguments) in enumerate(calls)
        ]
        return json.dumps({"using": [_CORE, _MAIL], "methodCalls": invocations}).encode()

    def _fetch(self, method: str, url: str, body: bytes | None = None) -> bytes:
        credentials = base64.b64encode(f"{self._account}:{PASSWORD}".encode()).decode()
        fields = {"Authorization": f"Basic {credentials}", "Content-Type": "application/json"}
        self._http.request(method, urlsplit(url).path, body, fields)
        response = self._http.getresponse()
        content = response.read()
        if response.status != HTTPStatus.OK:
            raise ValueError(f"{url} has returned the status {response.status}: {content[:500]!r}")
        return content


def _refer(position: int, name: str, path: str) -> dict[str, Any]:
    return {"#ids": {"resultOf": str(position), "name": name, "path": path}}


def _parse_results(response: bytes) -> list[Any]:
    results = []
    for name, result, _ in json.loads(response)["methodResponses"]:
        if name == "error":
            raise ValueError(f"a method call has failed: {result}")
        results.append(result)
    return results


def _format_text(number: int) -> str:
    return f"This is the text of message {number}."


def _format_append(number: int) -> str:
    """Return the date and the literal of one message in a MULTIAPPEND (RFC 3502)."""
    first = number - number % THREAD_MESSAGES
    time_s = _FIRST_TIME_S + 60 * number
    fields = [
        f"From: Sender {number % 100} <sender{number % 100}@example.org>",
        "To: reader@example.org",
        f"Date: {formatdate(time_s)}",
        f"Subject: Topic {first}",
        f"Message-ID: <{number}@example.org>",
    ]
    if number != first:
        fields.append(f"References: <{first}@example.org>")
    message = "\r\n".join([*fields, "", _format_text(number), ""])
    return f"{Time2Internaldate(time_s)} {{{len(message)}+}}\r\n{message}"
