"""A user who changes an account at random, and a comparable description of an account."""

from __future__ import annotations

import datetime as dt
from contextlib import suppress

from mailraft.client import DeleteDocument, MailboxRole, NewMessage, PutDocument, errors, paths
from mailraft.v1 import mailbox_pb2

# The small sets make reused names and identical messages common.
_NAMES, _SUBJECTS = "ABCD", 6
_ROLES = [MailboxRole.NONE, MailboxRole.TRASH, MailboxRole.SENT]
_TIME = dt.datetime(2020, 1, 1, tzinfo=dt.UTC)
_REJECTIONS = (
    errors.AlreadyExistsError,
    errors.InvalidArgumentError,
    errors.LastMembershipError,
    errors.MailboxHasChildrenError,
    errors.NotFoundError,
)


async def read_contents(client, account):
    """Return the mailboxes by path, with their messages in order, and the application documents."""
    mailboxes = await client.list_mailboxes(account)
    names, contents = paths.build_paths(mailboxes), {}
    for mailbox in mailboxes:
        messages = [
            (
                await client.fetch_body(account, each.id),
                each.internal_time_ms,
                list(each.keywords),
                {names[item.mailbox_id]: item.deleted for item in each.memberships},
            )
            async for each in client.iter_messages(account, mailbox.id)
        ]
        properties = mailbox.role, mailbox.subscribed, mailbox.retention.undelete_window_ms
        contents[names[mailbox.id]] = properties, messages
    listing = client.list_documents(account, "webmail/", with_content=True)
    return contents, {each.name: each.content async for each in listing}


class RandomUser:
    """Makes one random change at a time. A change that the store rejects is skipped."""

    def __init__(self, client, account, rng):
        self._client, self._account, self._rng = client, account, rng
        self._expunged = []

    async def act(self):
        """Make one change."""
        rng = self._rng
        ids = [each.id for each in await self._client.list_mailboxes(self._account)]
        first, second = rng.choice(ids), rng.choice(ids)
        with suppress(*_REJECTIONS):
            match rng.randrange(10):
                case 0 | 1 | 2:
                    await self._change_mailbox(
                        first, rng.choice(["", second]), is_inbox=first == ids[0]
                    )
                case 3:
                    name = f"webmail/{rng.choice(_NAMES)}"
                    change = rng.choice([PutDocument(name, rng.randbytes(2)), DeleteDocument(name)])
                    await self._client.write_documents(self._account, [change])
                case 4 | 5:
                    await self._append(first)
                case _:
                    await self._change_messages(first, second)

    async def _append(self, mailbox_id):
        rng = self._rng
        new = [
            NewMessage(b"Subject: %d\r\n\r\n" % rng.randrange(_SUBJECTS), (), _TIME)
            for _ in range(rng.randint(1, 3))
        ]
        await self._client.append(self._account, new, mailbox_id)

    async def _change_mailbox(self, mailbox_id, parent_id, *, is_inbox):
        client, account, rng = self._client, self._account, self._rng
        name = rng.choice(_NAMES)
        match 0 if is_inbox else rng.randrange(6):
            case 0 | 1:
                await client.create_mailbox(account, name, parent_id=parent_id)
            case 2:
                await client.delete_mailbox(account, mailbox_id, force=True)
            case 3:
                await client.update_mailbox(account, mailbox_id, name=name, parent_id=parent_id)
            case 4:
                await client.update_mailbox(account, mailbox_id, role=rng.choice(_ROLES))
            case 5:
                # A restore deliberately does not bring back the rules that expunge mail.
                retention = mailbox_pb2.Retention(undelete_window_ms=rng.choice([None, 10**9]))
                await client.update_mailbox(
                    account, mailbox_id, subscribed=rng.random() < 0.5, retention=retention
                )

    async def _change_messages(self, mailbox_id, other_id):
        client, account, rng = self._client, self._account, self._rng
        ids = [each.id async for each in client.iter_messages(account, mailbox_id)]
        if not (ids := rng.sample(ids, min(len(ids), rng.randint(1, 2)))):
            return
        match rng.randrange(8):
            case 0:
                await client.modify_keywords(account, ids, replace=rng.sample(["a", "$seen"], 1))
            case 1:
                await client.update_memberships(
                    account, ids, deleted={mailbox_id: rng.random() < 0.7}
                )
            case 2 | 3:
                await client.move_messages(account, ids, other_id, source=mailbox_id)
            case 4 | 5:
                await client.copy_messages(account, ids, other_id, duplicate=rng.random() < 0.3)
            case 6:
                await client.expunge_messages(account, ids)
                self._expunged += ids
            case 7 if self._expunged:
                await client.undelete_messages(account, [self._expunged.pop()])
