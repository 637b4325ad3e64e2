"""Queues the notifications that senders request with NOTIFY=SUCCESS (RFC 3461 section 5.2.3).

An MTA passes the original recipient only to a server that announces DSN, and then leaves these
notifications to that server. It still reports delays and failures itself.
"""

from __future__ import annotations

import asyncio
import logging
import time
import zlib
from contextlib import suppress

from mailraft.accounts.addresses.resolver import LocalRecipient
from mailraft.client import AsyncClient, errors
from mailraft.client.ids import derive_step_id
from mailraft.gateway.delivery.envelope import EnvelopePath
from mailraft.gateway.filtering.plan import ReceivedMessage
from mailraft.gateway.outgoing.delivery_status import compose_delivery_status
from mailraft.gateway.outgoing.mail import IncomingMail, NotSentError
from mailraft.gateway.outgoing.outbox import Outbox

log = logging.getLogger(__name__)


class SuccessNotifier:
    """Queues the notification for a recipient in an account that has received the message."""

    def __init__(self, client: AsyncClient, outbox: Outbox) -> None:
        self._client, self._outbox = client, outbox

    async def notify(
        self, message: ReceivedMessage, envelope_id: str, path: EnvelopePath, local: LocalRecipient
    ) -> None:
        """Queue a notification, unless an earlier attempt of the delivery has done so.

        Raises MailraftError if the store has failed temporarily, so that the MTA retries.
        """
        try:
            with suppress(errors.RequestIdReusedError):
                await self._enqueue(message, envelope_id, path, local)
        except (NotSentError, errors.LimitReachedError, errors.FeatureNotEnabledError) as error:
            # The text of NotSentError may contain an address, which does not belong in the log.
            cause = "an address is not valid" if isinstance(error, NotSentError) else error
            log.warning(
                "a requested delivery status notification was not sent: %s",
                cause if self._outbox.has_relay else "smtp_relay is not set",
                extra={"queue_id": message.queue_id},
            )

    async def _enqueue(
        self, message: ReceivedMessage, envelope_id: str, path: EnvelopePath, local: LocalRecipient
    ) -> None:
        account, outbox = local.account, self._outbox
        # The prefix keeps this id apart from those of the delivery's uploads.
        step = zlib.crc32(f"dsn {path.address} {path.original_recipient}".encode())
        request_id = derive_step_id(message.request_id, step or 1)
        incoming = IncomingMail(
            message.sender, path.address, message.header, request_id, time.time()
        )
        mail = await asyncio.to_thread(
            compose_delivery_status, incoming, outbox.policy, path.original_recipient, envelope_id
        )
        entry = await outbox.prepare(account.account_id, account.incarnation, mail)
        client = self._client.for_incarnation(account.account_id, account.incarnation)
        await client.write_documents(account.account_id, entry.changes, request_id=request_id)
        outbox.queue.notify(entry.ref)
