"""What a client is told when the store does not do as usual."""

from __future__ import annotations

from typing import Any

import pytest

from mailraft.client import LevelNotMetError, errors
from mailraft.gateway.common.retry import once
from mailraft.gateway.imap.errors import ByeError, of_store
from mailraft.gateway.imap.mailbox import uids
from mailraft.gateway.imap.mailbox.indexes import Indexes
from mailraft.gateway.imap.mailbox.selected import Selected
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
    """A client can tell what passes from what does not (RFC 5530)."""
    assert of_store(error).code == code


async def test_a_change_of_unknown_fate_is_done_once() -> None:
    """It is repeated under its request id, so that no mail is there twice."""
    seen: list[bytes] = []

    async def append(request_id: bytes = b"", **_: Any) -> str:
        seen.append(request_id)
        if len(seen) < 2:
            raise errors.CommitUnknownError(detail=error_pb2.CommitUnknown(request_id=b"first"))
        raise LevelNotMetError(result="stored")

    assert await once(append) == "stored"
    assert seen == [b"", b"first"]


async def test_an_unresolved_write_is_not_reported_as_failed() -> None:
    """A retry that reaches no leader says nothing about the outcome of the first attempt."""

    async def append(request_id: bytes = b"", **_: Any) -> str:
        if request_id:
            raise errors.NoLeaderError
        raise errors.CommitUnknownError(detail=error_pb2.CommitUnknown(request_id=b"first"))

    with pytest.raises(errors.CommitUnknownError):
        await once(append)


class Changing:
    """Tells prepared pages of changes, errors among them."""

    def __init__(self, *pages: change_pb2.ListMailboxChangesResponse | Exception) -> None:
        self.pages = list(pages)

    async def list_mailbox_changes(self, *_: Any, **__: Any) -> Any:
        page = self.pages.pop(0)
        if isinstance(page, Exception):
            raise page
        return page


def opened(*ranges: tuple[int, int]) -> Selected:
    """A mailbox of which a client knows these UIDs."""
    mailbox = mailbox_pb2.Mailbox(id="F1", uid_validity=1, uid_next=5, highest_modseq=10)
    selected = Selected("alice", mailbox, Indexes(0).of("alice", mailbox), read_only=False)
    selected.map = uids.UidMap(ranges)
    return selected


def page(*came: int, gone: tuple[int, ...] = (), more: bool = False) -> Any:
    """Messages that came, and UIDs that went, in pairs."""
    return change_pb2.ListMailboxChangesResponse(
        changed=[change_pb2.MailboxChange(uid=uid, modseq=11) for uid in came],
        vanished_ranges=gone,
        new_modseq=11,
        more=more,
    )


async def test_news_are_told_whole_or_again() -> None:
    """A page that fails loses none of those before it."""
    selected = opened((1, 4))
    with pytest.raises(errors.NoLeaderError):
        await selected.news(Changing(page(5, more=True), errors.NoLeaderError()))
    assert selected.modseq == 10
    news = await selected.news(Changing(page(5, 6, more=True), page(gone=(1, 1, 6, 6))))
    assert (news.arrived, news.vanished) == ([(5, 5)], [(1, 1)])


@pytest.mark.parametrize("error", [errors.StateTooOldError(), errors.UidValidityMismatchError()])
async def test_where_news_cannot_be_told_the_connection_ends(error: Exception) -> None:
    """The client opens the mailbox anew, and misses no change of a flag."""
    with pytest.raises(ByeError):
        await opened((1, 4)).news(Changing(error))
