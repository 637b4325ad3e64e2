"""Chooses the trace fields that tell an account at which address it has received its copy.

The address is in the first X-Original-To field, or else in the first Delivered-To field. If a copy
has neither, it is the account's own. The fields depend on only one recipient, so they disclose no
other.

Copies with the same bytes share one write and one stored body in each shard, so Delivered-To is
omitted where it says nothing.
"""

from __future__ import annotations

from mailraft.accounts.domains.table import DomainTable
from mailraft.gateway.common.trace_fields import format_trace_fields
from mailraft.gateway.delivery.envelope import EnvelopePath
from mailraft.gateway.delivery.header import ReceivedHeader
from mailraft.wire.addresses import MailAddress, ascii_domain, fold


class CopyFields:
    """The trace fields of the copies of one message."""

    def __init__(
        self, sender: str, header: ReceivedHeader, table: DomainTable, recipient_count: int
    ) -> None:
        self._sender = sender
        self._table = table
        # A field that the sender or a forwarder has written must not be the first of its name.
        self._needs_original = header.may_have_field(b"x-original-to")
        self._needs_recipient = recipient_count == 1 or header.may_have_field(b"delivered-to")

    def format(self, path: EnvelopePath, account_id: str) -> bytes:
        """Return the fields for the copy that an account receives through a recipient."""
        is_named = self._needs_recipient or not self._is_own_address(path.address, account_id)
        original = self._find_original(path)
        if not original and self._needs_original:
            original = path.address
        return format_trace_fields(self._sender, [path.address] if is_named else [], original)

    def _is_own_address(self, address: str, account_id: str) -> bool:
        if fold(address) == fold(account_id):
            return True
        own = MailAddress.parse(account_id)
        if own.domain:
            return False
        own = own._replace(domain=self._table.get_home_domain(account_id))
        return fold(address) == fold(own.to_unquoted())

    def _find_original(self, path: EnvelopePath) -> str:
        """Return the address that the MTA has replaced by the recipient, or "" if there is none."""
        original = path.original_recipient
        if not original or fold(original) == fold(path.address):
            return ""
        # A server that has forwarded the message names its own recipient in ORCPT.
        domain = ascii_domain(MailAddress.parse(original).domain)
        is_same_domain = domain == ascii_domain(MailAddress.parse(path.address).domain)
        return original if is_same_domain or self._table.is_hosted(domain) else ""
