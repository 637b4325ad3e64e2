"""Generates JMAP queries, each with a function that computes its result in the model."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from tests.sim.jmap_model.model import get_email_id
from tests.sim.query_model.inputs import KEYWORDS
from tests.sim.query_model.model import TEXT_FILTERS, AccountModel

from mailraft.v1 import query_pb2
from mailraft.v1 import search_pb2 as pb

_OPERATORS = {"AND": "all_of", "OR": "any_of", "NOT": "none_of"}
_SORTS = {
    "receivedAt": pb.SORT_PROPERTY_RECEIVED_TIME,
    "sentAt": pb.SORT_PROPERTY_SENT_TIME,
    "size": pb.SORT_PROPERTY_SIZE,
    "from": pb.SORT_PROPERTY_FROM,
    "subject": pb.SORT_PROPERTY_SUBJECT,
    "hasKeyword": pb.SORT_PROPERTY_HAS_KEYWORD,
    "allInThreadHaveKeyword": pb.SORT_PROPERTY_ALL_IN_THREAD_HAVE_KEYWORD,
    "someInThreadHaveKeyword": pb.SORT_PROPERTY_SOME_IN_THREAD_HAVE_KEYWORD,
}


class ModelQuery(NamedTuple):
    """A query. `evaluate` returns its IDs, or None if it requires a mailbox that was deleted."""

    kind: str
    arguments: dict
    evaluate: Callable[[AccountModel], list[str] | None]


def make_email_query(rng, mailbox_ids):
    """Return a random query of Emails."""
    jmap_filter, model_filter = _make_filter(rng, mailbox_ids)
    query = query_pb2.MessageQuery(filter=model_filter, collapse_threads=rng.random() < 0.5)
    sort = []
    for name in rng.sample(list(_SORTS), rng.randrange(3)):
        key = query.sort.add(property=_SORTS[name], descending=rng.random() < 0.5)
        comparator = {"property": name, "isAscending": not key.descending}
        if name.endswith("Keyword"):
            key.keyword = rng.choice(KEYWORDS)
            comparator["keyword"] = key.keyword
        sort.append(comparator)

    def evaluate(snapshot):
        rows = snapshot.list_rows(query)
        return rows and [get_email_id(each.message) for each in rows]

    arguments = {"filter": jmap_filter, "sort": sort, "collapseThreads": query.collapse_threads}
    return ModelQuery("Email", arguments, evaluate)


def make_mailbox_query():
    """Return the query for the tree of the mailboxes that have no role."""

    def evaluate(snapshot, parent_id=""):
        ids = []
        for each in sorted(snapshot.mailboxes.values(), key=lambda each: each.name):
            if each.parent_id == parent_id and not each.role:
                ids += [each.id, *evaluate(snapshot, each.id)]
        return ids

    arguments = {
        "filter": {"hasAnyRole": False},
        "sort": [{"property": "name"}],
        "sortAsTree": True,
        "filterAsTree": True,
    }
    return ModelQuery("Mailbox", arguments, evaluate)


def _make_filter(rng, mailbox_ids):
    mailbox_id = rng.choice(mailbox_ids)
    keyword = rng.choice(KEYWORDS)
    in_mailbox = ({"inMailbox": mailbox_id}, {"in_mailbox_id": mailbox_id})
    conditions = [
        *[in_mailbox] * 4,
        ({"inMailboxOtherThan": [mailbox_id]}, {"in_other_than": {"ids": [mailbox_id]}}),
        ({"hasKeyword": keyword}, {"has_keyword": keyword}),
        ({"notKeyword": keyword}, {"not_keyword": keyword}),
        ({"allInThreadHaveKeyword": keyword}, {"all_in_thread_have_keyword": keyword}),
        ({"someInThreadHaveKeyword": keyword}, {"some_in_thread_have_keyword": keyword}),
        ({"noneInThreadHaveKeyword": keyword}, {"none_in_thread_have_keyword": keyword}),
        ({"hasAttachment": False}, {"has_attachment": False}),
        ({"minSize": 180}, {"size_min_bytes": 180}),
        ({"body": "apple"}, TEXT_FILTERS[0]),
    ]
    if rng.random() < 0.6:
        return rng.choice(conditions)
    operator = rng.choice(list(_OPERATORS))
    jmap_operands, model_operands = zip(*rng.sample(conditions, 2), strict=True)
    jmap_filter = {"operator": operator, "conditions": jmap_operands}
    return jmap_filter, {_OPERATORS[operator]: {"filters": model_operands}}
