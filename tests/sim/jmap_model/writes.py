"""Chooses the random writes of a round, and predicts their effects."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

from tests.sim.jmap_model.model import EmailValue, MailboxValue, get_email_key, get_mailbox_key
from tests.sim.query_model import inputs

from mailraft.client import MailboxRole

MAILBOXES_MIN = 4
MAILBOXES_MAX = 7
MESSAGES_TARGET = 60


class PlannedWrite(NamedTuple):
    """A write, and the new values of the objects that it changes."""

    protocol: str
    send: Callable[[], Awaitable[None]]
    effect: dict


class WritePlanner:
    """Plans writes that change different objects, so that their order does not matter."""

    def __init__(self, rng, numbers, snapshot, values, expunged):
        self._rng = rng
        self._numbers = numbers
        self._snapshot = snapshot
        self._values = values
        self._expunged = expunged
        self._mailbox_ids = list(snapshot.mailboxes)
        # Recent messages are preferred, so that one page of changes has several for one object.
        candidates = rng.choice((snapshot.messages, snapshot.messages[-8:]))
        self._unused = rng.sample(candidates, len(candidates))

    def plan(self, clients):
        """Return one write of a mailbox, or a write of messages for each client."""
        if len(self._mailbox_ids) < MAILBOXES_MIN or self._rng.random() < 0.2:
            client = self._rng.choice(clients)
            return [PlannedWrite(client.protocol, *self._change_mailbox(client))]
        return [PlannedWrite(each.protocol, *self._change_messages(each)) for each in clients]

    def _change_messages(self, client):
        rng = self._rng
        is_small = len(self._snapshot.messages) < MESSAGES_TARGET
        if not self._unused or rng.random() < (0.35 if is_small else 0.05):
            return self._append(client)
        if client.protocol == "gRPC" and self._expunged and rng.random() < 0.3:
            message = self._expunged.pop()
            target = rng.choice(self._mailbox_ids)
            value = EmailValue(frozenset(message.keywords), frozenset([target]))
            return partial(client.undelete, message, target), {get_email_key(message): value}
        message = self._unused.pop()
        key = get_email_key(message)
        changes = [self._toggle_keyword, self._move, self._expunge]
        if client.protocol != "JMAP":
            changes += [self._toggle_deleted] * 2
        elif self._values[key].visible_ids:
            changes.append(self._replace)
        else:  # A write to a hidden message must have no effect.
            change = rng.choice((self._toggle_keyword, self._replace, self._expunge))
            send, _ = change(client, message, self._values[key])
            return send, {}
        send, value = rng.choice(changes)(client, message, self._values[key])
        return send, {key: value}

    def _append(self, client):
        rng = self._rng
        targets = self._mailbox_ids
        if client.protocol == "IMAP":
            targets = [rng.choice(targets)]
        messages = []
        effect = {}
        for _ in range(rng.randint(1, 4) if client.protocol == "gRPC" else 1):
            number = next(self._numbers)
            new = inputs.make_message(rng, number, targets)
            # References to neighbours keep threads small, so that they go on merging in a long run.
            parents = rng.sample(range(number - 8, number + 4), rng.choice((0, 0, 0, 1, 2)))
            field = b"References:" + b"".join(b" <%d@model.example>" % each for each in parents)
            raw = re.sub(rb"References:[^\r]*", field, new.raw)
            is_deleted = client.protocol != "JMAP" and rng.random() < 0.1
            messages.append(dataclasses.replace(new, raw=raw, deleted=is_deleted))
            value = EmailValue(frozenset(new.keywords), frozenset(new.mailboxes))
            if is_deleted:
                value = value._replace(marked_ids=value.mailbox_ids)
            effect[f"{number}@model.example"] = value
        return partial(client.append, *messages), effect

    def _toggle_keyword(self, client, message, old):
        keyword = self._rng.choice(inputs.KEYWORDS)
        new = old._replace(keywords=old.keywords ^ {keyword})
        return partial(client.set_keyword, message, keyword, keyword in new.keywords), new

    def _toggle_deleted(self, client, message, old):
        mailbox_id = self._rng.choice(sorted(old.mailbox_ids))
        new = old._replace(marked_ids=old.marked_ids ^ {mailbox_id})
        return partial(client.set_deleted, message, mailbox_id, mailbox_id in new.marked_ids), new

    def _move(self, client, message, old):
        known_ids = old.visible_ids if client.protocol == "JMAP" else old.mailbox_ids
        targets = [each for each in self._mailbox_ids if each not in known_ids]
        if not targets:
            return self._expunge(client, message, old)
        source = self._rng.choice(sorted(known_ids))
        target = self._rng.choice(targets)
        mailbox_ids = (old.mailbox_ids - {source}) | {target}
        new = EmailValue(old.keywords, mailbox_ids, old.marked_ids - {source, target})
        return partial(client.move, message, source, target), new

    def _replace(self, client, message, old):
        keywords = self._rng.sample(inputs.KEYWORDS, self._rng.randrange(3))
        mailbox_ids = self._rng.sample(self._mailbox_ids, self._rng.randint(1, 2))
        marked_ids = old.marked_ids.difference(mailbox_ids)
        new = EmailValue(frozenset(keywords), marked_ids.union(mailbox_ids), marked_ids)
        return partial(client.replace, message, new), new

    def _expunge(self, client, message, old):
        if client.protocol != "IMAP":
            return partial(client.expunge, message), None
        if not old.marked_ids:
            return self._toggle_deleted(client, message, old)
        mailbox_id = self._rng.choice(sorted(old.marked_ids))
        return partial(client.expunge, message, mailbox_id), _remove_from(old, mailbox_id)

    def _change_mailbox(self, client):
        rng = self._rng
        mailboxes = self._snapshot.mailboxes.values()
        others = [each for each in mailboxes if each.role != MailboxRole.INBOX]
        parent_id = rng.choice(["", "", *(each.id for each in others if not each.parent_id)])
        prefix = f"{rng.choice('agnz')}{next(self._numbers)}"
        if len(mailboxes) < rng.randint(MAILBOXES_MIN, MAILBOXES_MAX):
            new = MailboxValue(prefix, parent_id)
            return partial(client.create_mailbox, new), {get_mailbox_key(new): new}
        mailbox = rng.choice(others)
        key = get_mailbox_key(mailbox)
        is_leaf = all(each.parent_id != mailbox.id for each in mailboxes)
        if is_leaf and rng.random() < 0.4:
            return self._delete_mailbox(client, mailbox)
        new = self._values[key]._replace(name=f"{prefix}-{key}")
        if is_leaf and parent_id != mailbox.id:
            new = new._replace(parent_id=parent_id)
        if client.protocol != "IMAP":
            has_trash = self._snapshot.find_role(MailboxRole.TRASH)
            new = new._replace(role=MailboxRole.NONE if has_trash else MailboxRole.TRASH)
        return partial(client.update_mailbox, mailbox.id, new), {key: new}

    def _delete_mailbox(self, client, mailbox):
        effect = {get_mailbox_key(mailbox): None}
        for key in map(get_email_key, self._snapshot.messages):
            if mailbox.id in self._values[key].mailbox_ids:
                effect[key] = _remove_from(self._values[key], mailbox.id)
        return partial(client.delete_mailbox, mailbox.id), effect


def _remove_from(value, mailbox_id):
    remaining = value.mailbox_ids - {mailbox_id}
    marked_ids = value.marked_ids - {mailbox_id}
    return EmailValue(value.keywords, remaining, marked_ids) if remaining else None
