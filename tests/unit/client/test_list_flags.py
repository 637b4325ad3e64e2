"""list_flags returns the same flags as the listing of messages, from new and from old nodes."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from imap_gateway import hide_list_flags, run_single_node
from mailraft.client import AsyncClient, Consistency, MessageView, NewMessage, errors
from mailraft.common.pacing import Pacer
from mailraft.node.mailstore.queries import flags
from mailraft.node.services import base
from mailraft.node.services.reading import flag_cache
from mailraft.v1.common_pb2 import UidSet
from mailraft.v1.mailbox_pb2 import Mailbox
from mailraft.wire import limits

MAIL = b"Subject: one\r\n\r\ntext\r\n"
ALL = (1, 2**32 - 1)
Row = tuple[int, int, list[str], bool]


@pytest.fixture
async def mail(
    tmp_path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[AsyncClient]:
    """Yield a client of a node with alice's account. The parameter "old" removes ListFlags."""
    if getattr(request, "param", "") == "old":
        hide_list_flags(monkeypatch)
    async with run_single_node(tmp_path) as node, AsyncClient(node, insecure=True) as client:
        await client.create_account("alice")
        yield client


def select(mailbox: Mailbox, *bounds: int) -> UidSet:
    """Return the UID set with the given pairs of bounds."""
    return UidSet(mailbox_id=mailbox.id, uid_validity=mailbox.uid_validity, ranges=bounds)


async def read_pages(
    mail: AsyncClient, mailbox: Mailbox, ranges: list[tuple[int, int]]
) -> list[list[Row]]:
    """Return the unpacked pages of list_flags for the UID ranges."""
    pages = []
    while ranges:
        page = await mail.list_flags(
            "alice", select(mailbox, *(n for each in ranges for n in each))
        )
        sets = [page.flag_sets[index] for index in page.flag_set_indexes]
        assert len({each.SerializeToString() for each in sets}) == len(page.flag_sets)
        rows = zip(page.uids, page.modseqs, sets, strict=True)
        pages.append([(uid, modseq, [*each.keywords], each.deleted) for uid, modseq, each in rows])
        start = page.next_uid or 2**32
        ranges = [(max(first, start), last) for first, last in ranges if last >= start]
    return pages


async def list_rows(mail: AsyncClient, mailbox: Mailbox) -> list[Row]:
    """Return the rows that list_flags must return, from the listing of messages."""
    return [
        (each.uid, each.modseq, [*message.keywords], each.deleted)
        async for message in mail.iter_messages("alice", mailbox.id)
        for each in message.memberships
        if each.mailbox_id == mailbox.id
    ]


@pytest.mark.slow
@pytest.mark.parametrize("mail", ["new", "old"], indirect=True)
async def test_flags_equal_those_of_the_listing(
    mail: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Any UID ranges give the rows of the listing, wherever steps and pages end."""
    rng = random.Random(31)
    keywords = ["$seen", "$flagged", "work", "a"]
    new = [NewMessage(MAIL, rng.sample(keywords, rng.randrange(3))) for _ in range(40)]
    await mail.append("alice", new)
    mailboxes = [await mail.get_mailbox("alice", "INBOX"), await mail.create_mailbox("alice", "b")]
    monkeypatch.setattr(limits, "PAGE_SIZE_MAX", 7)
    for _ in range(16):
        source, target = rng.sample(mailboxes, 2)
        first = rng.randint(1, 30)
        some = select(source, first, first + rng.randrange(6))
        await mail.copy_messages("alice", select(source, first + 3, first + 9), target.id)
        if rng.random() < 0.3:
            await mail.expunge_messages("alice", some)
        else:
            replace, deleted = rng.sample(keywords, rng.randrange(3)), rng.random() < 0.4
            await mail.modify_keywords("alice", some, replace=replace, deleted=deleted)
        monkeypatch.setattr(flags, "STEP_MESSAGES", rng.choice([1, 3, 100]))
        monkeypatch.setattr(flags, "STEP_RANGES", rng.choice([1, 100]))
        monkeypatch.setattr(flags, "FLAG_SETS_MAX_BYTES", rng.choice([20, 1000]))
        monkeypatch.setattr(limits, "FLAGS_PAGE_SIZE_MAX", rng.choice([9, 1000]))
        bounds = sorted(rng.sample(range(1, 60), 8))
        ranges = rng.choice([[ALL], list(zip(bounds[::2], bounds[1::2], strict=True))])
        mailbox = rng.choice(mailboxes)
        pages = await read_pages(mail, mailbox, ranges)
        assert max(map(len, pages)) <= limits.FLAGS_PAGE_SIZE_MAX
        assert [row for page in pages for row in page] == [
            row
            for row in await list_rows(mail, mailbox)
            if any(first <= row[0] <= last for first, last in ranges)
        ]


@pytest.mark.parametrize("mail", ["new", "old"], indirect=True)
async def test_errors_name_their_cause(mail: AsyncClient) -> None:
    """A renamed mailbox is still listed, and a selection that is not valid is rejected."""
    mailbox = await mail.create_mailbox("alice", "old")
    await mail.append("alice", [MAIL], mailbox.id)
    await mail.update_mailbox("alice", mailbox.id, name="new")
    assert (await mail.list_flags("alice", select(mailbox, *ALL))).uids == [1]
    with pytest.raises(errors.BadFieldError, match="ascending"):
        await mail.list_flags("alice", select(mailbox, 2, 1))
    with pytest.raises(errors.UidValidityMismatchError):
        await mail.list_flags("alice", select(Mailbox(id=mailbox.id, uid_validity=1), *ALL))
    await mail.expunge_messages("alice", select(mailbox, *ALL))
    await mail.delete_mailbox("alice", mailbox.id)
    await mail.create_mailbox("alice", "new")
    with pytest.raises(errors.MailboxNotFoundError):
        await mail.list_flags("alice", select(mailbox, *ALL))


CHANGES: dict[str, Callable[[AsyncClient, UidSet], Awaitable[Any]]] = {
    "store": lambda mail, every: mail.modify_keywords("alice", every, add=["late"]),
    "expunge": lambda mail, every: mail.expunge_messages("alice", every),
    "delete the account": lambda mail, _: mail.delete_account("alice", force=True),
}


@pytest.mark.parametrize("change", CHANGES)
async def test_a_page_shows_one_state(
    mail: AsyncClient, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    """The node yields between steps, and ends the page if the account changes in the meantime."""
    await mail.append("alice", [MAIL] * 5)
    every = select(await mail.get_mailbox("alice", "INBOX"), *ALL)
    before = await mail.list_flags("alice", every)
    original = Pacer.checkpoint

    async def change_once(_: Pacer) -> None:
        monkeypatch.setattr(Pacer, "checkpoint", original)
        await CHANGES[change](mail, every)

    monkeypatch.setattr(flags, "STEP_MESSAGES", 2)
    monkeypatch.setattr(Pacer, "checkpoint", change_once)
    page = await mail.list_flags("alice", every, consistency=Consistency.LINEARIZABLE)
    assert (page.state, page.uids, page.next_uid) == (before.state, [1, 2], 3)
    assert page.flag_sets == before.flag_sets


@pytest.mark.slow
async def test_large_flag_sets_fit_in_a_response(mail: AsyncClient) -> None:
    """Messages whose distinct keywords exceed the size of one response are listed in pages."""
    common = [f"{number:03}".ljust(limits.KEYWORD_MAX_BYTES, "k") for number in range(127)]
    for batch in range(5):
        new = [NewMessage(MAIL, [*common, f"own{batch}-{number}"]) for number in range(28)]
        await mail.append("alice", new)
    pages = await read_pages(mail, await mail.get_mailbox("alice", "INBOX"), [ALL])
    assert [row[0] for page in pages for row in page] == list(range(1, 141))


@pytest.mark.slow
async def test_cached_flags_follow_every_change(
    mail: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that has cached all or the first flags of a mailbox returns the current ones."""
    rng, keywords = random.Random(5), ["$seen", "$flagged", "work"]
    monkeypatch.setattr(flag_cache, "MESSAGES_MIN", 1)
    monkeypatch.setattr(flag_cache, "CHANGES_MAX", 6)
    monkeypatch.setattr(limits, "FLAGS_PAGE_SIZE_MAX", 11)
    await mail.append("alice", [MAIL] * 30)
    mailboxes = [await mail.get_mailbox("alice", "INBOX"), await mail.create_mailbox("alice", "b")]
    for _ in range(120):
        source, target = rng.sample(mailboxes, 2)
        first = rng.randint(1, 50)
        some = select(source, first, first + rng.randrange(4))
        match rng.randrange(6):
            case 0:
                await mail.append("alice", [MAIL] * 2)
            case 1:
                await mail.copy_messages("alice", some, target.id)
            case 2:
                await mail.move_messages("alice", some, target.id)
            case 3:
                await mail.expunge_messages("alice", some)
            case _:
                replace, deleted = rng.sample(keywords, rng.randrange(3)), rng.random() < 0.4
                await mail.modify_keywords("alice", some, replace=replace, deleted=deleted)
        mailbox, (low, high) = rng.choice(mailboxes), rng.choice([ALL, (1, first), (first, 99)])
        rows = [row for page in await read_pages(mail, mailbox, [(low, high)]) for row in page]
        assert rows == [row for row in await list_rows(mail, mailbox) if low <= row[0] <= high]


async def test_cached_flags_are_dropped_after_too_many_changes(
    mail: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A listing is current even if the changes since the last one do not fit in one page."""
    monkeypatch.setattr(flag_cache, "MESSAGES_MIN", 1)
    monkeypatch.setattr(flag_cache, "CHANGES_MAX", 2)
    await mail.append("alice", [MAIL] * 6)
    inbox = await mail.get_mailbox("alice", "INBOX")
    await read_pages(mail, inbox, [ALL])
    for uid in range(1, 6):
        await mail.modify_keywords("alice", select(inbox, uid, uid), add=["$seen"])
    assert await read_pages(mail, inbox, [ALL]) == [await list_rows(mail, inbox)]


async def test_cached_flags_belong_to_one_incarnation(
    mail: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A second listing reads no record, unless the account was recreated with equal numbers."""
    monkeypatch.setattr(flag_cache, "MESSAGES_MIN", 1)
    for keyword in ("old", "new"):
        await mail.update_mailbox("alice", "INBOX", uid_validity=7)
        await mail.append("alice", [NewMessage(MAIL, [keyword])])
        inbox = await mail.get_mailbox("alice", "INBOX")
        assert await read_pages(mail, inbox, [ALL]) == [await list_rows(mail, inbox)]
        with monkeypatch.context() as patch:
            patch.delattr(flags.FlagListing, "read_step")
            assert await read_pages(mail, inbox, [ALL]) == [await list_rows(mail, inbox)]
        await mail.delete_account("alice", force=True)
        await mail.create_account("alice")


@pytest.mark.parametrize("mail", ["new", "old"], indirect=True)
async def test_list_derived_equals_the_full_view(
    mail: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The pages of list_derived have the metadata of each message once, wherever they end."""
    await mail.append("alice", [b"Subject: %d\r\n\r\ntext\r\n" % each for each in range(9)])
    inbox = await mail.get_mailbox("alice", "INBOX")
    await mail.expunge_messages("alice", select(inbox, 3, 4))
    full = await mail.get_messages("alice", select(inbox, *ALL), view=MessageView.FULL)
    monkeypatch.setattr(base, "REPLY_MAX_BYTES", 60)
    rows, start = [], 1
    while start:
        page = await mail.list_derived("alice", select(inbox, start, 99))
        assert len(page.uids) < 7
        rows += zip(page.uids, page.derived, strict=True)
        start = page.next_uid
    assert rows == [(each.memberships[0].uid, each.derived) for each in full.messages]


async def test_a_partial_listing_hides_no_message_from_the_next(
    mail: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node caches a range only if it has all messages before that range."""
    monkeypatch.setattr(flag_cache, "MESSAGES_MIN", 1)
    await mail.append("alice", [MAIL] * 9)
    inbox = await mail.get_mailbox("alice", "INBOX")
    for first, last in ((7, 9), (1, 2), (4, 6), (1, 5), (3, 9), (1, 9)):
        page = await mail.list_flags("alice", select(inbox, first, last))
        assert page.uids == list(range(first, last + 1))
