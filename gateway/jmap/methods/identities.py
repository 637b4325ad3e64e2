"""The data type Identity (RFC 8621 section 6).

Each address of a user is an Identity, which has a document only once it has been edited. A client
can create further ones for any address from which the user may send. The Identity of an address has
the personal name of its account, unless the user has given it another name.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from mailraft.accounts.conflicts import retry_on_conflict
from mailraft.accounts.domains.suspension import DomainSuspendedError
from mailraft.accounts.identities import CREATED_ID_PREFIX, PREFIX, derive_identity_id
from mailraft.accounts.submissions.records import SubmissionRecord
from mailraft.accounts.submissions.senders import SenderRules
from mailraft.client import Consistency, DeleteDocument, PutDocument, errors
from mailraft.gateway.jmap.core.errors import SetError, invalid_property
from mailraft.gateway.jmap.core.history import ChangedIds, TypeHistory
from mailraft.gateway.jmap.core.values import JsonMembers, JsonObject, encode_json, hash_json
from mailraft.gateway.jmap.core.writing import SinglyWrittenType, object_not_found
from mailraft.gateway.jmap.message.fields import is_address, parse_addresses
from mailraft.v1 import common_pb2, document_pb2

CREATED_MAX: Final = 100
DOCUMENT_MAX_BYTES: Final = 64 * 1024
_TEXTS: Final = ("name", "textSignature", "htmlSignature")
_ADDRESS_LISTS: Final = ("replyTo", "bcc")


class IdentityType(SinglyWrittenType):
    """The Identities with which the user can send the mail of an account."""

    mutable_properties = (*_TEXTS, *_ADDRESS_LISTS)
    properties = ("id", "email", *mutable_properties, "mayDelete")

    async def open_history(self) -> TypeHistory:
        senders = await self.call.context.user.list_senders(self.account.entry)
        digest = hash_json([sorted(senders.items()), self._may_edit])
        return TypeHistory(self.account, common_pb2.OBJECT_TYPE_DOCUMENT, PREFIX, digest)

    async def read(
        self, ids: Sequence[str] | None, properties: Sequence[str]
    ) -> tuple[str, list[JsonObject]]:
        history = await self.open_history()
        senders = await self.call.context.user.list_senders(self.account.entry)
        names = {derive_identity_id(address): name for address, name in senders.items()}
        found = {derive_identity_id(each): _parse({"email": each}) for each in senders}
        request = document_pb2.ListDocumentsRequest(prefix=PREFIX, with_content=True)
        token = ""
        async for page in self.account.read_pages(request, as_owner=True):
            token = token or page.state
            for document in page.documents:
                key = document.name.removeprefix(PREFIX)
                if (key in found or key.startswith(CREATED_ID_PREFIX)) and (
                    stored := _decode(document)
                ):
                    found[key] = stored
        for key, name in names.items():
            found[key]["name"] = found[key]["name"] or name
        return history.format_state(token), [self._describe(*each) for each in found.items()]

    async def list_changes(self, state: str, page_size: int) -> ChangedIds:
        page = await super().list_changes(state, page_size)
        # The Identity of an address exists with and without its document.
        for ids in (page.created, page.destroyed):
            page.updated += [each for each in ids if not each.startswith(CREATED_ID_PREFIX)]
            ids[:] = [each for each in ids if each.startswith(CREATED_ID_PREFIX)]
        return page

    async def create(self, given: JsonMembers) -> JsonObject:
        self._require_right()
        given.allow_only(("email", *self.mutable_properties))
        stored = _parse(given.values)
        await self._check_sender(stored["email"])
        names = self.account.store.list_documents(
            self.account.name, PREFIX + CREATED_ID_PREFIX, consistency=Consistency.LEASE
        )
        if len([each async for each in names]) >= CREATED_MAX:
            raise SetError("overQuota", f"at most {CREATED_MAX} identities can be created")
        key = CREATED_ID_PREFIX + secrets.token_hex(12)
        await self._put(key, stored, None)
        return self._describe(key, stored)

    async def update(self, current: JsonObject, changes: JsonMembers) -> JsonObject:
        self._require_right()
        return await retry_on_conflict("the identity", partial(self._merge, current, changes))

    async def destroy(self, current: JsonObject) -> None:
        self._require_right()
        if not current["mayDelete"]:
            raise SetError(
                "forbidden", "the identity exists as long as the account has its address"
            )
        await self.writes.write_document(DeleteDocument(PREFIX + current["id"]), as_owner=True)

    @property
    def _may_edit(self) -> bool:
        return "a" in self.account.entry.rights

    def _require_right(self) -> None:
        # With a Bcc or a Reply-To, a delegate could divert the mail that others write.
        if not self._may_edit:
            raise SetError("forbidden", 'this needs the right "a" in the whole account')

    def _describe(self, key: str, stored: JsonObject) -> JsonObject:
        return {
            "id": key,
            **stored,
            "mayDelete": self._may_edit and key.startswith(CREATED_ID_PREFIX),
        }

    async def _check_sender(self, address: str) -> None:
        if not is_address(address):
            raise invalid_property("email", "is not an address")
        delegate = self.account.delegate
        record = SubmissionRecord(
            submission_id="",
            sender=address,
            recipients=(),
            delegate_id=delegate.account_id if delegate else "",
        )
        rules = SenderRules(self.account.store, self.call.context.user.services.addresses)
        try:
            await rules.check_record(self.account.name, record)
        except errors.SenderNotAllowedError, DomainSuspendedError:
            raise SetError("forbiddenFrom", f"the user may not send from {address}") from None

    async def _merge(self, current: JsonObject, changes: JsonMembers) -> JsonObject:
        key = current["id"]
        request = document_pb2.GetDocumentsRequest(names=[PREFIX + key])
        documents = (await self.account.read(request, as_owner=True)).documents
        if not documents and key.startswith(CREATED_ID_PREFIX):
            raise object_not_found()
        document = documents[0] if documents else document_pb2.Document()
        stored = _parse((_decode(document) or current) | changes.values)
        personal_name = await self._find_personal_name(key)
        # A stored copy of the personal name would not follow its later changes.
        if stored["name"] == personal_name:
            stored["name"] = ""
        await self._put(key, stored, document.etag or None)
        return stored | {"name": stored["name"] or personal_name}

    async def _find_personal_name(self, key: str) -> str:
        senders = await self.call.context.user.list_senders(self.account.entry)
        names = (name for address, name in senders.items() if derive_identity_id(address) == key)
        return next(names, "")

    async def _put(self, key: str, stored: JsonObject, etag: str | None) -> None:
        content = encode_json(stored)
        if len(content) > DOCUMENT_MAX_BYTES:
            raise SetError("tooLarge", f"an identity can have at most {DOCUMENT_MAX_BYTES} bytes")
        put = PutDocument(PREFIX + key, content, if_etag=etag, if_absent=etag is None)
        await self.writes.write_document(put, as_owner=True)


def _parse(values: JsonObject) -> JsonObject:
    given = JsonMembers(values)
    stored: JsonObject = {"email": given.require("email", str)}
    for name in _TEXTS:
        stored[name] = given.get(name, str) or ""
    for name in _ADDRESS_LISTS:
        listed = [
            {"name": e.name or None, "email": e.address} for e in parse_addresses(given, name)
        ]
        stored[name] = None if values.get(name) is None else listed
    return stored


def _decode(document: document_pb2.Document) -> JsonObject | None:
    """Return a stored Identity, or None if another program has written an invalid document."""
    with suppress(ValueError, RecursionError, SetError):
        values = json.loads(document.content[:DOCUMENT_MAX_BYTES])
        if isinstance(values, dict):
            return _parse(values)
    return None
