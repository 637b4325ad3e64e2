"""Tests of paged searches while messages are moved, linked, expunged and delivered."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator, Sequence
from types import SimpleNamespace

import pytest
from tests.unit.node.services.test_node import (
    ALICE,
    ServiceStubs,
    fetch_all_pages,
    item,
    request_id,
    start_fake_node,
)

from apply_driver import ApplyDriver
from mailbox_driver import (
    CallRecipient,
    Copy,
    CreateAccount,
    CreateMailbox,
    DeleteMailbox,
    Deliver,
    Expunge,
    ModifyKeywords,
    Move,
    Selector,
    UpdateMemberships,
)
from mailraft.internal.v1 import record_pb2
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.queries import search, search_scans
from mailraft.node.mailstore.queries.filters import SearchCandidate
from mailraft.node.mailstore.queries.search import SortKey, SortProperty
from mailraft.node.mailstore.queries.threads import ThreadReader
from mailraft.node.query_index.account_index import AccountIndex
from mailraft.node.query_index.result_list import ListDefinition
from mailraft.node.search_index import history
from mailraft.node.services.reading.query_runner import QueryTurn
from mailraft.node.services.reading.search import _read_list_page
from mailraft.v1 import mailbox_pb2, message_pb2, search_pb2
from mailraft.wire import feature_levels

MAILBOXES = ("1", "2", "3", "4")
RECEIVED, SIZE, UID = SortProperty.RECEIVED, SortProperty.SIZE, SortProperty.UID
SEEDS = 12


def run_to_completion(work: search.SearchTask) -> search.SearchPage:
    """Run a search that never yields, and return its result."""
    with pytest.raises(StopIteration) as done:
        next(work)
    found: search.SearchPage = done.value.value
    return found


class RandomAccount:
    """An account with twenty random messages that share received times, sizes and threads."""

    def __init__(self, seed: int) -> None:
        self.rng, self.mail = random.Random(seed), ApplyDriver()
        self.mail.run(CreateAccount("ann"), *(CreateMailbox("ann", name) for name in "ABC"))
        self.ids: list[str] = []
        self.deliver(20)

    def deliver(self, count: int = 1) -> None:
        """Deliver `count` random messages, some of which reply to earlier ones."""
        self.mail.run(*(self._delivery() for _ in range(count)))

    def _delivery(self) -> Deliver:
        number, rng = len(self.ids) + 1, self.rng
        self.ids.append(f"{number}")
        references = (f"{rng.randint(1, number)}",) if rng.random() < 0.5 else ()
        mailboxes = tuple(rng.sample(MAILBOXES, rng.choice((1, 1, 2))))
        raw, received_ms = b"x" * rng.randint(1, 2), rng.randint(1, 3)
        to = (CallRecipient("ann", mailboxes),)
        return Deliver(
            raw, to, received_ms=received_ms, message_id=f"{number}", references=references
        )

    def change(self) -> None:
        """Make one random change, as a user might between two pages of a search."""
        selector = Selector((self.rng.choice(self.ids),))
        source, target = self.rng.sample(MAILBOXES, 2)
        match self.rng.randint(0, 9):
            case 0:
                self.deliver()
            case 1:
                self.mail.run(Expunge("ann", selector))
            case 2:
                self.mail.run(ModifyKeywords("ann", selector, add=("seen",)))
            case 3:
                self.mail.run(UpdateMemberships("ann", selector, remove=(source,)))
            case 4 | 5 | 6:
                self.mail.run(Copy("ann", selector, target))
            case _:
                self.mail.run(Move("ann", selector, target, source=source))

    def threads(self) -> dict[str, str]:
        """Return the thread id of each existing message, by message id."""
        seen = {each: self.mail.message("ann", each) for each in self.ids}
        return {each: found.thread for each, found in seen.items() if hasattr(found, "thread")}

    def list_members(self, mailbox: int) -> set[str]:
        """Return the messages of a mailbox as "id/uid", or all message ids if `mailbox` is 0.

        The UID distinguishes a message that left the mailbox and came back.
        """
        if not mailbox:
            return set(self.threads())
        return {f"{each.id}/{each.uid}" for each in self.mail.messages("ann", str(mailbox))}

    def pages(
        self, mailbox: int, sort: Sequence[SortKey], count: int, *, collapse: bool = False
    ) -> Iterator[list[str]]:
        """Yield the message ids on each page of a search that matches everything."""
        position = b""
        if not search.is_scanned(sort):
            yield from self._read_list(
                ListDefinition(mailbox, mailbox, b"", tuple(sort), collapse), count
            )
            return
        while True:
            threads = ThreadReader(self.mail.view, "ann")
            query = search.SearchQuery(
                "ann", mailbox, lambda _: True, sort, count, threads=threads, collapse=collapse
            )
            found = run_to_completion(search.search(self.mail.view, query, position))
            yield [str(each.message) for each in found.messages]
            position = found.next_position
            if not position:
                return

    def _read_list(self, definition: ListDefinition, count: int) -> Iterator[list[str]]:
        """Yield the pages of a list in the query index, which follows the changes between them."""
        index = AccountIndex()
        request = search_pb2.SearchMessagesRequest(account_id="ann", page_size=count)
        make_key = search.make_sort_key_function(definition.sort, definition.mailbox)
        positions = search.PositionFormat(lambda each: make_key(SearchCandidate(each)), bytes)
        snapshot = SimpleNamespace(state="", served=None, account=record_pb2.AccountRecord())
        position = b""
        while True:
            account = history.read_snapshot(self.mail.view, account_key_prefix("ann"), "test")
            turn = QueryTurn("ann", snapshot, self.mail.view, account, index, lambda: False)
            assert run_to_completion(index.update(account, turn.should_pause))
            results = run_to_completion(index.open_list(account, definition))
            for row in results.refresh().tolist():
                [record] = turn.read_records([int(index.table["number"][row])])
                results.decide([row], {row: results.keys.extract(SearchCandidate(record))})
            results.refresh()
            page = run_to_completion(_read_list_page(request, positions, position, turn, results))
            yield [str(each.message) for each in page.results.messages]
            position = page.next_position
            if not position:
                return


@pytest.fixture(params=[search_scans.TIED_MAX, 3], ids=["few", "many equal times"])
def _ties(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run each test with both strategies for messages that have equal received times."""
    monkeypatch.setattr(search_scans, "TIED_MAX", request.param)


SORTS = [[(RECEIVED, True)], [(RECEIVED, False)], [(SIZE, True), (RECEIVED, False)]]


@pytest.mark.usefixtures("_ties")
@pytest.mark.parametrize("mailbox", [0, 3])
@pytest.mark.parametrize("sort", [*SORTS, [(UID, True)], [(SIZE, False), (UID, True)]])
def test_a_message_that_stays_is_returned_exactly_once(mailbox: int, sort: list[SortKey]) -> None:
    """A message that stays in scope is returned exactly once, however it changes between pages."""
    if not mailbox and (UID, True) in sort:
        return
    for seed in range(SEEDS):
        store = RandomAccount(seed)
        stays = store.list_members(mailbox)
        returned: Counter[str] = Counter()
        for page in store.pages(mailbox, sort, store.rng.randint(1, 4)):
            returned.update(page)
            for _ in range(store.rng.randint(0, 4)):
                store.change()
                stays &= store.list_members(mailbox)
        found = {each.partition("/")[0] for each in stays}
        assert {each: returned[each] for each in found} == dict.fromkeys(found, 1), seed


@pytest.mark.usefixtures("_ties")
@pytest.mark.parametrize("sort", SORTS)
def test_a_thread_is_returned_once(sort: list[SortKey]) -> None:
    """A collapsed search returns each unchanged thread once, as its first message."""
    for seed in range(SEEDS):
        store = RandomAccount(seed)
        expected = [each for page in store.pages(0, sort, 100, collapse=True) for each in page]
        before = store.threads()
        threads, changed = dict(before), set[str]()
        returned: list[str] = []
        for page in store.pages(0, sort, store.rng.randint(1, 3), collapse=True):
            returned += page
            for _ in range(store.rng.randint(0, 4)):
                store.change()
                now = store.threads()
                threads |= now
                changed |= {threads[each] for each in before.keys() ^ now.keys()}
        stay = [each for each in expected if before[each] not in changed]
        assert [each for each in returned if threads[each] not in changed] == stay, seed


def test_messages_of_a_deleted_mailbox_are_excluded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Messages that await removal from a deleted mailbox are neither returned nor counted."""
    monkeypatch.setattr("mailraft.node.mailstore.rules.MESSAGES_PER_COMMAND_MAX", 2)
    store = RandomAccount(1)
    store.mail.run(DeleteMailbox("ann", "4", force=True))
    existing = store.threads()
    assert store.mail.account("ann").used_messages > len(existing)  # type: ignore[union-attr]
    for sort in SORTS:
        returned = [each for page in store.pages(0, sort, 3) for each in page]
        assert sorted(returned) == sorted(existing)


# ---- Page tokens of earlier releases -------------------------------------------------------------


async def _fill_two_mailboxes(calls: ServiceStubs) -> list[str]:
    """Append messages with equal received times alternately to two mailboxes."""
    inbox = await calls.create(ALICE)
    created = await calls.mailboxes.CreateMailbox(
        mailbox_pb2.CreateMailboxRequest(
            account_id=ALICE, request_id=request_id(), mailbox=mailbox_pb2.Mailbox(name="A")
        )
    )
    targets = [
        message_pb2.MailboxTarget(mailbox_id=each) for each in (created.mailbox.id, inbox.inbox_id)
    ]
    items = [item(b"x", internal_time_ms=7, targets=[targets[n % 2]]) for n in range(4)]
    stored = await calls.append(ALICE, *items)
    return [each.message_id for each in stored.messages]


async def test_a_page_token_of_0_3_0_is_accepted() -> None:
    """A node issues 0.3.0 page tokens below the feature level, and still accepts them at it."""
    async with start_fake_node() as (node, calls):
        ids = await _fill_two_mailboxes(calls)
        request = search_pb2.SearchMessagesRequest(account_id=ALICE, page_size=1)
        node.cluster.feature_level = feature_levels.SEARCH_PLACES - 1
        first = await calls.messages.SearchMessages(request)
        node.cluster.feature_level = feature_levels.SEARCH_PLACES
        request.page_token = first.next_page_token
        rest = await fetch_all_pages(calls.messages.SearchMessages, request)
        returned = [each.id for page in (first, *rest) for each in page.messages]
        assert returned == [ids[2], ids[0], ids[3], ids[1]]  # Version 0.3.0 orders ties by mailbox.
        request.page_token = ""
        again = await fetch_all_pages(calls.messages.SearchMessages, request)
        assert [each.id for page in again for each in page.messages] == ids[::-1]
