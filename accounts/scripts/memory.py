"""The documents in which an account remembers replies, duplicates, redirects and rejections."""

from __future__ import annotations

import hashlib
from typing import Final

from mailraft.client import AsyncClient, Consistency, PutDocument
from mailraft.v1 import account_pb2, document_pb2
from mailraft.wire import limits
from mailraft.wire.addresses import fold

VACATION: Final = "sieve/vacation"
DUPLICATE: Final = "sieve/duplicate"
REJECTED: Final = "sieve/rejected"
# A record must outlive its request id, or a late retry would be reported as delivered.
REJECTION_LIFETIME_MS: Final = limits.REQUEST_ID_WINDOW_MS + 2 * limits.REQUEST_BUCKET_MS
# The copies of a message that users forward to each other arrive within minutes.
REDIRECT_LIFETIME_S: Final = 86_400
LIFETIME_MAX_S: Final = 10 * 366 * 86_400


class DeliveryMemory:
    """The vacation and duplicate memory of an account, as one attempt of a delivery sees it.

    A key that was absent is written on the condition that it still is. Of two concurrent deliveries
    only one therefore commits, and the other calls `forget` and runs its scripts again.
    """

    def __init__(self, client: AsyncClient, account: account_pb2.Account) -> None:
        self._client, self._account = client, account
        self._known: dict[str, bool] = {}
        self._is_account_current = True

    def forget(self) -> None:
        """Discard everything that has been read, because another delivery has changed it."""
        self._known.clear()
        self._is_account_current = False

    def peek(self, collection: str, key: str) -> bool | None:
        """Return whether a key is remembered, or None if that has to be read from the store."""
        if self._is_account_current and collection not in self._account.document_collections:
            return False
        return self._known.get(_format_name(collection, key))

    async def contains(self, collection: str, key: str) -> bool:
        """Return whether a key is remembered."""
        found = self.peek(collection, key)
        if found is None:
            name = _format_name(collection, key)
            documents = await self._client.get_documents(
                self._account.account_id, [name], consistency=Consistency.LEASE
            )
            found = self._known[name] = name in documents
        return found

    def build_change(
        self, collection: str, key: str, time_s: float, lifetime_s: int
    ) -> PutDocument:
        """Return the change that remembers a key, or that extends its lifetime."""
        return PutDocument(
            _format_name(collection, key),
            expire_time_ms=round((time_s + min(lifetime_s, LIFETIME_MAX_S)) * 1000),
            if_absent=self.peek(collection, key) is False,
        )


class RedirectRecord:
    """The addresses to which an account has redirected one message, as a delivery has read them.

    One document holds them all, so that the number of addresses does not fill the collection. It
    is written on the condition that it has not changed, so concurrent deliveries redirect once.
    """

    def __init__(self, name: str, document: document_pb2.Document | None) -> None:
        self._name, self._etag = name, document.etag if document else None
        self._hashes = document.content.split() if document else []

    @classmethod
    async def read(cls, client: AsyncClient, account_id: str, message_key: str) -> RedirectRecord:
        """Return the record of the message that has this key, which is empty for a new one."""
        name = _format_name(DUPLICATE, f"redirect\0{message_key}")
        documents = await client.get_documents(account_id, [name], consistency=Consistency.LEASE)
        return cls(name, documents.get(name))

    def add(self, address: str) -> bool:
        """Add an address, and return whether it is new."""
        digest = hashlib.sha256(fold(address).encode()).hexdigest()[:32].encode()
        if digest in self._hashes:
            return False
        self._hashes.append(digest)
        return True

    def build_change(self, time_s: float) -> PutDocument:
        """Return the change that stores the record."""
        return PutDocument(
            self._name,
            b"\n".join(self._hashes),
            expire_time_ms=round((time_s + REDIRECT_LIFETIME_S) * 1000),
            if_etag=self._etag,
            if_absent=self._etag is None,
        )


def _format_name(collection: str, key: str) -> str:
    digest = hashlib.sha256(key.encode(errors="surrogatepass")).hexdigest()
    return f"{collection}/{digest[:32]}"


def build_rejection_record(request_id: bytes, reason: str) -> PutDocument:
    """Return the change that lets a retry of a rejected delivery get the same reply."""
    request_time_ms = int.from_bytes(request_id[:6])
    return PutDocument(
        f"{REJECTED}/{request_id.hex()}",
        reason.encode(),
        expire_time_ms=request_time_ms + REJECTION_LIFETIME_MS,
    )


async def find_rejection(client: AsyncClient, account_id: str, request_id: bytes) -> str | None:
    """Return the reason if the committed delivery with this request id was a rejection."""
    name = f"{REJECTED}/{request_id.hex()}"
    documents = await client.get_documents(account_id, [name], consistency=Consistency.LEASE)
    return documents[name].content.decode(errors="replace") if name in documents else None
