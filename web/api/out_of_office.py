"""The operations on the out-of-office reply of an account."""

from __future__ import annotations

from datetime import date
from typing import Annotated, Final

from pydantic import Field

from mailraft.accounts.administration import out_of_office
from mailraft.accounts.scripts.out_of_office import ReplyState
from mailraft.web.api.operations import ApiCall, ApiResult, OperationGroup
from mailraft.web.api.requests import RequestModel
from mailraft.web.api.resources import ResourceModel

OPERATIONS: Final = OperationGroup("Accounts")
_PATH: Final = "/accounts/{account}/out-of-office"
_Body = Annotated[str, Field(max_length=out_of_office.BODY_MAX_CHARS)]


class OutOfOfficeUpdate(RequestModel):
    """Changes to an out-of-office reply. A missing or null member is unchanged."""

    enabled: bool | None = Field(default=None, examples=[True])
    """Whether mail is answered from the first day through the last day."""
    subject: str | None = Field(default=None, max_length=out_of_office.SUBJECT_MAX_CHARS)
    """If this is empty, the subject is `Auto:` and the subject of the message."""
    text_body: _Body | None = Field(default=None, examples=["I am away."])
    """The plain text. A new text without a new `html_body` removes the HTML."""
    html_body: _Body | None = None
    """An alternative to the text in HTML."""
    first_day: str | None = Field(default=None, max_length=64, examples=["2030-12-24"])
    """The first day, or an empty string to start at once."""
    last_day: str | None = Field(default=None, max_length=64, examples=["2030-12-31"])
    """The last day, inclusive, or an empty string for no end."""
    time_zone: str | None = Field(default=None, max_length=64, examples=["Europe/Berlin"])
    """The time zone of both days. At first, it is the `sieve_time_zone` of the gateways."""


class OutOfOfficeResource(ResourceModel):
    """The automatic reply of a user or of a team mailbox."""

    enabled: bool
    """Whether mail is answered from the first day through the last day."""
    state: ReplyState
    """The present state. Only an active reply is sent."""
    subject: str
    """If this is empty, the subject is `Auto:` and the subject of the message."""
    text_body: str
    """The plain text."""
    html_body: str
    """An alternative to the text in HTML, or an empty string."""
    first_day: date | None
    """The first day, or null if the reply starts at once."""
    last_day: date | None
    """The last day, inclusive, or null if the reply has no end."""
    time_zone: str = Field(examples=["Europe/Berlin"])
    """The time zone of both days."""
    warnings: list[str]
    """The reasons why the reply may not be sent, such as a gateway without a relay."""


@OPERATIONS.add("GET", _PATH, has_etag=True)
async def get_out_of_office(call: ApiCall) -> ApiResult[OutOfOfficeResource]:
    """Get the out-of-office reply of an account."""
    return _describe(await out_of_office.get_reply(call.admin, call.path["account"]))


@OPERATIONS.add("PATCH", _PATH, has_etag=True)
async def update_out_of_office(
    call: ApiCall, body: OutOfOfficeUpdate
) -> ApiResult[OutOfOfficeResource]:
    """Change the out-of-office reply of an account, or turn it on or off.

    The Sieve scripts of the account are not changed, and still run. Check `warnings` in the result.
    """
    change = out_of_office.ReplyChange(body.enabled, **body.model_dump(exclude={"enabled"}))
    etag = "" if call.if_match is None else call.match((await get_out_of_office(call)).etag)
    status = await out_of_office.change_reply(call.admin, call.path["account"], change, etag=etag)
    return _describe(status)


def _describe(status: out_of_office.ReplyStatus) -> ApiResult[OutOfOfficeResource]:
    reply = status.reply
    resource = OutOfOfficeResource(
        enabled=reply.is_enabled,
        state=status.state,
        subject=reply.subject,
        text_body=reply.text_body,
        html_body=reply.html_body,
        first_day=reply.first_day,
        last_day=reply.last_day,
        time_zone=reply.time_zone,
        warnings=status.warnings,
    )
    return ApiResult(resource, status.etag)
