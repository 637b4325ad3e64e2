"""Tests of how the IMAP server handles errors and unknown outcomes from the store."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest

from mailraft.accounts.retry import write_once
from mailraft.client import LevelNotMetError, errors
from mailraft.gateway.imap.mailbox.context import AccountContext
from mailraft.gateway.imap.mailbox.indexes import MailboxIndexCache
from mailraft.gateway.imap.mailbox.recent import RecentTracker
from mailraft.gateway.imap.mailbox.selected import SelectedMailbox
from mailraft.gateway.mailboxes import uids
from mailraft.gateway.mailboxes.imap_errors import ByeError, from_store_error
from mailraft.v1 import change_pb2, error_pb2, mailbox_pb2


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (errors.OverQuotaError("full"), "OVERQUOTA"),
        (errors.NoLeaderError(), "UNAVAILABLE"),
        (errors.MailboxNotFoundError("gone"), "NONEXISTENT"),
        (errors.OverloadedError(), "UNAVAILABLE"),
    ],
)
def test_errors_have_codes(error: errors.MailraftError, code: str) -> None:
    """Response codes let a client distinguish temporary from permanent errors (RFC 5530)."""
    assert from_store_error(error).code == code


async def test_a_write_of_unknown_outcome_is_applied_once() -> None:
    """A write of unknown outcome is retried under its request id, so it is not applied twice."""
    request_ids: list[bytes] = []

    async def append(request_id: bytes = b"", **_: Any) -> str:
        request_ids.append(request_id)
        if len(request_ids) < 2:
            raise errors.CommitUnknownError(detail=error_pb2.CommitUnknown(request_id=b"first"))
        raise LevelNotMetError(result="stored")

    assert await write_once(append) == "stored"
    assert request_ids == [b"", b"first"]


async def test_an_unresolved_write_is_not_reported_as_failed() -> None:
    """If the retry of a write finds no leader, the outcome is still reported as unknown."""

    async def append(request_id: bytes = b"", **_: Any) -> str:
        if request_id:
            raise errors.NoLeaderError
        raise errors.CommitUnknownError(detail=error_pb2.CommitUnknown(request_id=b"first"))

    with pytest.raises(errors.CommitUnknownError):
        await write_once(append)


class FakeChangeClient:
    """A fake store client that returns prepared pages of changes or raises prepared errors."""

    def __init__(self, *pages: change_pb2.ListMailboxChangesResponse | Exception) -> None:
        self.pages = list(pages)

    async def list_mailbox_changes(self, *_: Any, **__: Any) -> Any:
        page = self.pages.pop(0)
        if isinstance(page, Exception):
            raise page
        return page


def make_selected(*ranges: tuple[int, int]) -> SelectedMailbox:
    """Return a selected mailbox in which the client knows the given UID ranges."""
    mailbox = mailbox_pb2.Mailbox(id="F1", uid_validity=1, uid_next=5, highest_modseq=10)
    owner = AccountContext(Mock(), "alice", "", RecentTracker())
    selected = SelectedMailbox(owner, mailbox, MailboxIndexCache(0), read_only=False)
    selected.uid_map = uids.UidMap(ranges)
    return selected


def make_page(*added: int, expunged: tuple[int, ...] = (), more: bool = False) -> Any:
    """Build a page of changes from the added UIDs and the flat ranges of expunged UIDs."""
    return change_pb2.ListMailboxChangesResponse(
        changed=[change_pb2.MailboxChange(uid=uid, modseq=11) for uid in added],
        vanished_ranges=expunged,
        new_modseq=11,
        more=more,
    )


async def test_a_failed_page_loses_no_changes() -> None:
    """If reading a page of changes fails, the next read starts again from the first page."""
    selected = make_selected((1, 4))
    with pytest.raises(errors.NoLeaderError):
        await selected.read_changes(
            FakeChangeClient(make_page(5, more=True), errors.NoLeaderError())
        )
    assert selected.modseq == 10
    changes = await selected.read_changes(
        FakeChangeClient(make_page(5, 6, more=True), make_page(expunged=(1, 1, 6, 6)))
    )
    assert (changes.arrived, changes.vanished) == ([(5, 5)], [(1, 1)])


@pytest.mark.parametrize("error", [errors.StateTooOldError(), errors.UidValidityMismatchError()])
async def test_the_connection_ends_if_changes_are_unavailable(error: Exception) -> None:
    """An expired history or a new UIDVALIDITY causes BYE, so that the client resynchronizes."""
    with pytest.raises(ByeError):
        await make_selected((1, 4)).read_changes(FakeChangeClient(error))
