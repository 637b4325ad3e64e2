"""Finds the address from which an account writes, and its own addresses in an original."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from itertools import compress
from typing import Final

from mailraft.accounts.addresses.directory import UnusableNameError
from mailraft.accounts.addresses.resolver import AddressResolver, ExternalTargetError
from mailraft.accounts.domains.suspension import DomainSuspendedError
from mailraft.accounts.personal_names import get_personal_name
from mailraft.accounts.submissions.access import AccountAccess
from mailraft.accounts.submissions.composing import Authorship
from mailraft.accounts.submissions.records import SubmissionRecord
from mailraft.accounts.submissions.reply_recipients import (
    ReplyIdentity,
    is_follow_up,
    list_complete,
)
from mailraft.accounts.submissions.senders import SenderRules
from mailraft.client import Consistency, MailboxRole, MessageView, errors
from mailraft.v1 import submission_pb2 as pb
from mailraft.v1.message_pb2 import Envelope, Message
from mailraft.wire.addresses import MailAddress, fold
from mailraft.wire.server.account_scope import AccountScope

_LOOKUP_ERRORS: Final = (UnusableNameError, ExternalTargetError, errors.AccountNotAllowedError)


async def find_authorship(
    access: AccountAccess,
    resolver: AddressResolver,
    request: pb.SaveDraftRequest | pb.SendMessageRequest,
    time_ms: int,
    scope: AccountScope,
) -> Authorship:
    """Return the values that the server adds to the message of a request."""
    address = await SenderRules(access.store, resolver).find_own_address(access.account_id)
    identity = ReplyIdentity()
    if request.fields.HasField("reply"):
        original = await access.mail.get_message(
            access.account_id,
            request.fields.reply.message_id,
            view=MessageView.ENVELOPE,
            consistency=Consistency.LEASE,
        )
        lookup = _AddressLookup(access, resolver, address, scope)
        identity = await lookup.find_identity(original)
        if not request.fields.from_address.email:
            address = await lookup.choose_author(original.derived.envelope, identity)
    name = get_personal_name(access.account)
    return Authorship(address, identity, request.request_id, time_ms / 1000, name)


class _AddressLookup:
    """Relates the addresses of an original to the account that answers it."""

    def __init__(
        self,
        access: AccountAccess,
        resolver: AddressResolver,
        default_address: str,
        scope: AccountScope,
    ) -> None:
        self._access = access
        self._resolver = resolver
        self._default_address = default_address
        self._scope = scope

    async def find_identity(self, original: Message) -> ReplyIdentity:
        """Return what the addresses of an original mean to the account."""
        envelope = original.derived.envelope
        named = [*envelope.from_addrs, *envelope.to_addrs, *envelope.cc_addrs]
        own_addresses = await _select(self._is_own, list_complete(named))
        identity = ReplyIdentity().with_addresses(self._default_address, *own_addresses)
        reply_to = list_complete(envelope.reply_to_addrs)
        # The remaining lookups only tell a contact form from mail that the account has sent.
        if not reply_to or not is_follow_up(envelope, identity) or await self._is_sent(original):
            return identity
        identity = identity.with_addresses(*await _select(self._is_own, reply_to))
        received_at = await _select(self._leads_to_account, list_complete(envelope.to_addrs))
        return identity._replace(is_received=bool(received_at))

    async def choose_author(self, original: Envelope, identity: ReplyIdentity) -> str:
        """Return the address under which the other party knows the account, if it may be used."""
        named = [*original.to_addrs, *original.cc_addrs]
        if is_follow_up(original, identity):
            named = list(original.from_addrs)
        own = (each for each in list_complete(named) if fold(each) in identity.own_addresses)
        address = next(own, self._default_address)
        if fold(address) != fold(self._default_address):
            alias = await self._find_alias(MailAddress.parse(address))
            if alias and await self._may_send_from(alias):
                return alias
        return self._default_address

    async def _is_own(self, address: str) -> bool:
        """Return whether an address belongs to the account alone, unlike that of a list."""
        if fold(address) == fold(self._default_address):
            return True
        with suppress(*_LOOKUP_ERRORS):
            return await self._resolver.find_login_account(address) == self._access.account_id
        return False

    async def _leads_to_account(self, address: str) -> bool:
        with suppress(*_LOOKUP_ERRORS):
            route = await self._resolver.find_route(address)
            return self._access.account_id in route.account_ids
        return False

    async def _is_sent(self, original: Message) -> bool:
        sent_id = await self._access.find_mailbox_id(MailboxRole.SENT)
        return any(each.mailbox_id == sent_id for each in original.memberships)

    async def _find_alias(self, address: MailAddress) -> str:
        """Return an own address as it is stored, without the extension that a stranger chose."""
        entry = await self._resolver.create_directory().find(address)
        if entry is None:
            return ""
        name = MailAddress.parse(entry.name)
        # Without the setting `domains`, the account "anna" also matches anna@ in a foreign domain.
        if not name.domain and not self._resolver.table.is_hosted(address.domain):
            return ""
        alias = MailAddress(name.local_part, address.domain.lower())
        with suppress(ValueError):
            return alias.with_ascii_domain().to_quoted()
        return ""

    async def _may_send_from(self, address: str) -> bool:
        """Return whether the caller may use an address, so that a default never fails a call."""
        access = self._access
        record = SubmissionRecord(
            submission_id="",
            sender=address,
            recipients=(),
            delegate_id=access.delegate.account_id if access.delegate else "",
        )
        rules = SenderRules(access.store, self._resolver)
        try:
            await rules.check_record(access.account_id, record, access.account)
            if self._scope.is_limited:
                await rules.check_scope(access.account_id, record, self._scope)
        except errors.SenderNotAllowedError, DomainSuspendedError:
            return False
        return True


async def _select(test: Callable[[str], Awaitable[bool]], addresses: Iterable[str]) -> list[str]:
    """Return the distinct addresses that pass a test. An envelope has at most 100 in a field."""
    distinct = list(dict.fromkeys(addresses))
    return list(compress(distinct, await asyncio.gather(*map(test, distinct))))
