"""What an account should contain, and how a stored account is compared with that.

The model has no ids, because a rename or a restore changes them. A mailbox is identified by its
path, and a message by its position in a mailbox.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field

from mailraft.accounts.scripts.store import AccountScripts
from mailraft.client import AsyncClient, MailboxRole, MessageView, paths

INBOX = ("INBOX",)
DOCUMENTS = "notes/"


@dataclass(eq=False)
class ModelMessage:
    """One message. Several mailboxes can contain the same object."""

    raw: bytes
    keywords: frozenset[str] = frozenset()
    time_ms: int = 0  # The store chooses the time of a delivery, so it is learned at a check.


@dataclass
class ModelMailbox:
    """A mailbox. `messages` is in the order of the UIDs, and has the Deleted flag of each."""

    role: int = MailboxRole.NONE
    subscribed: bool = False
    messages: dict[ModelMessage, bool] = field(default_factory=dict)


@dataclass
class ModelAccount:
    """Everything that belongs to one person."""

    mailboxes: dict[tuple[str, ...], ModelMailbox] = field(default_factory=dict)
    documents: dict[str, bytes] = field(default_factory=dict)
    passwords: dict[str, str] = field(default_factory=dict)
    script: bytes = b""
    max_messages: int = 0

    def list_paths(self, message: ModelMessage) -> list[tuple[str, ...]]:
        """Return the paths of the mailboxes that contain a message."""
        return sorted(path for path, each in self.mailboxes.items() if message in each.messages)

    def count_messages(self) -> int:
        """Return the number of messages, as the quota counts them."""
        return len({message for each in self.mailboxes.values() for message in each.messages})


def _describe(raw, keywords, deleted, all_paths):
    subject = raw.partition(b"Subject: ")[2].partition(b"\r\n")[0].decode()
    # The gateway prepends trace fields to a delivered message.
    digest = hashlib.sha256(raw[raw.index(b"Message-ID:") :]).hexdigest()[:8]
    return subject, digest, sorted(keywords), deleted, all_paths


class AccountChecker:
    """Compares stored accounts with the model, and remembers what each UID has identified."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._bodies: dict[str, bytes] = {}  # A blob id is valid only within its account.
        self._uids: dict[tuple, str] = {}

    async def check(
        self, name: str, model: ModelAccount, *, ordered: bool = True, is_owner: bool = True
    ) -> None:
        """Assert that an account equals the model.

        Without `ordered`, the order of the messages may differ, and the model adopts the stored
        one. `is_owner` means that the person's mail clients see this account.
        """
        self._bodies.clear()
        listed = await self._client.list_mailboxes(name)
        path_by_id = paths.split_paths(listed)
        stored = {path_by_id[each.id]: (each.role, each.subscribed) for each in listed}
        expected = {path: (each.role, each.subscribed) for path, each in model.mailboxes.items()}
        assert stored == expected, f"mailboxes of {name}:\n stored {stored}\n model  {expected}"
        for mailbox in listed:
            await self._check_messages(name, model, mailbox, path_by_id, ordered, is_owner)
        active = await AccountScripts(self._client, name).get_active()
        assert (active[1] if active else b"") == model.script, f"script of {name}: {active}"
        documents = self._client.list_documents(name, DOCUMENTS, with_content=True)
        stored = {each.name: each.content async for each in documents}
        assert stored == model.documents, f"documents of {name}: {stored} != {model.documents}"
        account = await self._client.get_account(name)
        assert account.quota.max_messages == model.max_messages, f"quota of {name}: {account.quota}"
        assert account.usage.messages == model.count_messages(), f"usage of {name}: {account.usage}"
        if is_owner:
            assert await self._client.export_passwords(name) == model.passwords, "passwords"

    async def _check_messages(self, name, model, mailbox, path_by_id, ordered, is_owner):
        path = path_by_id[mailbox.id]
        messages = model.mailboxes[path].messages
        stored, times = [], []
        for uid, each in await list_by_uid(self._client, name, mailbox.id):
            if each.blob_id not in self._bodies:
                self._bodies[each.blob_id] = await self._client.fetch_body(name, each.id)
            deleted = any(m.deleted for m in each.memberships if m.mailbox_id == mailbox.id)
            all_paths = sorted(path_by_id[m.mailbox_id] for m in each.memberships)
            stored.append(_describe(self._bodies[each.blob_id], each.keywords, deleted, all_paths))
            times.append(each.internal_time_ms)
            if is_owner:
                key, digest = (path, mailbox.uid_validity, uid), stored[-1][1]
                assert self._uids.setdefault(key, digest) == digest, f"{key} names another message"
        expected = {
            each: _describe(each.raw, each.keywords, deleted, model.list_paths(each))
            for each, deleted in messages.items()
        }
        arrange = list if ordered else sorted
        assert arrange(stored) == arrange(expected.values()), (
            f"messages of {name} in {path}:\n stored {stored}\n model  {list(expected.values())}"
        )
        for description, time_ms in zip(stored, times, strict=True):
            message = next(each for each in expected if expected[each] == description)
            del expected[message]
            message.time_ms = message.time_ms or time_ms
            assert message.time_ms == time_ms, f"internal time of {description}"
            if is_owner:
                messages[message] = messages.pop(message)


async def list_by_uid(client: AsyncClient, name: str, mailbox_id: str) -> list[tuple]:
    """Return the messages of a mailbox with their UIDs, in the order of the UIDs."""
    found = [
        (next(m.uid for m in each.memberships if m.mailbox_id == mailbox_id), each)
        async for each in client.iter_messages(name, mailbox_id, view=MessageView.ENVELOPE)
    ]
    return sorted(found, key=lambda pair: pair[0])
