"""Reads and changes the out-of-office reply of an account.

The callers are the account's user, its admins, and the users with the right `a` in the whole
account, such as the members of a team. Those users could also edit its Sieve scripts.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import date, datetime, time, timedelta
from typing import Final, NamedTuple

from mailraft.accounts.addresses.directory import keeps_copy
from mailraft.accounts.addresses.rename_intents import CopyMark
from mailraft.accounts.administration.context import AdminContext, check_etag, is_storable
from mailraft.accounts.administration.errors import (
    InvalidValueError,
    NotPermittedError,
    StateConflictError,
)
from mailraft.accounts.domains.stages import is_served_here
from mailraft.accounts.logins.gateway_sessions import read_delivery_capabilities
from mailraft.accounts.queue.entries import now_ms
from mailraft.accounts.renaming.intents import read_account
from mailraft.accounts.retry import write_once
from mailraft.accounts.scripts.out_of_office import (
    COLLECTION,
    DOCUMENT,
    OutOfOfficeReply,
    ReplyState,
)
from mailraft.accounts.shares.received import ShareFinder
from mailraft.accounts.shares.reports import list_received
from mailraft.client import AsyncClient, Consistency, PutDocument, errors
from mailraft.common import dates
from mailraft.v1.account_pb2 import Account
from mailraft.v1.cluster_pb2 import GetDeliveryCapabilitiesResponse
from mailraft.wire import feature_levels, limits
from mailraft.wire.name_search import is_hidden

SUBJECT_MAX_CHARS: Final = 200
BODY_MAX_CHARS: Final = 10_000
_GATEWAYS_TIMEOUT_S: Final = 3.0
_ATTEMPTS_MAX: Final = 10
_ABSENT_ETAG: Final = "absent"
_FORBIDDEN: Final = re.compile("[\x00-\x08\x0b-\x1f\x7f\ud800-\udfff]")


@dataclass(frozen=True, slots=True)
class ReplyChange:
    """New values for a reply, as people type them. None keeps a value, and "" removes it."""

    is_enabled: bool | None = None
    subject: str | None = None
    text_body: str | None = None
    html_body: str | None = None
    first_day: str | None = None
    last_day: str | None = None
    time_zone: str | None = None


class ReplyStatus(NamedTuple):
    """A reply and its state. Each of the `warnings` is a reason why it may not be sent."""

    account: Account
    reply: OutOfOfficeReply
    state: ReplyState
    summary: str
    warnings: list[str]
    etag: str


class _StoredReply(NamedTuple):
    """The record of an account. With an etag and without a reply, the document is damaged."""

    reply: OutOfOfficeReply | None = None
    etag: str | None = None


async def get_reply(context: AdminContext, account_id: str) -> ReplyStatus:
    """Return the reply of an account, which is off if it has never been set."""
    account, client = await _open_account(context, account_id, is_change=False)
    # Nodes of 0.6.0 do not let the web process ask for the document.
    has_record = COLLECTION in account.document_collections
    stored = await _read(client, account) if has_record else _StoredReply()
    gateways = await _survey_gateways(context.client)
    reply = stored.reply or _build_default(gateways)
    status = _build_status(context, account, reply, stored.etag, gateways)
    if stored.etag and stored.reply is None:
        status.warnings.append("the stored reply is damaged and is not sent; save it again")
    return status


async def change_reply(
    context: AdminContext,
    account_id: str,
    change: ReplyChange,
    *,
    etag: str = "",
    dry_run: bool = False,
) -> ReplyStatus:
    """Change the reply of an account, and return its new status. No Sieve script is affected."""
    account, client = await _open_account(context, account_id, is_change=True)
    if is_hidden(account.account_id):
        raise StateConflictError(f"{account.account_id} receives no mail")
    if (await context.client.capabilities()).feature_level < feature_levels.OUT_OF_OFFICE:
        raise StateConflictError(
            "out-of-office replies are available once the administrator has completed the upgrade "
            "with `mailraft upgrade finalize`"
        )
    gateways = await _survey_gateways(context.client)
    default = _build_default(gateways)
    request_id = context.request_id
    for _ in range(_ATTEMPTS_MAX):
        stored = await _read(client, account)
        if request_id and await context.client.wait_committed(account.account_id, request_id):
            return await get_reply(context, account_id)  # A retry must not undo a later change.
        check_etag(stored.etag or _ABSENT_ETAG, etag)
        reply = _apply(change, stored.reply or default)
        # Delivery is cheapest for an account without the record.
        is_unchanged = reply == (stored.reply if stored.etag else default)
        if dry_run or is_unchanged:
            return _build_status(context, account, reply, stored.etag, gateways)
        put = PutDocument(DOCUMENT, reply.encode(), if_etag=stored.etag, if_absent=not stored.etag)
        with suppress(errors.EtagMismatchError):
            new_etag = await write_once(
                client.write_documents, account.account_id, [put], request_id=request_id
            )
            return _build_status(context, account, reply, new_etag, gateways)
    raise errors.OverloadedError("the out-of-office reply keeps changing; retry later")


async def list_delegating_accounts(context: AdminContext) -> list[str]:
    """Return the teams and other accounts whose replies the user's rights allow to change."""
    grants = await list_received(context.client, context.user) if context.user else []
    return sorted({each.owner for each in grants if not each.mailbox and "a" in each.rights})


async def _open_account(
    context: AdminContext, name: str, *, is_change: bool
) -> tuple[Account, AsyncClient]:
    """Return an account, and a client with the caller's access to its reply."""
    find = context.find_changeable_account if is_change else context.find_account
    try:
        account = await find(name, allow_own=True)
    except errors.AccountNotFoundError, NotPermittedError:
        if delegated := await _open_as_delegate(context, name):
            return delegated
        raise
    return account, context.bind_client(account)


async def _open_as_delegate(context: AdminContext, name: str) -> tuple[Account, AsyncClient] | None:
    user = context.user
    if user is None or not is_storable(name, limits.ACCOUNT_ID_MAX_BYTES) or is_hidden(name):
        return None
    owner = await read_account(context.client, name)
    if owner is None or not owner.grants or owner.disabled or CopyMark.read(owner):
        return None
    shares = ShareFinder(context.client).for_user(user.account_id, user.incarnation)
    # The node checks the right again when it applies a write of this client.
    client = context.bind_client(owner).for_principal(await shares.get_principal())
    granted = await client.get_my_rights(name, consistency=Consistency.LINEARIZABLE)
    return (owner, client) if "a" in granted.rights else None


async def _read(client: AsyncClient, account: Account) -> _StoredReply:
    documents = await client.get_documents(
        account.account_id, [DOCUMENT], consistency=Consistency.LINEARIZABLE
    )
    if (document := documents.get(DOCUMENT)) is None:
        return _StoredReply()
    try:
        return _StoredReply(OutOfOfficeReply.decode(document.content), document.etag)
    except ValueError:
        return _StoredReply(None, document.etag)


def _apply(change: ReplyChange, old: OutOfOfficeReply) -> OutOfOfficeReply:
    """Return a reply with the changed values. Raises InvalidValueError."""
    text_body = parse_text(change.text_body, old.text_body, "text_body", BODY_MAX_CHARS)
    # Most senders would still see the old HTML after a change of the text alone.
    old_html = old.html_body if text_body == old.text_body else ""
    reply = replace(
        _apply_days(change, old),
        is_enabled=old.is_enabled if change.is_enabled is None else change.is_enabled,
        subject=parse_text(change.subject, old.subject, "subject", SUBJECT_MAX_CHARS),
        text_body=text_body,
        html_body=parse_text(change.html_body, old_html, "html_body", BODY_MAX_CHARS),
    )
    if change.subject and "\n" in reply.subject:
        raise InvalidValueError("the subject must be one line", "subject")
    if not reply.is_enabled:
        return reply
    if not reply.text_body and not reply.html_body:
        raise InvalidValueError("the reply needs a text", "text_body")
    if reply.last_day and reply.get_state(now_ms()) == "ended":
        day = dates.format_day(reply.last_day)
        raise InvalidValueError(f"the last day, {day}, is over in {reply.time_zone}", "last_day")
    if reply.first_day and reply.last_day and reply.last_day < reply.first_day:
        raise InvalidValueError("the last day is before the first day", "last_day")
    return reply


def _apply_days(change: ReplyChange, old: OutOfOfficeReply) -> OutOfOfficeReply:
    """Return a reply with the changed period. In a new time zone, the days stay the same."""
    reply = old
    if change.time_zone not in (None, old.time_zone):
        with _attribute_value_errors("time_zone"):
            reply = replace(old, time_zone=dates.parse_time_zone(change.time_zone or ""))
    today = reply.get_day(now_ms())
    first_day = _parse_day(change.first_day, old.first_day, "first_day", today)
    last_day = _parse_day(change.last_day, old.last_day, "last_day", today)
    if (first_day, last_day, reply.time_zone) == (old.first_day, old.last_day, old.time_zone):
        return old  # The record can hold times other than midnight.
    zone = dates.load_time_zone(reply.time_zone)

    def compute_start_ms(day: date) -> int:
        return round(datetime.combine(day, time(), zone).timestamp()) * 1000

    return replace(
        reply,
        time_zone=str(zone),
        from_time_ms=compute_start_ms(first_day) if first_day else None,
        to_time_ms=compute_start_ms(last_day + timedelta(days=1)) if last_day else None,
    )


def _parse_day(typed: str | None, old: date | None, field: str, today: date) -> date | None:
    if typed is None:
        return old
    with _attribute_value_errors(field):
        return dates.parse_day(typed, today) if typed.strip() else None


def parse_text(typed: str | None, old: str, field: str, max_chars: int) -> str:
    """Return a new subject or body, or the old one for None. Raises InvalidValueError."""
    if typed is None:
        return old
    text = re.sub(r"\r\n?", "\n", typed).strip()
    noun = "subject" if field == "subject" else "text"
    if len(text) > max_chars:
        raise InvalidValueError(f"the {noun} can have at most {max_chars:,} characters", field)
    if _FORBIDDEN.search(text):
        raise InvalidValueError(f"the {noun} has a control character, or is not UTF-8", field)
    return text


@contextmanager
def _attribute_value_errors(field: str) -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise InvalidValueError(str(error), field) from None


async def _survey_gateways(client: AsyncClient) -> GetDeliveryCapabilitiesResponse | None:
    """Return how the running gateways deliver mail, or None if that cannot be read."""
    try:
        return await read_delivery_capabilities(client, _GATEWAYS_TIMEOUT_S)
    except errors.MailraftError:
        return None


def _build_default(gateways: GetDeliveryCapabilitiesResponse | None) -> OutOfOfficeReply:
    """Return the reply of an account that has none, in the time zone of the gateways."""
    zones = {each.time_zone for each in gateways.settings if each.has_lmtp} if gateways else set()
    return OutOfOfficeReply(time_zone=zones.pop() if len(zones) == 1 else "UTC")


def _build_status(
    context: AdminContext,
    account: Account,
    reply: OutOfOfficeReply,
    etag: str | None,
    gateways: GetDeliveryCapabilitiesResponse | None,
) -> ReplyStatus:
    time_ms = now_ms()
    is_pending = reply.is_pending(time_ms)
    warnings = list(_find_obstacles(context, account, gateways)) if is_pending else []
    state = reply.get_state(time_ms)
    return ReplyStatus(
        account, reply, state, reply.describe(time_ms), warnings, etag or _ABSENT_ETAG
    )


def _find_obstacles(
    context: AdminContext, account: Account, gateways: GetDeliveryCapabilitiesResponse | None
) -> Iterator[str]:
    if context.domain_table.is_account_suspended(account.account_id):
        yield "no reply is sent while the domain of the account is suspended"
    if not is_served_here(context.domain_table, account):
        yield "this reply is not sent yet, because the account has not moved from the old server"
    if not keeps_copy(account):
        yield "no reply is sent while the account forwards its mail without keeping a copy"
    quota = account.quota
    if (
        0 < quota.max_bytes <= account.usage.bytes
        or 0 < quota.max_messages <= account.usage.messages
    ):
        yield "the account is full, and a message is answered only once it can be delivered"
    if gateways is None:
        yield "the gateways could not be listed, so it is unknown whether they can send replies"
        return
    can_send = [each.has_smtp_relay for each in gateways.settings if each.has_lmtp]
    if gateways.has_older_gateway:
        yield "a gateway sends no replies until the administrator has upgraded it"
    elif not can_send:
        yield "no reply is sent at present, because no gateway that receives mail is running"
    if not all(can_send):
        effect = "some replies are not sent" if any(can_send) else "no reply is sent"
        yield f"{effect} until the administrator has set smtp_relay on all gateways"
