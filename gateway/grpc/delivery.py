"""Serves DeliverToAddresses."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Final

from mailraft.client.ids import derive_named_id
from mailraft.client.session import Session
from mailraft.gateway.common.spool import SpoolFullError
from mailraft.gateway.delivery.service import AddressOutcome, LocalDelivery
from mailraft.gateway.filtering.plan import DUPLICATE
from mailraft.gateway.grpc.calls import GatewayCall
from mailraft.gateway.grpc.validation import check_current_request_id, check_size
from mailraft.v1 import address_delivery_pb2 as pb
from mailraft.wire import errors, limits
from mailraft.wire.addresses import has_control_characters

ADDRESS_MAX_BYTES: Final = 512
DESTINATIONS_MAX_BYTES: Final = 2 * 1024 * 1024
_FRAMING_BYTES: Final = 4
_STATUSES: Final = {
    "delivered": pb.ADDRESS_STATUS_DELIVERED,
    "deferred": pb.ADDRESS_STATUS_DEFERRED,
    "refused": pb.ADDRESS_STATUS_REFUSED,
}


class DeliveryServicer:
    """Passes the messages of services to the delivery agent, which writes with `session`."""

    def __init__(self, delivery: LocalDelivery, session: Session) -> None:
        self._session = session
        self._delivery = delivery

    async def DeliverToAddresses(  # noqa: N802
        self, request: pb.DeliverToAddressesRequest, call: GatewayCall
    ) -> pb.DeliverToAddressesResponse:
        """Deliver one message, and return the result for each recipient."""
        raw = request.raw
        _check_request(request, len(raw))
        digest = hashlib.sha256(request.sender.encode() + b"\n")
        with self._delivery.budget.open() as spool:
            for offset in range(0, len(raw), limits.CHUNK_BYTES):
                chunk = raw[offset : offset + limits.CHUNK_BYTES]
                digest.update(chunk)
                try:
                    await spool.write(chunk)
                except SpoolFullError as error:
                    raise errors.OverloadedError(str(error)) from None
            # Another message under a used request id would otherwise be dropped as a duplicate.
            request_id = derive_named_id(request.request_id, digest.hexdigest())
            data = spool.get_extent_from(0)
            outcomes = await self._delivery.deliver_to_addresses(
                request.sender, request.recipients, data, request_id, scope=call.scope
            )
        return _format_response(outcomes, self._session)


def _check_request(request: pb.DeliverToAddressesRequest, size_bytes: int) -> None:
    check_current_request_id(request.request_id)
    if not 1 <= len(request.recipients) <= limits.RECIPIENTS_PER_DELIVERY_MAX:
        problem = f"must contain 1 to {limits.RECIPIENTS_PER_DELIVERY_MAX} addresses"
        raise errors.BadFieldError(fields={"recipients": problem})
    _check_address("sender", request.sender)
    for index, address in enumerate(request.recipients):
        _check_address(f"recipients[{index}]", address)
    if not size_bytes:
        raise errors.BadFieldError(fields={"raw": "must not be empty"})
    if size_bytes > limits.UPLOAD_MAX_BYTES:
        raise errors.MessageTooLargeError(
            f"the message has {size_bytes} bytes, but the limit is {limits.UPLOAD_MAX_BYTES}"
        )


def _check_address(field: str, address: str) -> None:
    check_size(field, address, ADDRESS_MAX_BYTES)
    if has_control_characters(address):
        raise errors.BadFieldError(fields={field: "must not contain control characters"})
    if "<" in address or ">" in address:
        raise errors.BadFieldError(fields={field: "must have neither a name nor angle brackets"})


def _format_response(
    outcomes: Sequence[AddressOutcome], session: Session
) -> pb.DeliverToAddressesResponse:
    response = pb.DeliverToAddressesResponse()
    remaining_bytes = DESTINATIONS_MAX_BYTES
    for each in outcomes:
        _, status_code, detail = each.reply.split(" ", 2)
        result = response.results.add(
            address=each.address,
            status=_STATUSES[each.outcome],
            status_code=status_code,
            detail=detail,
            forwarded_count=each.forwarded_count,
        )
        for target, disposition in each.accepted.items():
            destination = pb.AddressDestination(
                account_id=target.account_id,
                # The path of a shared mailbox names its owner, who may be outside the scope.
                mailbox_paths=disposition.own_mailboxes,
                duplicate=disposition == DUPLICATE,
                state=session.state_of(target.account_id),
            )
            remaining_bytes -= destination.ByteSize() + _FRAMING_BYTES
            if remaining_bytes < 0:
                break
            result.destinations.append(destination)
    return response
