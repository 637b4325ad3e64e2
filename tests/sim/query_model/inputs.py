"""Generates random messages and queries, with many ties and many links between threads."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from email.utils import format_datetime

from tests.sim.query_model.model import TEXT_FILTERS

from mailraft.client import NewMessage
from mailraft.v1 import common_pb2, message_pb2, query_pb2
from mailraft.v1 import search_pb2 as pb

KEYWORDS = ("$seen", "$seen", "$flagged", "$draft", "work")
_WORDS = ("apple", "pear", "Äpfel", "Re: apple", "apple tart", "梨", "", "long " * 30)


def _choose_time(rng):
    return datetime(rng.choice((1969, 2020, 2020)), 1, 1, tzinfo=UTC) + timedelta(rng.randrange(12))


def make_message(rng, number, mailboxes):
    """Return a message that may reply to several earlier or later ones."""
    parents = [rng.choice((0, *rng.sample(range(number + 9), 3))) for _ in range(rng.randrange(3))]
    user = rng.randrange(16)
    sender = rng.choice(
        (f"user{user}@a.example", f"Ü {user} <USER{user}@A.example>", "root", "team:;")
    )
    fields = [
        (f"Message-ID: <{number}@model.example>", 1),
        ("References: " + " ".join(f"<{each}@model.example>" for each in parents), 1),
        (f"From: {sender}", 0.9),
        (f"To: to{rng.randrange(4)}@b.example", 0.8),
        (f"Subject: {rng.choice(_WORDS)}", 0.9),
        (f"Date: {format_datetime(_choose_time(rng))}", 0.8),
        ("X-Priority: 1", 0.3),
        ("Content-Type: application/pdf\r\nContent-Disposition: attachment; filename=a.pdf", 0.15),
    ]
    header = "".join(f"{line}\r\n" for line, share in fields if rng.random() < share)
    return NewMessage(
        f"{header}\r\n{rng.choice(_WORDS)} {number}\r\n".encode(),
        keywords=sorted(set(rng.sample(KEYWORDS, rng.randrange(3)))),
        internal_time=_choose_time(rng),
        mailboxes=rng.sample(mailboxes, min(len(mailboxes), rng.choice((1, 1, 1, 1, 2, 5)))),
    )


def make_query(rng, model):
    """Return a query for an account."""
    query = query_pb2.MessageQuery(collapse_threads=rng.random() < 0.6)
    if (scope := rng.random()) < 0.5:
        query.mailbox_id = rng.choice(list(model.mailboxes))
    elif scope < 0.7:
        query.mailbox_role = rng.choice(
            (common_pb2.MAILBOX_ROLE_INBOX, common_pb2.MAILBOX_ROLE_TRASH)
        )
    if rng.random() < 0.7:
        query.filter.CopyFrom(_make_filter(rng, model, 2))
    names = [
        each for each in pb.SortProperty.values()[1:] if scope < 0.7 or each != pb.SORT_PROPERTY_UID
    ]
    for name in rng.sample(names, rng.choice((0, 1, 1, 1, 2, 4))):
        key = query.sort.add(property=name, descending=rng.random() < 0.5)
        if name >= pb.SORT_PROPERTY_HAS_KEYWORD:
            key.keyword = rng.choice(KEYWORDS)
    return query


def _make_filter(rng, model, depth):
    if depth and rng.random() < 0.4:
        operands = [_make_filter(rng, model, depth - 1) for _ in range(rng.randint(1, 3))]
        return pb.MessageFilter(
            **{rng.choice(("all_of", "any_of", "none_of")): {"filters": operands}}
        )
    if rng.random() < 0.15:
        return rng.choice(TEXT_FILTERS)
    sample = rng.choice([*model.messages, message_pb2.Message(memberships=[{}])])
    # A grantee may lack the INBOX.
    inbox = model.mailboxes[model.find_role(common_pb2.MAILBOX_ROLE_INBOX) or min(model.mailboxes)]
    mailbox, keyword = rng.choice(list(model.mailboxes)), rng.choice(KEYWORDS)
    bound, size = (
        rng.choice(("from_ms", "below_ms")),
        rng.choice([sample.size_bytes] * 9 + [2**64 - 1]),
    )
    conditions = {
        "in_mailbox_id": mailbox,
        "in_other_than": {"ids": [mailbox]},
        "has_keyword": keyword.upper(),
        "not_keyword": keyword,
        "deleted": rng.random() < 0.5,
        "size_min_bytes": size,
        "size_below_bytes": size,
        "received": {bound: sample.internal_time_ms},
        "saved": {bound: sample.memberships[0].saved_time_ms},
        "sent": {bound: sample.derived.envelope.sent_time_ms},
        "has_attachment": rng.random() < 0.5,
        "thread_id": sample.thread_id,
        "modseq_min": sample.modseq,
        "uid_set": {
            "mailbox_id": inbox.id,
            "uid_validity": inbox.uid_validity,
            "ranges": [inbox.uid_next // 2 + 1, inbox.uid_next + 5],
        },
        "ids": {"ids": ["Mfvvvvvvvvvvvv", "?", *(each.id for each in model.messages[:90:3])]},
        "all_in_thread_have_keyword": keyword,
        "some_in_thread_have_keyword": keyword,
        "none_in_thread_have_keyword": keyword,
    }
    return pb.MessageFilter(**dict([rng.choice(list(conditions.items()))]))
