"""Polls the alarms, and mails them while this gateway has the lease.

Without a leader of the meta group there is no lease, and nobody knows which hosts are alive. Each
host then reports that outage itself, in a ledger of its own.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import socket
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from mailraft.cluster.ops.runbooks import NO_RESPONSE
from mailraft.cluster.process.alarm_mail.ledger import AlarmLedger, AlarmTracker
from mailraft.cluster.process.alarm_mail.message import (
    AlarmRoute,
    compose_alarm_mail,
    send_alarm_mail,
)
from mailraft.cluster.process.alarm_mail.state import AlarmStateFile
from mailraft.common.background import BackgroundTask, OnFailure, run_in_thread
from mailraft.gateway.queue.handler import TemporaryError
from mailraft.v1 import admin_pb2
from mailraft.wire import errors

log = logging.getLogger(__name__)

POLL_INTERVAL_S: Final = 30.0
LEASE_MS: Final = 90_000
# While the store is down, Postfix waits for several lookups before it accepts a mail.
SEND_TIMEOUT_S: Final = 240.0
SENDING_LEASE_MS: Final = 300_000
RETRY_POLLS: Final = 10  # After a failure, the lease is left to the other gateways for this long.
_DOMAIN_TIMEOUT_S: Final = 5.0

PollAlarms = Callable[[admin_pb2.PollAlarmsRequest], Awaitable[admin_pb2.PollAlarmsResponse]]


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


class AlarmMailer:
    """The part of one gateway in mailing the alarms.

    `is_hosted` returns whether the cluster hosts a domain, or raises MailraftError.
    """

    def __init__(
        self,
        route: AlarmRoute,
        file: AlarmStateFile,
        poll: PollAlarms,
        is_hosted: Callable[[str], Awaitable[bool]],
        now_ms: Callable[[], int] = _now_ms,
    ) -> None:
        self._route = route
        self._file = file
        self._poll = poll
        self._is_hosted = is_hosted
        self._now_ms = now_ms
        self._id = secrets.token_hex(8)
        self._state = file.load()
        self._has_lock = False
        self._alarms = AlarmTracker()
        self._outages = AlarmTracker()
        self._polls_until_retry = 0
        self._is_unsupported = False

    def declare_task(self) -> BackgroundTask:
        return BackgroundTask(
            "alarm mail",
            self.run_round,
            interval_s=POLL_INTERVAL_S,
            on_failure=OnFailure.RETRY,
            first_delay_s=0,
            retry_s=POLL_INTERVAL_S,
        )

    def is_outside_recipient(self, key: str) -> bool:
        """Return whether a key of Postfix is the recipient or its domain, and is not hosted."""
        recipient = self._route.recipient.lower()
        domain = recipient.rpartition("@")[2]
        return domain == self._state.outside_domain and key.lower() in (recipient, domain)

    async def run_round(self) -> None:
        """Poll the alarms once, and send the mail that is due."""
        if not self._has_lock and await run_in_thread(self._file.try_lock):
            self._has_lock = True
            self._state = await run_in_thread(self._file.load)
        await self._check_domain()
        if not self._has_lock:
            return
        self._polls_until_retry = max(0, self._polls_until_retry - 1)
        try:
            await self._mail_alarms()
            outage = self._state.outage
            self._update(outage, self._outages)
            if outage.is_mail_due(self._now_ms()) and not self._polls_until_retry:
                await self._send(outage)
        finally:
            await run_in_thread(self._file.save, self._state)

    async def _check_domain(self) -> None:
        domain = self._route.recipient.lower().rpartition("@")[2]
        with suppress(errors.MailraftError, TimeoutError):  # The last answer stays valid.
            async with asyncio.timeout(_DOMAIN_TIMEOUT_S):
                self._state.outside_domain = "" if await self._is_hosted(domain) else domain

    async def _mail_alarms(self) -> None:
        try:
            response = await self._exchange(LEASE_MS)
        except errors.UnimplementedError:
            if not self._is_unsupported:
                log.warning("no alarms are mailed until all nodes and routers have been upgraded")
            self._is_unsupported = True
            return
        except errors.MailraftError as error:
            self._outages.observe([_build_outage_alarm(error)])
            return
        self._outages.observe([])
        self._alarms.observe(response.alarms)
        if response.has_lease:
            with suppress(errors.MailraftError):  # The next poll passes the ledger on.
                await self._mail_as_holder()

    async def _mail_as_holder(self) -> None:
        state = self._state
        previous = state.shared.model_copy(deep=True)
        self._update(state.shared, self._alarms)
        if state.shared != previous:
            state.shared_version += 1
        if not state.shared.is_mail_due(self._now_ms()):
            return
        response = await self._exchange(SENDING_LEASE_MS)
        if not response.has_lease or not state.shared.is_mail_due(self._now_ms()):
            return
        try:
            await self._send(state.shared)
        finally:
            state.shared_version += 1
        await self._exchange(LEASE_MS)

    async def _exchange(self, lease_ms: int) -> admin_pb2.PollAlarmsResponse:
        """Ask for the lease, and exchange the shared ledger for the latest one."""
        state = self._state
        request = admin_pb2.PollAlarmsRequest(
            gateway_id=self._id,
            lease_ms=0 if self._polls_until_retry else lease_ms,
            ledger=state.shared.model_dump_json().encode(),
            ledger_version=state.shared_version,
        )
        response = await self._poll(request)
        if response.ledger_version > state.shared_version:
            state.shared_version = response.ledger_version
            try:
                state.shared = AlarmLedger.model_validate_json(response.ledger)
            except ValueError as error:
                log.warning("the ledger of mailed alarms is malformed, and is replaced: %s", error)
                state.shared_version += 1
        return response

    def _update(self, ledger: AlarmLedger, tracker: AlarmTracker) -> None:
        if ledger.address != self._route.recipient:  # A new address has not been told anything.
            ledger.address = self._route.recipient
            for record in ledger.alarms.values():
                record.mailed_ms = 0
        ledger.update(tracker, self._now_ms())

    async def _send(self, ledger: AlarmLedger) -> None:
        content = compose_alarm_mail(self._route, ledger, self._now_ms())
        try:
            async with asyncio.timeout(SEND_TIMEOUT_S):
                # A mail counts even if its reply is lost, or the retries could flood the mailbox.
                await send_alarm_mail(
                    self._route, content, lambda: ledger.count_mail(self._now_ms())
                )
        except (TemporaryError, TimeoutError) as error:
            log.error("cannot mail the alarms: %s", str(error) or "the relay is too slow")  # noqa: TRY400
            self._polls_until_retry = RETRY_POLLS
            return
        log.info("mailed the alarms %s", ", ".join(ledger.alarms))
        ledger.mark_mailed(self._now_ms())


def _build_outage_alarm(error: errors.MailraftError) -> admin_pb2.Alarm:
    return admin_pb2.Alarm(
        id=NO_RESPONSE,
        severity=admin_pb2.ALARM_SEVERITY_CRITICAL,
        message=f"the gateway on {socket.gethostname()} cannot read the alarms, so the cluster may "
        f"be down or have no quorum: {error}",
    )
