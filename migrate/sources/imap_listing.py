"""Lists the UIDs of an IMAP folder, and checks the list against the server's own count.

A server may return only a part of the result of a SEARCH (RFC 9738), and not every server says so.
An import would lose the other messages, and with `--expunge` it would remove their copies.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

# imaplib rejects lines above one million bytes, which limits the UIDs in a SEARCH response.
SEARCH_BATCH_SIZE = 90_000
UIDS_END = 2**32
LISTINGS_MAX = 3

# This function returns the sorted UIDs that the server finds from a first to a last UID.
UidSearch = Callable[[int, int], Sequence[int]]
FolderStatus = Mapping[bytes, int]


class FolderListing(NamedTuple):
    """The status and the ascending UIDs of a folder. `problem` is empty if both agree."""

    status: FolderStatus
    uids: Sequence[int]
    problem: str


def list_folder(examine: Callable[[], FolderStatus], search: UidSearch) -> FolderListing:
    """List a folder. A disagreement is tried again, because the folder may just have changed."""
    listing = _list_once(examine(), search)
    for _ in range(LISTINGS_MAX - 1):
        if not listing.problem:
            break
        listing = _list_once(examine(), search)
    return listing


def _list_once(status: FolderStatus, search: UidSearch) -> FolderListing:
    count = status.get(b"EXISTS")
    uids = _list_uids(status, search, continues=False)
    if count is None or len(uids) < count:
        uids = _list_uids(status, search, continues=True)
    if len(uids) == count:
        return FolderListing(status, uids, "")
    if count is None:
        return FolderListing(status, uids, "the server does not report the number of its messages")
    return FolderListing(status, uids, f"the server counts {count} messages, but lists {len(uids)}")


def _list_uids(status: FolderStatus, search: UidSearch, *, continues: bool) -> Sequence[int]:
    uid_next = status.get(b"UIDNEXT") or UIDS_END
    step = SEARCH_BATCH_SIZE if status.get(b"EXISTS", 0) > SEARCH_BATCH_SIZE else uid_next
    uids = array("L")
    for first in range(1, uid_next, step):
        last = min(first + step, uid_next) - 1
        uids.extend(_search_all(search, first, last) if continues else search(first, last))
    return uids


def _search_all(search: UidSearch, first: int, last: int) -> list[int]:
    """Search a range, and then the UIDs below and above each result, until nothing is found."""
    uids: list[int] = []
    ranges = [(first, last)]
    while ranges:
        low, high = ranges.pop()
        if low <= high and (found := search(low, high)):
            uids += found
            ranges.append((low, found[0] - 1))
            ranges.append((found[-1] + 1, high))
    return sorted(uids)
