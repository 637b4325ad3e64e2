"""Answers Postfix's policy request for a complete message with the sending limit of its user.

    smtpd_end_of_data_restrictions =
        check_policy_service { inet:127.0.0.1:2427 policy_context=sending_limit }

Counting at RCPT was rejected. It would take a write for each recipient, and would count the
transactions that a mail client abandons because one address is wrong.

A message is deferred if it cannot be counted. Accepting it would let anyone who can overload the
gateway send without a limit.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Mapping
from typing import Final
from urllib.parse import unquote

from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.submissions.limiter import SendingLimiter, SendingRefusedError
from mailraft.client import Consistency, errors
from mailraft.gateway.common.admission import GatewayAdmission
from mailraft.gateway.common.metrics import GatewayMetrics

log = logging.getLogger(__name__)

# Postfix gives a request up after 100 seconds.
COUNT_TIMEOUT_S: Final = 20.0
FALLBACK_TIMEOUT_S: Final = 5.0
UNAVAILABLE_ACTION: Final = "451 4.3.0 The sending limit cannot be checked: try again later"
_NO_DECISION: Final = "DUNNO"
_COUNT_DIGITS_MAX: Final = 9


class SendingLimitPolicy:
    """Counts the messages of authenticated SMTP clients, and refuses those above the limit."""

    def __init__(
        self,
        limiter: SendingLimiter,
        addresses: AddressResolver,
        metrics: GatewayMetrics,
        admission: GatewayAdmission,
    ) -> None:
        self._limiter = limiter
        self._addresses = addresses
        self._metrics = metrics
        self._admission = admission

    async def decide(self, request: Mapping[str, str]) -> str:
        """Return the access(5) action for the attributes of a policy request."""
        # The gateway's own mail arrives without a login, and has been counted already.
        name = unquote(request.get("sasl_username", "")).encode(errors="replace").decode()
        if not name or request.get("protocol_state") != "END-OF-MESSAGE":
            return _NO_DECISION
        outcome, action = await self._check(name, request)
        self._metrics.sending_limit_checks.labels(outcome).inc()
        return action

    async def _check(self, name: str, request: Mapping[str, str]) -> tuple[str, str]:
        """Return the outcome for the metrics, and the action."""
        try:
            with self._admission.create_seat("postfix", COUNT_TIMEOUT_S) as seat:
                async with asyncio.timeout(COUNT_TIMEOUT_S):
                    await seat.take(name, "sending limit")
                    await self._count(name, _derive_key(request), _count_recipients(request))
        except SendingRefusedError as error:
            code = "554 5.7.1" if error.is_permanent else "450 4.7.1"
            return "refused", f"{code} Sending limit: {error}"
        except (errors.MailraftError, TimeoutError) as error:
            log.warning("a sending limit check for Postfix failed: %s", str(error) or "timed out")
            if not await self._is_unlimited(name):
                return "deferred", UNAVAILABLE_ACTION
        return "ok", _NO_DECISION

    async def _count(self, name: str, key: bytes, recipients: int) -> None:
        try:
            await self._limiter.count(name, key, recipients)
        except errors.AccountNotFoundError:
            # The account was renamed during the session, or another SASL server has named it.
            if account_id := await self._addresses.find_login_account(name):
                await self._limiter.count(account_id, key, recipients)

    async def _is_unlimited(self, account_id: str) -> bool:
        """Return whether any replica, even one without a leader, shows that no limit applies."""
        try:
            async with asyncio.timeout(FALLBACK_TIMEOUT_S):
                return not await self._limiter.read_limits(account_id, Consistency.LOCAL)
        except errors.MailraftError, TimeoutError:
            return False


def _derive_key(request: Mapping[str, str]) -> bytes:
    """Return a value that is the same only if Postfix repeats a request whose reply it has lost."""
    if not request.get("instance"):
        return secrets.token_bytes()
    return repr((request["instance"], request.get("queue_id"))).encode()


def _count_recipients(request: Mapping[str, str]) -> int:
    text = request.get("recipient_count", "")
    return max(int(text), 1) if text.isdecimal() and len(text) <= _COUNT_DIGITS_MAX else 1
