"""Keeps mbsync from deleting its copies of the mail that a restored cluster lacks.

When the UIDVALIDITY has changed, mbsync fetches the Message-IDs up to the highest UID that it
knows. If 20 of them match, it continues, and takes the missing messages for expunged ones. Its
request reveals whether it knows a UID that was assigned after the backup, and is then refused.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from mailraft.accounts.lost_uids import read_lost_uids
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.mailboxes.imap_errors import NoError

if TYPE_CHECKING:
    from mailraft.gateway.imap.mailbox.selected import SelectedMailbox

log = logging.getLogger(__name__)

_VALIDATION_ITEMS = {"UID", "FLAGS", "BODY[HEADER.FIELDS (MESSAGE-ID)]"}


async def refuse_client_with_lost_mail(selected: SelectedMailbox, command: c.FetchCommand) -> None:
    """Raise NoError if a FETCH validates a range of UIDs that ends in the lost ones."""
    numbers = command.numbers
    if len(command.items) != len(_VALIDATION_ITEMS) or not numbers.by_uid or not numbers.ranges:
        return
    if {each.label.upper() for each in command.items} != _VALIDATION_ITEMS:
        return
    client = selected.owner.unrestricted
    lost = await read_lost_uids(client, selected.account, selected.uid_validity)
    if max(numbers.ranges[-1]) in lost:
        log.warning("a client of %s has mail that the restored backup lacks", selected.account)
        raise NoError(
            f"This mailbox was restored from a backup that lacks your mail from UID {lost.start} "
            "on. Save your copies of it, and then reset the synchronization state",
            "CONTACTADMIN",
        )
