"""Generates random search requests from the messages of an account."""

from __future__ import annotations

import random
import re
from collections.abc import Sequence
from dataclasses import dataclass

from mailraft.mime import message_text
from mailraft.v1 import common_pb2
from mailraft.v1 import search_pb2 as pb
from mailraft.v1.search_pb2 import FilterList, MessageFilter

DAY_MS = 24 * 3600 * 1000
DAYS = 100  # Messages are received on one of this many days after the epoch.
KEYWORDS = ("$seen", "$flagged")

_CJK = re.compile("[\u3040-\u9fff\uac00-\ud7ff]+")
_TEXT_FIELDS = (pb.TEXT_FIELD_BODY, pb.TEXT_FIELD_BODY, pb.TEXT_FIELD_WHOLE, pb.TEXT_FIELD_ANY)
_SORT_PROPERTIES = (
    pb.SORT_PROPERTY_RECEIVED_TIME,
    pb.SORT_PROPERTY_SENT_TIME,
    pb.SORT_PROPERTY_SIZE,
    pb.SORT_PROPERTY_SUBJECT,
    pb.SORT_PROPERTY_FROM,
)
_BY_UID = pb.SortKey(property=pb.SORT_PROPERTY_UID)


@dataclass(frozen=True)
class SearchGenerator:
    """Generates searches whose strings are taken from the raw messages in `sources`."""

    rng: random.Random
    account_id: str
    sources: Sequence[bytes]

    def generate(
        self, mailbox_ids: Sequence[str], page_sizes: Sequence[int]
    ) -> pb.SearchMessagesRequest:
        """Return a search of all mailboxes or of one of these, in a random order and form."""
        rng = self.rng
        request = pb.SearchMessagesRequest(
            account_id=self.account_id,
            mailbox_id=rng.choice(("", rng.choice(mailbox_ids))),
            filter=self._generate_filter(),
            page_size=rng.choice(page_sizes),
        )
        if request.mailbox_id and rng.random() < 0.5:
            request.sort.append(_BY_UID)
            request.uids_only = rng.random() < 0.8
        else:
            for each in rng.sample(_SORT_PROPERTIES, rng.choice((0, 0, 1, 1, 2))):
                request.sort.add(property=each, descending=rng.random() < 0.5)
        if not request.uids_only:
            request.collapse_threads = rng.random() < 0.1
            request.include_snippets = rng.random() < 0.1
        return request

    def generate_in_range(self, mailbox_id: str, first: int, last: int) -> pb.SearchMessagesRequest:
        """Return a search of a range of UIDs, as an IMAP gateway sends it."""
        in_range = MessageFilter(
            uid_set=common_pb2.UidSet(mailbox_id=mailbox_id, ranges=[first, last])
        )
        return pb.SearchMessagesRequest(
            account_id=self.account_id,
            mailbox_id=mailbox_id,
            filter=MessageFilter(all_of=FilterList(filters=[in_range, self._generate_filter()])),
            sort=[_BY_UID],
            uids_only=self.rng.random() < 0.8,
        )

    def generate_rare(self, mailbox_id: str) -> pb.SearchMessagesRequest:
        """Return a search for a phrase, which lets the bitmaps exclude most messages."""
        text = message_text.extract_searchable_text(self.rng.choice(self.sources)).body
        phrase = text[len(text) // 2 :][:16].encode(errors="replace").decode() or "no body"
        uids_only = self.rng.random() < 0.5
        return pb.SearchMessagesRequest(
            account_id=self.account_id,
            mailbox_id=mailbox_id if uids_only else "",
            filter=MessageFilter(text=pb.TextMatch(field=pb.TEXT_FIELD_BODY, value=phrase)),
            sort=[_BY_UID] if uids_only else [],
            uids_only=uids_only,
        )

    def _generate_filter(self, depth: int = 0) -> MessageFilter:
        """Return a filter that contains at least one text condition."""
        rng = self.rng
        if depth == 3 or rng.random() < 0.55:
            return self._generate_text_condition()
        operands = [self._generate_filter(depth + 1)]
        for _ in range(rng.randint(0, 2)):
            is_text = rng.random() < 0.5
            operands.append(self._generate_filter(depth + 1) if is_text else self._generate_other())
        rng.shuffle(operands)
        operator = rng.choice(("all_of", "any_of", "none_of"))
        return MessageFilter(**{operator: FilterList(filters=operands)})

    def _generate_text_condition(self) -> MessageFilter:
        rng, raw = self.rng, self.rng.choice(self.sources)
        if rng.random() < 0.25 and (fields := message_text.extract_searchable_text(raw).fields):
            name, value = rng.choice(fields)
            if name and rng.random() < 0.5:
                needle = rng.choice(("", self._cut_needle(value), self._cut_needle(value)))
                return MessageFilter(header=pb.HeaderMatch(name=name, value=needle))
            field, text = pb.TEXT_FIELD_WHOLE, value
        else:
            field, text = rng.choice(_TEXT_FIELDS), message_text.extract_body_text(raw)
        return MessageFilter(text=pb.TextMatch(field=field, value=self._cut_needle(text)))

    def _cut_needle(self, text: str) -> str:
        """Return a substring of a text, which may be changed so that it no longer matches."""
        rng = self.rng
        if (words := _CJK.findall(text)) and rng.random() < 0.7:
            text, length = rng.choice(words), rng.randint(1, 4)
        else:
            length = rng.choice((1, 2, 3, 4, 5, 6, 8, 12, 20, 60))
        last_start = max(len(text) - length, 0)
        start = rng.choice((0, last_start, *(rng.randint(0, last_start) for _ in range(8))))
        needle = text[start : start + length].encode(errors="replace").decode() or "a"
        middle = len(needle) // 2
        changed = (
            needle.upper(),
            f" {needle}",
            f"{needle} ",
            f" {needle} ",
            needle[::-1],
            f"{needle[:middle]}{rng.choice('qé語')}{needle[middle:]}",
        )
        return rng.choice(changed) if rng.random() < 0.5 else needle

    def _generate_other(self) -> MessageFilter:
        rng = self.rng
        since = pb.TimeRange(from_ms=rng.randrange(DAYS) * DAY_MS)
        field = rng.choice((pb.TEXT_FIELD_FROM, pb.TEXT_FIELD_SUBJECT))
        conditions = (
            MessageFilter(has_keyword=rng.choice(KEYWORDS)),
            MessageFilter(not_keyword=rng.choice(KEYWORDS)),
            MessageFilter(some_in_thread_have_keyword=rng.choice(KEYWORDS)),
            MessageFilter(size_min_bytes=len(rng.choice(self.sources))),
            MessageFilter(received=since),
            MessageFilter(text=pb.TextMatch(field=field, value=rng.choice(("re", "a", ".org")))),
        )
        return rng.choice(conditions)
