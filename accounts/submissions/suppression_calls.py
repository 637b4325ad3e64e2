"""Reads and changes a suppression list with the rights of a principal."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from mailraft.accounts.submissions import records, suppressions
from mailraft.accounts.submissions.access import AccountAccess, call_store
from mailraft.accounts.submissions.preparing import parse_envelope_address
from mailraft.accounts.submissions.suppressions import SuppressedAddress, SuppressionCause
from mailraft.client import (
    AsyncClient,
    DeleteDocument,
    DocumentChange,
    MailboxRole,
    PutDocument,
    errors,
)
from mailraft.client.documents import build_changes
from mailraft.mime.compose.header import ComposeError
from mailraft.v1 import common_pb2, document_pb2
from mailraft.v1 import submission_pb2 as pb
from mailraft.wire.addresses import MailAddress
from mailraft.wire.request_ids import check_request_id
from mailraft.wire.submissions import (
    SUPPRESSED_PREFIX,
    SUPPRESSION_SWITCH,
    SUPPRESSIONS_PER_CALL_MAX,
)

_ADDRESS_MAX_CHARS: Final = 1_000  # A longer text is not even parsed.


async def get_list(
    client: AsyncClient, request: pb.GetSuppressionListRequest
) -> pb.GetSuppressionListResponse:
    """Return whether a list is on, its size, and the entries of some addresses."""
    addresses = _parse_addresses("emails", request.emails)
    access = await _open(client, request.account_id, request.read_options)
    response = pb.GetSuppressionListResponse(state=access.state, served=access.served)
    response.list.enabled = suppressions.is_enabled(access.account)
    response.list.size = suppressions.count_entries(access.account)
    if addresses:
        found = await suppressions.find_entries(access.store, access.account_id, addresses)
        for address, entry in found.items():
            response.list.matches.append(_format_entry(replace(entry, address=address)))
    return response


async def list_entries(
    client: AsyncClient, request: pb.ListSuppressionsRequest
) -> pb.ListSuppressionsResponse:
    """Return one page of a list."""
    access = await _open(client, request.account_id, request.read_options)
    listing = document_pb2.ListDocumentsRequest(
        account_id=access.account_id,
        prefix=SUPPRESSED_PREFIX,
        with_content=True,
        page_size=min(request.page_size or SUPPRESSIONS_PER_CALL_MAX, SUPPRESSIONS_PER_CALL_MAX),
        page_token=request.page_token,
    )
    listing.read_options.consistency = common_pb2.CONSISTENCY_SESSION
    listing.read_options.min_state = access.state
    listing.read_options.incarnation = access.account.incarnation
    page = await call_store(access.store, listing)
    return pb.ListSuppressionsResponse(
        state=page.state,
        served=access.served,
        suppressions=[_format_entry(SuppressedAddress.decode(each)) for each in page.documents],
        next_page_token=page.next_page_token,
    )


async def update_list(
    client: AsyncClient, request: pb.UpdateSuppressionListRequest
) -> pb.UpdateSuppressionListResponse:
    """Turn a list on or off, and add and remove addresses, in one write."""
    changes = plan_update(request)
    access = await _open(client, request.account_id, request.write_options)
    await access.check_in_use()
    if not await access.has_send_as():
        raise errors.RightsMissingError("the principal lacks send_as in this account")
    write = document_pb2.WriteDocumentsRequest(
        account_id=access.account_id,
        request_id=request.request_id,
        write_options=await access.build_write_options(request.write_options),
        changes=build_changes(changes),
    )
    written = await call_store(access.store, write)
    return pb.UpdateSuppressionListResponse(state=written.state, served=written.served)


def plan_update(request: pb.UpdateSuppressionListRequest) -> list[DocumentChange]:
    """Return the changes of a request, or raise BadFieldError.

    They depend only on the request, so that the shard recognizes a retry through any gateway.
    """
    check_request_id(request.request_id)
    if len(request.add) + len(request.remove) > SUPPRESSIONS_PER_CALL_MAX:
        problem = f"must have at most {SUPPRESSIONS_PER_CALL_MAX} addresses together with `remove`"
        raise errors.BadFieldError(fields={"add": problem})
    template = SuppressedAddress(
        address="",
        reason=SuppressionCause.MANUAL,
        time_ms=int.from_bytes(request.request_id[:6]),
        detail=records.shorten_detail(request.detail),
    )
    changes: dict[str, DocumentChange] = {}
    for address in _parse_addresses("add", request.add):
        local_part, domain = MailAddress.parse(address)
        if local_part == "*" or "*" in domain:
            problem = f"has {address!r}, but the list takes only single addresses, not wildcards"
            raise errors.BadFieldError(fields={"add": problem})
        put = replace(template, address=address).build_put()
        changes.setdefault(put.name, put)
    for address in _parse_addresses("remove", request.remove):
        name = suppressions.format_name(address)
        if isinstance(changes.get(name), PutDocument):
            raise errors.BadFieldError(fields={"remove": f"has {address!r}, which is also added"})
        changes[name] = DeleteDocument(name)
    if request.HasField("enabled"):
        switch = PutDocument if request.enabled else DeleteDocument
        changes[SUPPRESSION_SWITCH] = switch(SUPPRESSION_SWITCH)
    return list(changes.values())


async def _open(
    client: AsyncClient, account_id: str, options: common_pb2.ReadOptions | common_pb2.WriteOptions
) -> AccountAccess:
    access = await AccountAccess.open(client, account_id, options)
    # The list names recipients of the account's mail, including those of Bcc.
    if not await access.has_right(MailboxRole.SENT, "r"):
        raise errors.RightsMissingError('the principal lacks the right "r" in the mailbox Sent')
    return access


def _parse_addresses(field: str, texts: Sequence[str]) -> list[str]:
    """Return addresses in the form that they have in an envelope, or raise BadFieldError."""
    try:
        if len(texts) > SUPPRESSIONS_PER_CALL_MAX:
            raise ComposeError(field, f"must have at most {SUPPRESSIONS_PER_CALL_MAX} addresses")
        return [_parse_address(field, each) for each in texts]
    except ComposeError as error:
        raise errors.BadFieldError(fields={field: error.problem}) from None


def _parse_address(field: str, text: str) -> str:
    if len(text) > _ADDRESS_MAX_CHARS:
        raise ComposeError(field, f"has an address of more than {_ADDRESS_MAX_CHARS} characters")
    address = parse_envelope_address(field, text)
    if not MailAddress.parse(address).domain:
        raise ComposeError(field, f"has {text[:100]!r}, which lacks a domain")
    return address


def _format_entry(entry: SuppressedAddress) -> pb.Suppression:
    return pb.Suppression(
        email=entry.address,
        reason=pb.SuppressionReason.Value(f"SUPPRESSION_REASON_{entry.reason.name}"),
        created_time_ms=entry.time_ms,
        submission_id=entry.submission_id,
        status_code=entry.status_code,
        detail=entry.detail,
    )
