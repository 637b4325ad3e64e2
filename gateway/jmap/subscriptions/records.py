"""Stores each push subscription as a JSON document in the account of its user.

A verified subscription has a due time. A gateway claims it by moving that time into the future, and
renews the claim until it stops. If the gateway dies, the subscription becomes due for the others.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field, replace
from typing import Final, NamedTuple

from mailraft.accounts.queue.entries import now_ms
from mailraft.accounts.retry import write_once
from mailraft.client import AsyncClient, Consistency, DeleteDocument, PutDocument, errors
from mailraft.gateway.jmap.subscriptions.credentials import PushCredential
from mailraft.gateway.jmap.subscriptions.topics import PushTopic
from mailraft.v1.document_pb2 import Document
from mailraft.wire.documents import PUSH_SUBSCRIPTIONS

PREFIX: Final = f"{PUSH_SUBSCRIPTIONS.prefix}subscriptions/"
SUBSCRIPTIONS_MAX = 20
CREATIONS_PER_HOUR_MAX = 30  # Each creation causes a request to a push service.
VERIFICATION_TIMEOUT_S: Final = 3_600
_CREATIONS_DOCUMENT: Final = f"{PUSH_SUBSCRIPTIONS.prefix}creations"
_HOUR_MS: Final = 3_600_000


class SubscriptionRef(NamedTuple):
    """The location of a subscription."""

    account_id: str
    incarnation: str
    id: str


@dataclass(frozen=True, slots=True)
class SubscriptionRecord:
    """A subscription. `positions` has the states, by JMAP account, that have been pushed."""

    id: str
    credential: PushCredential
    device_client_id: str
    url: str = field(repr=False)
    keys: dict[str, str] | None = field(repr=False)
    verification_code: str = field(repr=False)
    server_key: str
    types: list[str] | None
    expire_time_ms: int
    is_verified: bool = False
    claim: str = ""
    positions: dict[str, list[str]] = field(default_factory=dict)
    # A gateway of release 0.8.0 drops this member, which is safe because new topics are then used.
    topics: list[PushTopic] = field(default_factory=list)
    due_time_ms: int = 0
    etag: str | None = None

    @classmethod
    def parse(cls, document: Document) -> SubscriptionRecord | None:
        """Return the subscription in a document, or None if it is malformed."""
        try:
            members = json.loads(document.content)
            members["credential"] = PushCredential(*members["credential"])
            members["topics"] = [PushTopic(**each) for each in members.get("topics", ())]
            known = {name: members[name] for name in cls.__dataclass_fields__ if name in members}
            return cls(**known, due_time_ms=document.due_time_ms, etag=document.etag)
        except ValueError, TypeError, KeyError:
            return None

    def build_change(self) -> PutDocument:
        """Return the change that stores the subscription, unless another has come in between."""
        members = asdict(self)
        del members["due_time_ms"], members["etag"]
        expire_time_ms = self.expire_time_ms
        if not self.is_verified:
            expire_time_ms = min(expire_time_ms, now_ms() + VERIFICATION_TIMEOUT_S * 1000)
        return PutDocument(
            PREFIX + self.id,
            json.dumps(members).encode(),
            expire_time_ms=expire_time_ms,
            due_time_ms=self.due_time_ms,
            if_etag=self.etag,
            if_absent=self.etag is None,
        )


class SubscriptionStore:
    """The subscriptions of one incarnation of an account. The methods raise MailraftError."""

    def __init__(self, client: AsyncClient, account_id: str, incarnation: str) -> None:
        self._client = client.for_incarnation(account_id, incarnation)
        self._account_id = account_id
        self._incarnation = incarnation

    async def read(self, subscription_id: str, server_key: str) -> SubscriptionRecord | None:
        """Return a subscription, unless it has ended."""
        document = await self._read_document(PREFIX + subscription_id)
        valid = await self._remove_ended([document] if document else [], server_key)
        return valid[0] if valid else None

    async def read_all(self, server_key: str) -> list[SubscriptionRecord]:
        """Return the subscriptions of all credentials that have not ended."""
        listing = self._client.list_documents(
            self._account_id, PREFIX, with_content=True, consistency=Consistency.LEASE
        )
        return await self._remove_ended([each async for each in listing], server_key)

    async def create(self, record: SubscriptionRecord) -> None:
        """Store a new subscription within the limits. Raises EtagMismatchError after a race."""
        # Every creation changes this document, so it also guards the count that is read after it.
        counter = await self._read_document(_CREATIONS_DOCUMENT)
        if len(await self.read_all(record.server_key)) >= SUBSCRIPTIONS_MAX:
            raise errors.LimitReachedError(f"a user can have {SUBSCRIPTIONS_MAX} subscriptions")
        count = int(counter.content) if counter else 0
        if count >= CREATIONS_PER_HOUR_MAX:
            raise errors.RateLimitedError(f"a user can create {count} subscriptions in an hour")
        counting = PutDocument(
            _CREATIONS_DOCUMENT,
            b"%d" % (count + 1),
            expire_time_ms=counter.expire_time_ms if counter else now_ms() + _HOUR_MS,
            if_etag=counter.etag if counter else None,
            if_absent=counter is None,
        )
        await self._write(record.build_change(), counting)

    async def update(self, record: SubscriptionRecord) -> SubscriptionRecord:
        """Store a changed subscription. Raises EtagMismatchError if it has changed meanwhile."""
        return replace(record, etag=await self._write(record.build_change()))

    async def delete(self, subscription_id: str) -> None:
        """Delete a subscription, if it exists."""
        await self._write(DeleteDocument(PREFIX + subscription_id))

    async def _remove_ended(
        self, documents: list[Document], server_key: str
    ) -> list[SubscriptionRecord]:
        """Delete the subscriptions whose credential or VAPID key is gone, and return the others."""
        records = [each for each in map(SubscriptionRecord.parse, documents) if each]
        if not records:
            return []
        state = await self._client.get_login_state(self._account_id)
        valid = []
        for each in records:
            is_revoked = each.credential.is_revoked(self._incarnation, state)
            if is_revoked or each.server_key != server_key:  # RFC 9749 requires the second.
                await self.delete(each.id)
            elif each.expire_time_ms > now_ms():
                valid.append(each)
        return valid

    async def _read_document(self, name: str) -> Document | None:
        found = await self._client.get_documents(
            self._account_id, [name], consistency=Consistency.LEASE
        )
        return found.get(name)

    async def _write(self, *changes: PutDocument | DeleteDocument) -> str:
        return await write_once(self._client.write_documents, self._account_id, changes)
