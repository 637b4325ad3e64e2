"""The data type VacationResponse, which is the out-of-office reply (RFC 8621 section 8)."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

from mailraft.accounts.administration import out_of_office as rules
from mailraft.accounts.administration.errors import InvalidValueError
from mailraft.accounts.conflicts import retry_on_conflict
from mailraft.accounts.scripts.out_of_office import COLLECTION, DOCUMENT, OutOfOfficeReply
from mailraft.client import PutDocument
from mailraft.gateway.jmap.core.errors import SetError, invalid_property
from mailraft.gateway.jmap.core.history import TypeHistory
from mailraft.gateway.jmap.core.values import JsonMembers, JsonObject, format_utc_date
from mailraft.gateway.jmap.core.writing import SinglyWrittenType
from mailraft.v1 import common_pb2, document_pb2

PREFIX: Final = f"{COLLECTION}/"
_FIELDS: Final = {
    "isEnabled": "is_enabled",
    "fromDate": "from_time_ms",
    "toDate": "to_time_ms",
    "subject": "subject",
    "textBody": "text_body",
    "htmlBody": "html_body",
}
_YEAR_3000_MS: Final = 32_503_680_000_000


class VacationType(SinglyWrittenType):
    """The only VacationResponse of an account."""

    mutable_properties = tuple(_FIELDS)
    properties = ("id", *_FIELDS)

    async def open_history(self) -> TypeHistory:
        return TypeHistory(self.account, common_pb2.OBJECT_TYPE_DOCUMENT, PREFIX)

    async def read(
        self, ids: Sequence[str] | None, properties: Sequence[str]
    ) -> tuple[str, list[JsonObject]]:
        state, reply, _ = await self._read_reply()
        return state, [_describe(reply)]

    async def create(self, given: JsonMembers) -> JsonObject:
        raise SetError("singleton", "an account has exactly one VacationResponse")

    async def destroy(self, current: JsonObject) -> None:
        raise SetError("singleton", "an account has exactly one VacationResponse")

    async def update(self, current: JsonObject, changes: JsonMembers) -> JsonObject:
        values = {_FIELDS[name]: _parse(changes, name) for name in changes.values}
        return await retry_on_conflict("the out-of-office reply", partial(self._merge, values))

    async def _merge(self, values: dict[str, Any]) -> JsonObject:
        _, old, etag = await self._read_reply()
        reply = replace(old, **values)
        put = PutDocument(DOCUMENT, reply.encode(), if_etag=etag, if_absent=etag is None)
        await self.writes.write_document(put)
        return _describe(reply)

    async def _read_reply(self) -> tuple[str, OutOfOfficeReply, str | None]:
        """Return the state, the reply and the etag of its document."""
        response = await self.account.read(document_pb2.GetDocumentsRequest(names=[DOCUMENT]))
        reply = OutOfOfficeReply(time_zone=self.call.context.user.services.time_zone)
        if not response.documents:
            return response.state, reply, None
        with suppress(ValueError):  # A damaged reply is not sent either.
            reply = OutOfOfficeReply.decode(response.documents[0].content)
        return response.state, reply, response.documents[0].etag


def _parse(changes: JsonMembers, name: str) -> bool | int | str | None:
    if name == "isEnabled":
        return changes.require(name, bool)
    if name in ("fromDate", "toDate"):
        time_ms = changes.get_time_ms(name)
        return None if time_ms is None else min(max(time_ms, 1), _YEAR_3000_MS)
    max_chars = rules.SUBJECT_MAX_CHARS if name == "subject" else rules.BODY_MAX_CHARS
    try:
        text = rules.parse_text(changes.get(name, str), "", _FIELDS[name], max_chars)
    except InvalidValueError as error:
        raise invalid_property(name, f"is invalid: {error.message}") from None
    if name == "subject" and "\n" in text:
        raise invalid_property(name, "must be one line")
    return text


def _describe(reply: OutOfOfficeReply) -> JsonObject:
    return {
        "id": "singleton",
        "isEnabled": reply.is_enabled,
        "fromDate": format_utc_date(reply.from_time_ms) if reply.from_time_ms else None,
        "toDate": format_utc_date(reply.to_time_ms) if reply.to_time_ms else None,
        "subject": reply.subject or None,
        "textBody": reply.text_body or None,
        "htmlBody": reply.html_body or None,
    }
