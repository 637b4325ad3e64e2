"""Queues a message for the external targets of an alias or of a forwarding account.

Postfix expands those targets before it delivers over LMTP. Mail that arrives in another way leaves
like a Sieve redirect, with the same protection against loops. The targets are always stored ones.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress

from mailraft.accounts.addresses.resolver import AddressResolver, ExternalForward
from mailraft.accounts.retry import write_once
from mailraft.client import AsyncClient, errors
from mailraft.client.ids import derive_named_id
from mailraft.gateway.auth.accounts import provide_account
from mailraft.gateway.common.delivery_steps import require_uncommitted
from mailraft.gateway.delivery.replies import error_to_reply
from mailraft.gateway.filtering.plan import ReceivedMessage
from mailraft.gateway.outgoing.mail import IncomingMail, NotSentError, to_smtp_address
from mailraft.gateway.outgoing.outbox import NO_RELAY, Outbox
from mailraft.gateway.outgoing.redirect import compose_redirect
from mailraft.sieve import Redirect


class AliasForwarder:
    """Queues each forward once for the request id of its message."""

    def __init__(
        self, client: AsyncClient, addresses: AddressResolver, outbox: Outbox | None
    ) -> None:
        self._client = client
        self._addresses = addresses
        self._outbox = outbox

    async def forward(self, message: ReceivedMessage, forward: ExternalForward) -> str:
        """Queue a message. Return the SMTP reply for a failure, or else ""."""
        if self._outbox is None or not self._outbox.has_relay:
            return f"451 4.3.5 the address forwards mail out of the cluster, but {NO_RELAY}"
        try:
            with suppress(errors.RequestIdReusedError):
                await self._enqueue(self._outbox, message, forward)
        except NotSentError:  # Its text may name a target, which the sender must not learn.
            return "554 5.4.6 the message cannot be forwarded: a mail loop or an invalid address"
        except errors.LimitReachedError:
            return "452 4.3.1 the outgoing queue is full: try again later"
        except errors.MailraftError as error:
            return error_to_reply(error)
        return ""

    async def _enqueue(
        self, outbox: Outbox, message: ReceivedMessage, forward: ExternalForward
    ) -> None:
        account = forward.account
        account_id = account.account_id
        if not account.incarnation:  # Only a login back end knows this user so far.
            account = await provide_account(self._client, account_id, self._addresses.table)
        client = self._client.for_incarnation(account_id, account.incarnation)
        targets = sorted(to_smtp_address(each, "forwarding address") for each in forward.targets)
        request_id = derive_named_id(message.request_id, "\n".join(["forward", *targets]))
        await require_uncommitted(client, account_id, request_id)
        incoming = IncomingMail(
            message.sender, forward.address, message.header, message.request_id, time.time()
        )
        action = Redirect(targets[0])
        mail = await asyncio.to_thread(compose_redirect, action, incoming, outbox.policy)
        entry = await outbox.prepare(
            account_id,
            account.incarnation,
            mail,
            body=message.get_body(),
            return_path=message.sender if forward.is_only_copy else None,
            more_recipients=targets[1:],
        )
        try:
            await write_once(
                client.write_documents, account_id, entry.changes, request_id=request_id
            )
        except errors.MailraftError:
            await outbox.queue.discard(entry)
            raise
        outbox.queue.notify(entry.ref)
