"""Reports to Postfix whether a mailbox is full, as Dovecot's quota-status service does.

    smtpd_recipient_restrictions = check_policy_service unix:private/mailraft-policy

Postfix can then refuse the message during the SMTP session, instead of accepting it and bouncing it
days later. The protocol is described in Postfix's SMTPD_POLICY_README. LMTP enforces the quota in
any case, so the reply is DUNNO whenever the answer is not certain.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Final

from mailraft.accounts.addresses.resolver import AddressResolver, ExternalTargetError
from mailraft.accounts.addresses.restore_gate import EmptyClusterError, RestoreInProgressError
from mailraft.accounts.domains.stages import AccountNotMovedError
from mailraft.accounts.domains.suspension import SUSPENDED_REPLY, DomainSuspendedError
from mailraft.gateway.common.admission import (
    AdmissionRefusedError,
    GatewayAdmission,
    derive_queue_name,
)
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.common.quota_grace import NO_GRACE, QuotaGrace
from mailraft.gateway.common.stream import ConnectionClosedError, LineTooLongError, ProtocolStream
from mailraft.v1 import account_pb2
from mailraft.wire.addresses import has_control_characters
from mailraft.wire.errors import MailraftError
from mailraft.wire.submissions import LIMIT_POLICY_CONTEXT

log = logging.getLogger(__name__)

OVER_QUOTA_ACTION: Final = "552 5.2.2 Mailbox is full"
LINE_MAX_BYTES: Final = 16_384
ATTRIBUTES_MAX: Final = 200  # Postfix 3.7 sends about 30.
IDLE_TIMEOUT_S: Final = 3_600.0  # Postfix closes an idle connection after 5 minutes by default.
# The SMTP client is waiting, and Postfix defers the mail if the reply takes 100 seconds.
LOOKUP_TIMEOUT_S: Final = 10.0
# An account is rarely full to the last byte, but every message that Postfix relays is this large.
_MESSAGE_MIN_BYTES: Final = 200
_NO_DECISION: Final = "DUNNO"
_SIZE_DIGITS_MAX: Final = 19


class QuotaPolicyServer:
    """A Postfix policy server that replies with `over_quota_action` for a full mailbox.

    A message that fits only with `grace` is accepted, unless `is_grace_enabled` returns false.
    `limit_sending` returns the action for the requests whose policy context selects it.
    """

    def __init__(
        self,
        addresses: AddressResolver,
        over_quota_action: str = OVER_QUOTA_ACTION,
        metrics: GatewayMetrics | None = None,
        *,
        grace: QuotaGrace = NO_GRACE,
        is_grace_enabled: Callable[[], Awaitable[bool]] | None = None,
        admission: GatewayAdmission | None = None,
        limit_sending: Callable[[Mapping[str, str]], Awaitable[str]] | None = None,
    ) -> None:
        self._limit_sending = limit_sending
        self._admission = admission or GatewayAdmission()
        self._grace, self._is_grace_enabled = grace, is_grace_enabled
        self._addresses = addresses
        self._actions = {"full": over_quota_action, "suspended": SUSPENDED_REPLY}
        self._metrics = metrics or GatewayMetrics()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one policy connection until either side closes it."""
        stream = ProtocolStream(reader, writer, IDLE_TIMEOUT_S)
        with suppress(ConnectionClosedError):
            try:
                while True:
                    action = await self._decide(await _read_request(stream))
                    await stream.write(f"action={action}\n\n".encode())
            except _MalformedRequestError as error:
                # The protocol has no error reply. A server logs a warning and disconnects.
                log.warning("the policy listener received a malformed request: %s", error)

    async def _decide(self, request: Mapping[str, str]) -> str:
        if request.get("policy_context") == LIMIT_POLICY_CONTEXT:
            return await self._limit_sending(request) if self._limit_sending else _NO_DECISION
        outcome = await self._check(request)
        self._metrics.quota_checks.labels(outcome).inc()
        return self._actions.get(outcome, _NO_DECISION)

    async def _check(self, request: Mapping[str, str]) -> str:
        """Return "full", "suspended", "ok", or "unknown" if the store does not respond."""
        # Postfix names no recipient before RCPT, or after the data of a message that has several.
        address = request.get("recipient")
        if not address or has_control_characters(address):
            return "ok"
        size = request.get("size", "")
        size_bytes = int(size) if size.isdecimal() and len(size) <= _SIZE_DIGITS_MAX else 0
        try:
            with self._admission.create_seat("postfix", LOOKUP_TIMEOUT_S) as seat:
                async with asyncio.timeout(LOOKUP_TIMEOUT_S):
                    await seat.take(derive_queue_name(self._addresses, address), "quota")
                    is_full = await self._is_full(address, max(size_bytes, _MESSAGE_MIN_BYTES))
        except AdmissionRefusedError, RestoreInProgressError:
            return "unknown"
        except ExternalTargetError, AccountNotMovedError, EmptyClusterError:
            return "ok"
        except DomainSuspendedError:
            return "suspended"
        except (MailraftError, TimeoutError) as error:
            log.warning("a quota check for Postfix failed: %s", str(error) or "timed out")
            return "unknown"
        return "full" if is_full else "ok"

    async def _is_full(self, address: str, size_bytes: int) -> bool:
        recipients = await self._addresses.resolve(address, is_expanded=False)
        accounts = [each.account for each in recipients.values()]
        # One full member of an alias must not deprive the other members of the message.
        if not accounts or not all(_would_exceed_quota(each, size_bytes) for each in accounts):
            return False
        if not any(self._grace.grant(each, size_bytes) for each in accounts):
            return True
        return self._is_grace_enabled is not None and not await self._is_grace_enabled()


def _would_exceed_quota(account: account_pb2.Account, size_bytes: int) -> bool:
    """Return whether a message does not fit into an account without a grace."""
    quota, usage = account.quota, account.usage
    return (
        0 < quota.max_bytes < usage.bytes + size_bytes or 0 < quota.max_messages <= usage.messages
    )


class _MalformedRequestError(Exception):
    """The client does not follow the policy delegation protocol."""


async def _read_request(stream: ProtocolStream) -> dict[str, str]:
    attributes: dict[str, str] = {}
    for _ in range(ATTRIBUTES_MAX):
        try:
            line = await stream.read_line(LINE_MAX_BYTES)
        except LineTooLongError:
            raise _MalformedRequestError(f"a line exceeds {LINE_MAX_BYTES} bytes") from None
        if not line:
            return attributes
        name, equals, value = line.decode(errors="surrogateescape").partition("=")
        if not equals:
            raise _MalformedRequestError("a line does not have the form name=value")
        attributes[name] = value
    raise _MalformedRequestError(f"it has more than {ATTRIBUTES_MAX} attributes")
