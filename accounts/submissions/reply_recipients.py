"""Chooses the recipients of a reply (RFC 5322 section 3.6.3).

A reply goes only to addresses that the original names completely. A word without a domain is
usually a part of a name, as in `Smith, John <john@example.net>`, or a user of another host. With
the sender's domain, it would be the address of an unrelated local user.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from mailraft.mime.addresses import parse_addresses
from mailraft.mime.compose.header import ComposeError, NamedAddress
from mailraft.mime.fields import decode_value, read_header
from mailraft.v1.message_pb2 import Address, Envelope
from mailraft.wire.addresses import MailAddress, fold

NAME_MAX_CHARS: Final = 150  # A longer display name is cut.


class ReplyIdentity(NamedTuple):
    """What the addresses of an original mean to the account that answers it.

    `own_addresses` are folded. `is_received` means that the original is not in Sent, and that an
    address in its To field leads to the account, possibly among others.
    """

    own_addresses: frozenset[str] = frozenset()
    is_received: bool = False

    def with_addresses(self, *addresses: str) -> ReplyIdentity:
        """Return an identity that owns further addresses."""
        return self._replace(own_addresses=self.own_addresses.union(map(fold, addresses)))

    def owns_any(self, addresses: Iterable[Address]) -> bool:
        """Return whether any address of a field belongs to the account."""
        return not self.own_addresses.isdisjoint(map(fold, list_complete(addresses)))

    def owns_all(self, addresses: Iterable[Address]) -> bool:
        """Return whether a field names nobody but the account."""
        return self.own_addresses.issuperset(map(fold, list_complete(addresses)))


def list_complete(addresses: Iterable[Address]) -> list[str]:
    """Return the addresses of a field that have a domain, without quoting."""
    return [f"{each.mailbox}@{each.host}" for each in addresses if each.host]


def is_follow_up(original: Envelope, identity: ReplyIdentity) -> bool:
    """Return whether a reply continues a message that the account wrote to somebody else."""
    if not identity.owns_any(original.from_addrs) or identity.owns_all(original.to_addrs):
        return False
    # A contact form writes from the account's address, and names its user in Reply-To.
    is_from_form = identity.is_received and not identity.owns_all(original.reply_to_addrs)
    return not is_from_form


def choose_to(original: Envelope, identity: ReplyIdentity) -> list[NamedAddress]:
    """Return the addresses for the To field, of which there can be none."""
    if is_follow_up(original, identity):
        return _convert(original.to_addrs, "set `to` instead")
    has_reply_to = bool(list_complete(original.reply_to_addrs))
    targets = original.reply_to_addrs if has_reply_to else original.from_addrs
    return _convert(targets, "set `to` instead")


def choose_cc(
    original: Envelope, identity: ReplyIdentity, present: Iterable[NamedAddress]
) -> list[NamedAddress]:
    """Return the recipients that a reply to all has in addition to the `present` ones."""
    seen = {*identity.own_addresses, *(fold(each.address) for each in present)}
    added = []
    recipients = [*original.to_addrs, *original.cc_addrs]
    for each in _convert(recipients, "list the recipients in `cc` instead of setting `to_all`"):
        if fold(each.address) not in seen:
            seen.add(fold(each.address))
            added.append(each)
    return added


def check_not_truncated(original: Envelope, header: bytes, names: Collection[str]) -> None:
    """Raise ComposeError if the envelope has only the beginning of one of these address fields.

    Recipients would be left out, and the beginning of an address can be that of somebody else.
    """
    fields = read_header(header, 0, len(header), names)[0].fields
    for name, values in fields.items():
        stored = getattr(original, f"{name.replace('-', '_')}_addrs")
        # The envelope joins repeated recipient fields, and has only the first of any other.
        value = ", ".join(values) if name in ("to", "cc") else values[0]
        parsed, is_truncated = parse_addresses(decode_value(value))
        if is_truncated or len(parsed) > len(stored):
            problem = f"cannot copy a {name.title()} field of this size; list the recipients"
            raise ComposeError("reply", f"{problem} in `to` and `cc` instead")


def _convert(addresses: Iterable[Address], advice: str) -> list[NamedAddress]:
    converted = []
    for each in addresses:
        if not each.host:
            continue
        address = MailAddress(each.mailbox, each.host)
        try:
            quoted = address.with_ascii_domain().to_quoted()
        except ValueError as error:
            problem = f"cannot go to {address.to_unquoted()!r}, because {error}; {advice}"
            raise ComposeError("reply", problem) from None
        converted.append(NamedAddress(each.name[:NAME_MAX_CHARS], quoted))
    return converted
