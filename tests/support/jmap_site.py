"""A gateway that serves JMAP in the test process, and a plain client for it."""

from __future__ import annotations

import base64
import io
import itertools
import json
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import cache
from pathlib import Path
from typing import Any

import aiohttp

from api_site import ApiSite, run_api_site
from mailraft.accounts.logins.gateway_sessions import query_gateways
from mailraft.accounts.shares.grants import AccessList
from mailraft.accounts.shares.policy import SharingPolicy
from mailraft.gateway.auth.authenticator import Accepted, Authenticator, Refusal, SecretKind
from mailraft.gateway.auth.logins import LoginOptions
from mailraft.gateway.jmap.core.limits import CAPABILITIES
from mailraft.gateway.jmap.settings import WELL_KNOWN_PATH, JmapOptions
from mailraft.gateway.outgoing.smtp import SmtpRelay
from mailraft.passwords.hashes import hash_password
from mailraft.v1 import session_pb2
from scripted_relay import ScriptedRelay, run_relay

PASSWORD = "correct horse"  # noqa: S105
WEBMAIL_ORIGIN = "https://webmail.example.org"
OPTIONS = JmapOptions("127.0.0.1:0", plain_login=True, allowed_origins=[WEBMAIL_ORIGIN])
_hash_once = cache(hash_password)


def format_basic(name: str, password: str = PASSWORD) -> str:
    """Return the value of an Authorization field."""
    return "Basic " + base64.b64encode(f"{name}:{password}".encode()).decode()


def make_message(name: str, *parents: str) -> bytes:
    """Return a message whose subject and Message-ID have a name, and which refers to others."""
    references = "".join(f" <{each}@test>" for each in parents)
    header = f"From: Zoe <zoe@remote.test>\r\nSubject: {name}\r\nMessage-ID: <{name}@test>\r\n"
    if parents:
        header += f"References:{references}\r\n"
    return f"{header}\r\nThe text of {name}.\r\n".encode()


class JmapTestClient:
    """Calls the server as one user, by default in the user's own account."""

    def __init__(self, http: aiohttp.ClientSession, url: str, name: str) -> None:
        self._http = http
        self.url = url
        self.name = name
        self.authorization = format_basic(name)
        self.account_id = ""
        self.mailboxes: dict[str, str] = {}  # These are the IDs by role.

    async def connect(self) -> None:
        """Read the ID of the account and those of its mailboxes."""
        self.account_id = (await self.read_session())["primaryAccounts"][CAPABILITIES[1]]
        listed = await self.call("Mailbox/get", properties=["role"])
        self.mailboxes = {each["role"]: each["id"] for each in listed["list"]}

    def open(self, method: str, path: str, headers: dict[str, str] | None = None, **options: Any):
        """Return the context of an HTTP request with the user's credentials."""
        headers = {"Authorization": self.authorization, **(headers or {})}
        return self._http.request(method, self.url + path, headers=headers, **options)

    async def fetch(self, method: str, path: str, **options: Any) -> tuple[int, Any]:
        """Return the status and the body of a response, which is parsed if it is JSON."""
        async with self.open(method, path, **options) as response:
            body = await response.read()
            return response.status, json.loads(body) if "json" in response.content_type else body

    async def read_session(self) -> dict[str, Any]:
        """Return the Session object."""
        status, session = await self.fetch("GET", WELL_KNOWN_PATH)
        assert status == 200, session
        return session

    async def request(self, *calls: tuple[str, dict[str, Any]]) -> list[Any]:
        """Return the responses to some calls, whose IDs are their positions."""
        invocations = [
            [name, {"accountId": self.account_id, **arguments}, str(position)]
            for position, (name, arguments) in enumerate(calls)
        ]
        body = {"using": CAPABILITIES, "methodCalls": invocations}
        status, response = await self.fetch("POST", "/jmap/api", json=body)
        assert status == 200, response
        return response["methodResponses"]

    async def call(self, method: str, **arguments: Any) -> dict[str, Any]:
        """Return the result of a call that must succeed."""
        name, result, _ = (await self.request((method, arguments)))[0]
        assert name == method, result
        return result

    async def fail(self, method: str, **arguments: Any) -> str:
        """Return the type of the error of a call that must fail."""
        [(name, result, _)] = await self.request((method, arguments))
        assert name == "error", result
        return result["type"]

    async def get(self, kind: str, object_id: str, *properties: str, **arguments: Any) -> Any:
        """Return an object that must exist."""
        names = list(properties) or None
        result = await self.call(f"{kind}/get", ids=[object_id], properties=names, **arguments)
        return result["list"][0]

    async def read_state(self, kind: str) -> str:
        """Return the state of a data type."""
        return (await self.call(f"{kind}/get", ids=[]))["state"]

    async def create(self, kind: str, values: dict[str, Any], **arguments: Any) -> dict[str, Any]:
        """Return the created object or the SetError."""
        result = await self.call(f"{kind}/set", create={"new": values}, **arguments)
        return (result["created"] or result["notCreated"])["new"]

    async def update(self, kind: str, object_id: str, patch: Any, **arguments: Any) -> str:
        """Return "ok" or the type of the SetError."""
        result = await self.call(f"{kind}/set", update={object_id: patch}, **arguments)
        return "ok" if result["updated"] else result["notUpdated"][object_id]["type"]

    async def destroy(self, kind: str, object_id: str, **arguments: Any) -> str:
        """Return "ok" or the type of the SetError."""
        result = await self.call(f"{kind}/set", destroy=[object_id], **arguments)
        return "ok" if result["destroyed"] else result["notDestroyed"][object_id]["type"]

    async def upload(self, content: bytes) -> str:
        """Upload a blob, and return its ID."""
        path = f"/jmap/upload/{self.account_id}"
        status, result = await self.fetch("POST", path, data=io.BytesIO(content))
        assert status == 200, result
        return result["blobId"]

    async def download(self, blob_id: str, account_id: str = "") -> tuple[int, Any]:
        """Return the status and the body of a download."""
        return await self.fetch(
            "GET", f"/jmap/download/{account_id or self.account_id}/{blob_id}/f"
        )

    async def store(self, raw: bytes, role: str = "inbox", **values: Any) -> str:
        """Import a message, and return the ID of its Email."""
        email = {"blobId": await self.upload(raw), "mailboxIds": {self.mailboxes[role]: True}}
        result = await self.call("Email/import", emails={"new": email | values})
        assert result["created"], result
        return result["created"]["new"]["id"]

    def make_draft(self, **values: Any) -> dict[str, Any]:
        """Return the properties of a new Email to a remote recipient."""
        return {
            "mailboxIds": {self.mailboxes["drafts"]: True},
            "keywords": {"$draft": True},
            "from": [{"email": self.name}],
            "to": [{"email": "zoe@remote.test"}],
            "textBody": [{"partId": "text"}],
            "bodyValues": {"text": {"value": "Hello."}},
            **values,
        }


async def read_event(response: aiohttp.ClientResponse) -> dict[str, Any]:
    """Return the fields of the next server-sent event, with its data parsed."""
    while (block := await response.content.readuntil(b"\n\n")).startswith(b":"):
        pass
    fields = dict(line.split(": ", 1) for line in block.decode().strip().split("\n"))
    return fields | {"data": json.loads(fields["data"])}


class CommonPassword(Authenticator):
    """A login back end that accepts PASSWORD for every name, without the cost of a hash."""

    name = "hook"

    async def authenticate(self, request):
        """Compare the password."""
        return Accepted(request.name) if request.secret == PASSWORD else Refusal.REJECTED


class TokenTable(Authenticator):
    """A login back end whose `users` maps each valid token to a name."""

    name = "oauth"
    secret_kind = SecretKind.TOKEN

    def __init__(self, users):
        self.users = users

    async def authenticate(self, request):
        """Look a token up."""
        name = self.users.get(request.secret)
        return Accepted(name) if name else Refusal.REJECTED


class JmapSite:
    """The running servers. `store` has the certificate of an operator."""

    def __init__(self, api: ApiSite, relay: ScriptedRelay, http: aiohttp.ClientSession) -> None:
        self.api = api
        self.relay = relay
        self.http = http
        self.store = api.connect()
        self.url = f"http://{api.addresses['jmap']}"
        self._numbers = itertools.count(1)

    async def add_user(self, name: str = "", **options: Any) -> JmapTestClient:
        """Create an account with PASSWORD, and return a client that has logged in."""
        name = name or f"user{next(self._numbers)}@example.org"
        await self.store.create_account(name, **options)
        await self.store.set_password(name, _hash_once(PASSWORD))
        user = JmapTestClient(self.http, self.url, name)
        await user.connect()
        return user

    async def query_sessions(self, name: str, action=session_pb2.SESSION_ACTION_LIST) -> list[Any]:
        """Return the sessions of an account that `who` lists, or that `kick` ends."""
        query = session_pb2.SessionQuery(
            id=secrets.token_bytes(16), action=action, account_pattern=name
        )
        survey = await query_gateways(self.store, query, 30)
        return [each for report in survey.reports for each in report.sessions]

    async def share(
        self, owner: str, user: str, rights: str, *, mailbox_id: str = "", send_as: bool = False
    ) -> None:
        """Replace the rights of a user in an account or in one of its mailboxes."""
        account = await self.store.get_account(owner)
        access = AccessList(self.store, owner, account.incarnation, SharingPolicy())
        await access.change(mailbox_id, user, rights, send_as=send_as)


@asynccontextmanager
async def run_jmap_site(directory: Path, **options: Any) -> AsyncIterator[JmapSite]:
    """Run a site with a scripted relay, whose gateway has the given fields of GatewayOptions."""
    async with run_relay() as relay:
        options = {
            "jmap": OPTIONS,
            "default_mailboxes": True,
            "logins": LoginOptions([CommonPassword()]),
            "smtp_relay": SmtpRelay(relay.address),
            **options,
        }
        async with run_api_site(directory, **options) as api, aiohttp.ClientSession() as http:
            yield JmapSite(api, relay, http)
