"""Computes the results of queries from a plain list of messages, as RFC 8621 describes them."""

from __future__ import annotations

from collections import defaultdict
from copy import deepcopy

from mailraft.client import MessageView
from mailraft.mime.collation import casefold_key
from mailraft.node.mailstore.queries.search import base_subject
from mailraft.v1 import common_pb2, query_pb2
from mailraft.v1 import search_pb2 as pb
from mailraft.wire.derived_text import format_address
from mailraft.wire.tokens import parse_message_id
from threaded_mail import DisjointSets

# The search has its own model for the meaning of text, so it supplies the matches of these.
TEXT_FILTERS = [
    pb.MessageFilter(text={"field": pb.TEXT_FIELD_BODY, "value": "apple"}),
    pb.MessageFilter(text={"field": pb.TEXT_FIELD_ANY, "value": "pear"}),
    pb.MessageFilter(text={"field": pb.TEXT_FIELD_FROM, "value": "user1"}),
    pb.MessageFilter(header={"name": "X-Priority"}),
]


def is_unread(message):
    """Return whether a message is unread (RFC 8621 section 2)."""
    return not {"$seen", "$draft"} & set(message.keywords)


def list_mailbox_ids(message):
    """Return the IDs of the mailboxes of a message."""
    return {each.mailbox_id for each in message.memberships}


def _is_within(time_ms, bounds):
    return (not bounds.HasField("from_ms") or time_ms >= bounds.from_ms) and (
        not bounds.HasField("below_ms") or time_ms < bounds.below_ms
    )


class AccountModel:
    """An account at one state, which is read without the query index."""

    @classmethod
    async def read(cls, client, account, text_matches):
        """Read an account. `text_matches` caches the matching TEXT_FILTERS of each message."""
        model = cls()
        model.state = (await client.list_messages(account, page_size=1)).state
        model.mailboxes = {each.id: each for each in await client.list_mailboxes(account)}
        listing = client.iter_search(account, view=MessageView.FULL, page_size=1000)
        model.messages = sorted(
            [each async for each in listing], key=lambda each: parse_message_id(each.id)
        )
        model.threads, model.text_matches = defaultdict(list), text_matches
        for each in model.messages:
            model.threads[each.thread_id].append(each)
        new = [each.id for each in model.messages if each.id not in text_matches]
        text_matches.update({each: [] for each in new})
        for start in range(0, len(new), 500):
            for text in TEXT_FILTERS:
                both = [pb.MessageFilter(ids={"ids": new[start : start + 500]}), text]
                async for each in client.iter_search(
                    account, pb.MessageFilter(all_of={"filters": both})
                ):
                    text_matches[each.id].append(text)
        return model

    def find_role(self, role):
        return next((each.id for each in self.mailboxes.values() if each.role == role), None)

    def count_threads(self, mailbox):
        """Return totalThreads and unreadThreads."""
        trash, total, unread = self.find_role(common_pb2.MAILBOX_ROLE_TRASH), 0, 0
        for members in self.threads.values():
            if any(mailbox in list_mailbox_ids(each) for each in members):
                places = [list_mailbox_ids(each) for each in members if is_unread(each)]
                total += 1
                unread += any(
                    trash in each if mailbox == trash else each != {trash} for each in places
                )
        return total, unread

    def list_rows(self, query):
        """Return all rows of a query, or None if it needs a mailbox that does not exist."""
        named = self.find_role(query.mailbox_role) if query.mailbox_role else query.mailbox_id
        required = [each.in_mailbox_id for each in (query.filter, *query.filter.all_of.filters)]
        mailbox = named or next(filter(None, required), "")
        if named is None or (mailbox and mailbox not in self.mailboxes):
            return None
        matches = [
            each
            for each in self.messages
            if (not named or named in list_mailbox_ids(each))
            and self._matches(query.filter, each, named)
        ]
        rows, seen, ids = [], set(), {each.id for each in matches}
        for each in _sort(matches, query.sort, mailbox, self._matches):
            if not query.collapse_threads:
                rows.append(query_pb2.QueryRow(position=len(rows), message=each))
            elif each.thread_id not in seen:
                seen.add(each.thread_id)
                thread = self._summarize(each.thread_id, ids, mailbox)
                rows.append(query_pb2.QueryRow(position=len(rows), message=each, thread=thread))
        return rows

    def link_threads(self, earlier):
        """Continue the links of an earlier model, if any, and check the threads against them."""
        self.links = deepcopy(earlier.links) if earlier else DisjointSets()
        for each in self.messages:
            self.links.unite([each.derived.envelope.message_id, *each.derived.references])
        linked = {
            (self.links.find(each.derived.envelope.message_id), each.thread_id)
            for each in self.messages
        }
        assert len(dict(linked)) == len(linked) == len(self.threads), "threads differ from links"
        for pair in linked:
            self.links.unite(pair)
        self._current_ids = {self.links.find(each): each for each in self.threads}

    def resolve_thread(self, object_id):
        """Return the current ID of a thread that was merged, and any other ID unchanged."""
        return self._current_ids.get(self.links.find(object_id), object_id)

    def _summarize(self, thread_id, matching_ids, mailbox):
        members = sorted(self.threads[thread_id], key=lambda each: each.internal_time_ms)[::-1]
        trash = self.find_role(common_pb2.MAILBOX_ROLE_TRASH)
        if mailbox == trash:
            members = [each for each in members if trash in list_mailbox_ids(each)]
        else:
            members = [
                each
                for each in members
                if each.id in matching_ids or list_mailbox_ids(each) != {trash}
            ]
        matching, senders = [each for each in members if each.id in matching_ids], {}
        for each in members:
            addresses = [a for a in each.derived.envelope.from_addrs if a.host or a.without_host]
            if addresses:
                senders.setdefault(
                    (addresses[0].mailbox.lower(), addresses[0].host.lower()), addresses[0]
                )
        return query_pb2.ThreadSummary(
            id=thread_id,
            total_messages=len(members),
            unread_messages=sum(map(is_unread, members)),
            matching_messages=len(matching),
            matching_unread_messages=sum(map(is_unread, matching)),
            participants=list(senders.values())[:10],
            total_participants=len(senders),
            newest_message_id=members[0].id,
            newest_time_ms=members[0].internal_time_ms,
            preview=members[0].derived.preview,
            draft_messages=sum("$draft" in each.keywords for each in members),
            newest_is_draft="$draft" in members[0].keywords,
            flagged=any("$flagged" in each.keywords for each in members),
            has_attachment=any(each.derived.has_attachment for each in members),
        )

    def _matches(self, node, message, mailbox):
        kind = node.WhichOneof("condition")
        if kind is None:
            return True
        value, envelope = getattr(node, kind), message.derived.envelope
        memberships = (each for each in message.memberships if mailbox in ("", each.mailbox_id))
        in_thread = (value in each.keywords for each in self.threads[message.thread_id])
        operands = (self._matches(each, message, mailbox) for each in getattr(value, "filters", ()))
        return {
            "all_of": lambda: all(operands),
            "any_of": lambda: any(operands),
            "none_of": lambda: not any(operands),
            "in_mailbox_id": lambda: value in list_mailbox_ids(message),
            "in_other_than": lambda: bool(list_mailbox_ids(message) - set(value.ids)),
            "has_keyword": lambda: value.lower() in message.keywords,
            "not_keyword": lambda: value.lower() not in message.keywords,
            "deleted": lambda: any(each.deleted == value for each in memberships),
            "size_min_bytes": lambda: message.size_bytes >= value,
            "size_below_bytes": lambda: message.size_bytes < value,
            "received": lambda: _is_within(message.internal_time_ms, value),
            "saved": lambda: any(_is_within(each.saved_time_ms, value) for each in memberships),
            "sent": lambda: (
                envelope.HasField("sent_time_ms") and _is_within(envelope.sent_time_ms, value)
            ),
            "header": lambda: node in self.text_matches[message.id],
            "text": lambda: node in self.text_matches[message.id],
            "has_attachment": lambda: message.derived.has_attachment == value,
            "thread_id": lambda: message.thread_id == self.resolve_thread(value),
            "modseq_min": lambda: message.modseq >= value,
            "uid_set": lambda: any(
                each.mailbox_id == value.mailbox_id
                and value.ranges[0] <= each.uid <= value.ranges[1]
                for each in message.memberships
            ),
            "ids": lambda: message.id in value.ids,
            "all_in_thread_have_keyword": lambda: all(in_thread),
            "some_in_thread_have_keyword": lambda: any(in_thread),
            "none_in_thread_have_keyword": lambda: not any(in_thread),
        }[kind]()


def _sort(messages, sort, mailbox, matches):
    """Sort messages that are in the order in which they were stored."""
    keys = [(each.property, each.descending) for each in sort] or [
        (pb.SORT_PROPERTY_RECEIVED_TIME, True)
    ]
    if len(keys) == 1 and keys[0][0] == pb.SORT_PROPERTY_RECEIVED_TIME:
        if mailbox:
            keys.append((pb.SORT_PROPERTY_UID, keys[0][1]))
        elif keys[0][1]:
            messages = messages[::-1]
    keywords = {each.property: each.keyword for each in sort}
    for name, descending in reversed(keys):
        if keywords.get(name):
            kind = pb.SortProperty.Name(name).removeprefix("SORT_PROPERTY_").lower()
            condition = pb.MessageFilter(**{kind: keywords[name]})
            values = {each.id: matches(condition, each, "") for each in messages}
        else:
            values = {
                each.id: _get_value(each, name, mailbox, 128 // len(keys)) for each in messages
            }
        messages = sorted(messages, key=lambda each: values[each.id], reverse=descending)
    return messages


def _get_value(message, name, mailbox, text_bytes):
    envelope = message.derived.envelope
    match name:
        case pb.SORT_PROPERTY_SENT_TIME if envelope.HasField("sent_time_ms"):
            return envelope.sent_time_ms
        case pb.SORT_PROPERTY_SENT_TIME | pb.SORT_PROPERTY_RECEIVED_TIME:
            return message.internal_time_ms
        case pb.SORT_PROPERTY_SIZE:
            return message.size_bytes
        case pb.SORT_PROPERTY_UID:
            return next(each.uid for each in message.memberships if each.mailbox_id == mailbox)
        case pb.SORT_PROPERTY_SUBJECT:
            return base_subject(envelope.subject).encode()[:text_bytes]
    addresses = envelope.from_addrs if name == pb.SORT_PROPERTY_FROM else envelope.to_addrs
    text = addresses[0].name or format_address(addresses[0]) if addresses else ""
    return casefold_key(text).encode()[:text_bytes]
