"""Keeps mbsync from deleting its copies of the mail that a restored cluster lacks.

When the UIDVALIDITY has changed, mbsync fetches the Message-IDs up to the highest UID that it
knows. If 20 of them match, it continues, and takes the missing messages for expunged ones. Its
request reveals whether it knows a UID that was assigned after the backup, and is then refused.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from typing import TYPE_CHECKING

from mailraft.accounts.lost_uids import read_lost_uids
from mailraft.accounts.uid_gaps import UID_GAP_MIN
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
    known_uid = max(numbers.ranges[-1])
    client = selected.owner.unrestricted
    lost = await read_lost_uids(client, selected.account, selected.uid_validity)
    if known_uid not in lost:
        # The record covers only the latest restore, and ends with the next rename.
        was_expunged_before = bool(lost) and 0 < lost.start - known_uid < UID_GAP_MIN
        lost = range(0) if was_expunged_before else _find_wide_gap(selected, known_uid)
    if known_uid in lost:
        log.warning("a client of %s has mail that the restored backup lacks", selected.account)
        raise NoError(
            f"This mailbox was restored from a backup that lacks your mail from UID {lost.start} "
            "on. Ask your administrator how to save it before you synchronize again",
            "CONTACTADMIN",
        )


def _find_wide_gap(selected: SelectedMailbox, uid: int) -> range:
    """Return the unused UIDs around a UID, if they are so many that a restore has skipped them."""
    if selected.uid_map.to_sequence_number(uid):
        return range(0)
    ranges = selected.uid_map.ranges
    position = bisect_left(ranges, (uid, uid))
    start = ranges[position - 1][1] + 1 if position else 1
    # A client that asks for all messages may end its range just below UIDNEXT.
    stop = ranges[position][0] if position < len(ranges) else selected.uid_next - 1
    return range(start, stop) if stop - start >= UID_GAP_MIN - 1 else range(0)
