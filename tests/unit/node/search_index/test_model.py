"""Random changes and searches on a node with a search index, compared with a model."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import pytest

from indexed_node import ACCOUNT, UNDELETE_WINDOW_MS, IndexedNode, run_indexed_node
from mailraft.client import NewMessage
from mailraft.mime.folding import build_matcher
from mailraft.mime.message_text import SearchableText, extract_searchable_text
from mailraft.node.mailstore.queries import search_rows
from mailraft.node.services.reading import search as search_service
from mailraft.v1 import search_pb2 as pb

WORDS = [
    "the",
    "of",
    "Müller",
    "STRASSE",
    "straße",
    "会議",
    "会議室",
    "x",
    "a-b",
    "invoice",
    "voice",
]
WORDS += [f"rare{number}" for number in range(25)]
WEIGHTS = [30, 10, *[2] * 9, *[0.3] * 25]


@dataclass
class ModelMessage:
    text: SearchableText
    marker: str  # A word that occurs only in this message.
    is_seen: bool
    expires_ms: int = 0  # Not 0 while the message is expunged.


class History:
    """Applies random operations to a node and to a model of its account."""

    def __init__(self, node: IndexedNode, seed: int) -> None:
        self.node, self.draw = node, random.Random(seed)
        self.messages: dict[str, ModelMessage] = {}
        self.purged: list[str] = []
        self.now_ms = self.created = 0
        self.mailboxes: list[str] = []

    def choose_ids(self, *, expunged: bool, share: float) -> list[str]:
        ids = [key for key, each in self.messages.items() if bool(each.expires_ms) == expunged]
        start = self.draw.randrange(len(ids) + 1)
        run = ids[start:][: int(share * len(ids)) + 1]
        return run if self.draw.random() < 0.5 else self.draw.sample(ids, len(run))

    def choose_words(self, count: int) -> str:
        return " ".join(self.draw.choices(WORDS, WEIGHTS, k=count))

    async def append(self, count: int) -> None:
        new, models = [], []
        for _ in range(count):
            self.created += 1
            marker, is_seen = f"m{self.created}m", self.draw.random() < 0.5
            raw = (
                f"X-Tag: {self.choose_words(1)}\r\nX-{marker}: {marker}\r\n"
                "Content-Type: text/plain; charset=utf-8\r\n\r\n"
                f"{self.choose_words(self.draw.randrange(6))}"
            ).encode()
            received = datetime.fromtimestamp(self.draw.randrange(1, 40), UTC)
            new.append(NewMessage(raw, ["$seen"] * is_seen, received))
            models.append(ModelMessage(extract_searchable_text(raw), marker, is_seen))
        self.messages.update(zip(await self.node.append(new), models, strict=True))

    async def change(self) -> None:
        mail, draw = self.node.mail, self.draw
        match draw.choice(["append", "append", "expunge", "expunge", "undelete", "move", "wait"]):
            case "append":
                await self.append(draw.randint(1, 25))
            case "expunge" if ids := self.choose_ids(expunged=False, share=draw.random() / 2):
                await mail.expunge_messages(ACCOUNT, ids)
                for each in ids:
                    self.messages[each].expires_ms = self.now_ms + UNDELETE_WINDOW_MS
            case "undelete" if ids := self.choose_ids(expunged=True, share=0.3):
                await mail.undelete_messages(ACCOUNT, ids)
                for each in ids:
                    self.messages[each].expires_ms = 0
            case "move" if ids := self.choose_ids(expunged=False, share=0.3):
                await mail.copy_messages(ACCOUNT, ids, draw.choice(self.mailboxes))
            case _:
                await self.wait(600)

    async def wait(self, elapsed_ms: int) -> None:
        self.now_ms += elapsed_ms
        await self.node.advance_clock(elapsed_ms)
        for key in [key for key, m in self.messages.items() if 0 < m.expires_ms <= self.now_ms]:
            self.purged.append(self.messages.pop(key).marker)

    def make_filter(
        self, depth: int = 0
    ) -> tuple[pb.MessageFilter, Callable[[ModelMessage], bool]]:
        draw = self.draw
        if depth < 2 and draw.random() < 0.4:
            kind = draw.choice(["all_of", "any_of", "none_of"])
            nodes, tests = zip(
                *[self.make_filter(depth + 1) for _ in range(draw.randint(1, 3))], strict=True
            )
            combine = {"all_of": all, "any_of": any, "none_of": lambda each: not any(each)}[kind]
            node = pb.MessageFilter(**{kind: pb.FilterList(filters=nodes)})
            return node, lambda message: combine(test(message) for test in tests)
        value = " ".join(draw.choices(WORDS, k=draw.choice([1, 1, 2])))
        value = draw.choice([value, value, value[1:] or " ", f" {value}", f"{value} ", "x-tag"])
        contains = build_matcher(value)
        match draw.choice(["body", "body", "body", "whole", "header", "any", "seen"]):
            case "body" | "any" as kind:  # The envelopes of these messages are empty.
                field = pb.TEXT_FIELD_BODY if kind == "body" else pb.TEXT_FIELD_ANY
                node = pb.MessageFilter(text={"field": field, "value": value})
                return node, lambda m: contains(m.text.body)
            case "whole":
                node = pb.MessageFilter(text={"field": pb.TEXT_FIELD_WHOLE, "value": value})
                return node, lambda m: any(
                    map(contains, [m.text.body, *dict(m.text.fields).values()])
                )
            case "header":
                node = pb.MessageFilter(header={"name": "X-Tag", "value": value})
                return node, lambda m: contains(dict(m.text.fields)["x-tag"])
            case _:
                return pb.MessageFilter(has_keyword="$seen"), lambda m: m.is_seen

    async def check_search(self) -> None:
        """Compare a search with the same search without a filter, reduced by the model."""
        draw, (condition, test) = self.draw, self.make_filter()
        request = pb.SearchMessagesRequest(account_id=ACCOUNT)
        uids_only = draw.random() < 0.4
        if uids_only or draw.random() < 0.5:
            request.mailbox_id = draw.choice(self.mailboxes)
        orders = [pb.SORT_PROPERTY_RECEIVED_TIME, pb.SORT_PROPERTY_SIZE]
        orders += [pb.SORT_PROPERTY_UID] * bool(request.mailbox_id)
        if uids_only:
            request.sort.add(property=pb.SORT_PROPERTY_UID)
        else:
            request.sort.add(property=draw.choice(orders), descending=draw.random() < 0.5)
        request.page_size = 1000
        listed = [each for page in await self.node.search_pages(request) for each in page.messages]
        matches = [each for each in listed if test(self.messages[each.id])]
        request.filter.CopyFrom(condition)
        request.page_size = draw.choice([5, 30])
        if not uids_only:
            # Each message is a thread of its own, so collapsing must not change the result.
            request.collapse_threads = draw.random() < 0.2
            found = [m.id for page in await self.node.search_pages(request) for m in page.messages]
            assert found == [each.id for each in matches], request
            return
        mailbox = request.mailbox_id
        uids = [m.uid for each in matches for m in each.memberships if m.mailbox_id == mailbox]
        if draw.random() < 0.5:
            bounds = sorted(draw.sample(range(1, self.created), 4))
            validity = (await self.node.mail.get_mailbox(ACCOUNT, mailbox)).uid_validity
            uid_set = {"mailbox_id": mailbox, "uid_validity": validity, "ranges": bounds}
            request.filter.all_of.filters.extend([pb.MessageFilter(uid_set=uid_set), condition])
            if condition.HasField("all_of"):
                del request.filter.all_of.filters[:-2]
            uids = [u for u in uids if bounds[0] <= u <= bounds[1] or bounds[2] <= u <= bounds[3]]
        request.uids_only = True
        ranges = [
            each for page in await self.node.search_pages(request) for each in page.uid_ranges
        ]
        pairs = zip(ranges[::2], ranges[1::2], strict=True)
        assert [uid for first, last in pairs for uid in range(first, last + 1)] == uids, request

    async def check_contents(self) -> None:
        """Check that a complete index has the text of exactly the messages that are not purged."""
        await self.node.index.fill()
        [status] = await self.node.index.read_status()
        assert (status.state, status.error) == ("ready", "")
        assert status.messages == status.indexed_messages == len(self.messages)
        text = self.node.read_index_text().decode()
        assert all(each.marker in text for each in self.messages.values())
        assert not [marker for marker in self.purged if marker in text]


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1])
async def test_searches_match_the_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Searches have the same results and order whatever part of the account is indexed.

    Odd seeds make the node prefer a list of candidates to a scan.
    """
    print(f"seed {seed}")
    monkeypatch.setattr(search_rows, "BATCH_ROWS_MIN", 7)
    monkeypatch.setattr(search_service, "TEXTS_MAX", 9)
    if seed % 2:
        monkeypatch.setattr(search_rows, "CHUNK_COST", 1)
        monkeypatch.setattr(search_rows, "RECORD_COST", 1)
    async with run_indexed_node(tmp_path) as node:
        history = History(node, seed)
        inbox = (await node.mail.get_mailbox(ACCOUNT, "INBOX")).id
        history.mailboxes = [inbox, (await node.mail.create_mailbox(ACCOUNT, "Other")).id]
        await history.append(90)
        for step in range(16):
            await node.index.fill(history.draw.choice([0, 10, 30, None]))
            for _ in range(2):
                await history.change()
                await history.check_search()
            if step % 8 == 7:
                await history.check_contents()
        await history.wait(UNDELETE_WINDOW_MS)
        await history.check_contents()
        assert history.purged
        assert node.read_metric("lookups_total", outcome="used") > 20
        assert node.read_metric("errors_total") == 0
