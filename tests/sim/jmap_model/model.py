"""Predicts the contents of the account from the writes, and describes them as JMAP objects."""

from __future__ import annotations

from collections import defaultdict
from copy import copy, deepcopy
from typing import NamedTuple

from tests.sim.query_model.model import is_unread, list_mailbox_ids

from mailraft.client import MailboxRole

ACCOUNT = "alice@example.org"
EMAIL_PROPERTIES = ("threadId", "keywords", "mailboxIds", "size")
MAILBOX_PROPERTIES = (
    *("name", "parentId", "role"),
    *("totalEmails", "unreadEmails", "totalThreads", "unreadThreads"),
)
PROPERTIES = {"Email": EMAIL_PROPERTIES, "Thread": ("emailIds",), "Mailbox": MAILBOX_PROPERTIES}


class EmailValue(NamedTuple):
    """The mutable properties of a message."""

    keywords: frozenset[str]
    mailbox_ids: frozenset[str]
    marked_ids: frozenset[str] = frozenset()  # It has the Deleted flag in these of its mailboxes.

    @property
    def visible_ids(self):
        """The mailboxes in which JMAP shows the message."""
        return self.mailbox_ids - self.marked_ids


class MailboxValue(NamedTuple):
    """The mutable properties of a mailbox."""

    name: str
    parent_id: str = ""
    role: MailboxRole = MailboxRole.NONE


def get_email_key(message):
    """Return the Message-ID, which a client knows even if the response to its write is lost."""
    return message.derived.envelope.message_id


def get_mailbox_key(mailbox):
    """Return the part of a mailbox's name that the renames of this test preserve."""
    return mailbox.name.rpartition("-")[2]


def get_email_id(message):
    """Return the ID that JMAP has for a message."""
    return f"{message.id}-{message.thread_id}"


def list_values(snapshot):
    """Return the values of all messages and mailboxes of an AccountModel by their keys."""
    values = {}
    for each in snapshot.messages:
        mailbox_ids = frozenset(list_mailbox_ids(each))
        marked_ids = frozenset(e.mailbox_id for e in each.memberships if e.deleted)
        values[get_email_key(each)] = EmailValue(frozenset(each.keywords), mailbox_ids, marked_ids)
    for each in snapshot.mailboxes.values():
        role = MailboxRole(each.role)
        values[get_mailbox_key(each)] = MailboxValue(each.name, each.parent_id, role)
    return values


def hide_deleted(snapshot):
    """Return the part of an AccountModel that JMAP may show (RFC 8621 section 4.1.1)."""
    visible = copy(snapshot)
    visible.messages = []
    visible.threads = defaultdict(list)
    for stored in snapshot.messages:
        message = deepcopy(stored)
        del message.memberships[:]
        message.memberships.extend(each for each in stored.memberships if not each.deleted)
        if message.memberships:
            visible.messages.append(message)
            visible.threads[message.thread_id].append(message)
    return visible


class PredictedAccount:
    """The values that the writes must have produced. In an effect, None removes an object."""

    def __init__(self, snapshot):
        self.values = list_values(snapshot)
        self.uncertain_effects = []

    def apply(self, effect):
        """Record a write that has taken effect."""
        self.values = {key: each for key, each in (self.values | effect).items() if each}

    def check(self, snapshot, report):
        """Compare with the store. A write without a response applies entirely or not at all."""
        stored = list_values(snapshot)
        count = len(snapshot.messages) + len(snapshot.mailboxes)
        report.check_equal(len(stored), count, "the number of objects without duplicates")
        for effect in self.uncertain_effects:
            if all(stored.get(key) == each for key, each in effect.items()):
                self.apply(effect)
        self.uncertain_effects.clear()
        check_objects(report, stored, self.values, "the store and the model")


def check_objects(report, actual, expected, description):
    """Count one check that two dictionaries are equal, and report only their differences."""
    differences = {
        key: (actual.get(key), expected.get(key))
        for key in actual | expected
        if actual.get(key) != expected.get(key)
    }
    report.check(not differences, f"{description} differ: {differences}")


def describe_objects(snapshot, kind):
    """Return the objects of a data type by ID, as RFC 8621 defines them."""
    if kind == "Email":
        objects = map(_describe_email, snapshot.messages)
    elif kind == "Thread":
        objects = map(_describe_thread, snapshot.threads.values())
    else:
        objects = (_describe_mailbox(snapshot, each) for each in snapshot.mailboxes.values())
    return {each["id"]: each for each in objects}


def format_role(role):
    """Return the name of a role in JMAP."""
    return MailboxRole(role).name.lower() if role else None


def _describe_email(message):
    return {
        "id": get_email_id(message),
        "threadId": message.thread_id,
        "keywords": dict.fromkeys(message.keywords, True),
        "mailboxIds": dict.fromkeys(list_mailbox_ids(message), True),
        "size": message.size_bytes,
    }


def _describe_thread(members):
    ordered = sorted(members, key=lambda each: each.internal_time_ms)
    return {"id": members[0].thread_id, "emailIds": list(map(get_email_id, ordered))}


def _describe_mailbox(snapshot, mailbox):
    messages = [each for each in snapshot.messages if mailbox.id in list_mailbox_ids(each)]
    total_threads, unread_threads = snapshot.count_threads(mailbox.id)
    return {
        "id": mailbox.id,
        "name": mailbox.name,
        "parentId": mailbox.parent_id or None,
        "role": format_role(mailbox.role),
        "totalEmails": len(messages),
        "unreadEmails": sum(map(is_unread, messages)),
        "totalThreads": total_threads,
        "unreadThreads": unread_threads,
    }
