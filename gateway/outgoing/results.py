"""Collects what one attempt to transmit a message has achieved for each recipient."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from mailraft.accounts.submissions import records
from mailraft.accounts.submissions.evidence import blames_address
from mailraft.accounts.submissions.records import RecipientRecord, RecipientState
from mailraft.gateway.outgoing.smtp import SmtpReply
from mailraft.mime.status_codes import select_status_code


class AttemptResults:
    """The results of one attempt by address, and the SMTP replies from which they stem."""

    def __init__(self) -> None:
        self.results: dict[str, RecipientRecord] = {}
        self.replies: dict[str, SmtpReply] = {}
        self.bad_addresses: list[str] = []

    def add(
        self, addresses: Iterable[str], state: RecipientState, status_code: str, detail: str
    ) -> None:
        """Note the result for some recipients, unless they already have one."""
        result = records.build_status("", state, status_code, detail)
        for address in addresses:
            self.results.setdefault(address, replace(result, address=address))

    def add_reply(
        self,
        addresses: list[str],
        reply: SmtpReply,
        success: RecipientState = RecipientState.RELAYED,
    ) -> None:
        """Note the final SMTP reply for some recipients."""
        self.replies.update(dict.fromkeys(addresses, reply))
        if reply.is_permanent:
            status_code = select_status_code(reply.status_code, reply.text)
            self.add(addresses, RecipientState.FAILED, status_code, str(reply))
        else:
            state = success if reply.is_positive else RecipientState.DEFERRED
            self.add(addresses, state, reply.status_code, str(reply))

    def add_refusal(self, address: str, reply: SmtpReply) -> None:
        """Note a refusal that concerns one recipient, as opposed to the sender or the message."""
        self.add_reply([address], reply)
        status_code = select_status_code(reply.status_code, reply.text)
        if reply.is_permanent and blames_address(address, status_code, reply.text):
            self.bad_addresses.append(address)

    async def store_sent(self) -> None:
        """Store who has the mail so far. The results of a single recipient need no such step."""
