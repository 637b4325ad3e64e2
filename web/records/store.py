"""Keeps the records of the web process in encrypted documents."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from mailraft.accounts.retry import write_once
from mailraft.client import AsyncClient, Consistency, DeleteDocument, PutDocument, errors
from mailraft.common.errors import ClusterError, ExitCode
from mailraft.v1 import document_pb2
from mailraft.web.records.key import WebKey
from mailraft.wire.name_search import WEB_ACCOUNT

# A record states when it was encrypted, and the leader states when it was stored. A record that was
# stored much later is a copy, for example from a restore with an earlier release's command.
WRITE_DELAY_MAX_MS: Final = 300_000


class WebRecordNotFoundError(ClusterError):
    """The admin or the token does not exist."""

    exit_code = ExitCode.NOT_FOUND
    reason = "NOT_FOUND"


class DecryptedRecord(NamedTuple):
    """The value of an authentic record, and the etag of its document."""

    value: dict[str, Any]
    etag: str


@dataclass(frozen=True, slots=True)
class WebRecordStore:
    """Reads and writes records. Reads are linearizable, so that a revocation applies at once."""

    client: AsyncClient
    key: WebKey
    clock: Callable[[], float] = time.time

    def now_ms(self) -> int:
        """Return the time in milliseconds since the Unix epoch."""
        return int(self.clock() * 1000)

    async def create_web_account(self) -> None:
        """Create the hidden account for tokens, links and the list of admins, unless it exists.

        Raises FeatureNotEnabledError while nodes may run that let gateways write these records.
        """
        if not (await self.client.look_up_name(WEB_ACCOUNT)).HasField("account"):
            with suppress(errors.AccountExistsError):
                await write_once(self.client.create_account, WEB_ACCOUNT)

    async def get_document(self, account_id: str, name: str) -> document_pb2.Document | None:
        """Return a document, whether or not it is authentic."""
        try:
            found = await self.client.get_documents(
                account_id, [name], consistency=Consistency.LINEARIZABLE
            )
        except errors.AccountNotFoundError:
            return None
        return found.get(name)

    async def list_documents(self, account_id: str, prefix: str) -> list[document_pb2.Document]:
        """Return the documents with a prefix, whether or not they are authentic."""
        listing = self.client.list_documents(
            account_id, prefix, with_content=True, consistency=Consistency.LINEARIZABLE
        )
        try:
            return [each async for each in listing]
        except errors.AccountNotFoundError:
            return []

    async def read(self, account_id: str, name: str, binding: str = "") -> DecryptedRecord | None:
        """Return a record, or None if it is absent, expired or not authentic."""
        document = await self.get_document(account_id, name)
        return self.decrypt(account_id, document, binding) if document else None

    def decrypt(
        self, account_id: str, document: document_pb2.Document, binding: str = ""
    ) -> DecryptedRecord | None:
        """Return the record in a document, or None if it is expired or not authentic."""
        text = document.content.decode(errors="replace")
        stored = self.key.decrypt(text, "record", account_id, document.name, binding)
        if (
            stored is None
            or document.modified_time_ms > stored["write_time_ms"] + WRITE_DELAY_MAX_MS
            or 0 < stored["expire_time_ms"] <= self.now_ms()
        ):
            return None
        return DecryptedRecord(stored["value"], document.etag)

    async def write(
        self,
        account_id: str,
        name: str,
        value: Mapping[str, Any],
        binding: str = "",
        *,
        expire_time_ms: int = 0,
        if_etag: str | None = None,
    ) -> str:
        """Create a record, or replace the one with `if_etag`, and return the new etag.

        It can be read only under the same account, name and `binding`. Raises EtagMismatchError.
        """

        async def put(time_ms: int, etag: str | None) -> str:
            stored = {"value": value, "write_time_ms": time_ms, "expire_time_ms": expire_time_ms}
            content = self.key.encrypt(stored, "record", account_id, name, binding).encode()
            change = PutDocument(
                name, content, expire_time_ms=expire_time_ms, if_etag=etag, if_absent=not etag
            )
            return await write_once(self.client.write_documents, account_id, [change])

        now_ms = self.now_ms()
        etag = await put(now_ms, if_etag)
        # A wrong clock would otherwise produce tokens and sessions that silently do not work.
        written = await self.get_document(account_id, name)
        delay_ms = written.modified_time_ms - now_ms if written and written.etag == etag else 0
        if delay_ms > WRITE_DELAY_MAX_MS:
            if if_etag:  # An admin must not lose the role by logging in while a clock is wrong.
                await put(now_ms + delay_ms, etag)
            else:
                await self.delete(account_id, name, etag)
            raise ClusterError(
                f"the clock of this host is {delay_ms // 1000} s behind that of the cluster",
                "synchronize the clocks, and try again",
            )
        return etag

    async def delete(self, account_id: str, name: str, if_etag: str | None = None) -> None:
        """Delete a record if it exists. With `if_etag`, raise EtagMismatchError if it does not."""
        with suppress(errors.AccountNotFoundError):
            change = DeleteDocument(name, if_etag=if_etag)
            await write_once(self.client.write_documents, account_id, [change])
