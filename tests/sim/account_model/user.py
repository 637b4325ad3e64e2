"""A person who uses an account and receives mail, and who applies each success to the model."""

from __future__ import annotations

import asyncio
import datetime as dt
import itertools
import random
from dataclasses import replace
from email.utils import formatdate

from tests.sim.account_model.model import (
    DOCUMENTS,
    INBOX,
    ModelAccount,
    ModelMailbox,
    ModelMessage,
    list_by_uid,
)

from filtered_mail import DELIVERED, FilteringGateway
from mailraft.accounts.addresses.rename_guard import AddressMovingError
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.scripts.store import AccountScripts
from mailraft.client import (
    AsyncClient,
    DeleteDocument,
    MailboxRole,
    NewMessage,
    PutDocument,
    errors,
    paths,
)

# There are few names, so that they are often reused and exchanged.
FOLDERS = ("A", "B", "C", "Work", "Entwürfe")
KEYWORDS = ("$seen", "$flagged", "$draft", "project")
ROLES = (MailboxRole.NONE, MailboxRole.TRASH, MailboxRole.SENT)
DEPTH_MAX = 4
RETRY_PAUSE_S, RETRIES_MAX = 0.05, 2_000
WEIGHTS = {
    "deliver": 8, "append": 4, "append_and_expunge": 1, "set_keywords": 3, "set_deleted": 1,
    "move": 3, "add_to_mailbox": 2, "duplicate": 1, "expunge": 4, "create_mailbox": 3,
    "delete_mailbox": 1, "recreate_mailbox": 1, "rename_mailbox": 3, "change_mailbox": 1,
    "write_document": 1, "write_script": 1, "set_password": 1,
}  # fmt: skip


class User:
    """Runs one random operation at a time. `addresses` must all reach this person."""

    def __init__(
        self,
        client: AsyncClient,
        gateways: list[FilteringGateway],
        resolver: AddressResolver,
        address: str,
        seed: int,
        log: list[str],
    ) -> None:
        self._client, self._gateways, self._resolver = client, gateways, resolver
        self._random, self._log, self._numbers = random.Random(seed), log, itertools.count()
        self.addresses = [address]
        self.model = ModelAccount({INBOX: ModelMailbox(MailboxRole.INBOX, subscribed=True)})
        self.operations = self.deliveries = self.deferrals = 0

    async def find_account(self) -> str:
        """Return the account that a login with any of the person's addresses opens now."""
        address = self._random.choice(self.addresses)
        name = await self._resolver.find_login_account(address)
        assert name, f"{address} is no login name"
        return name

    async def act(self) -> None:
        """Run one random operation."""
        (kind,) = self._random.choices(list(WEIGHTS), list(WEIGHTS.values()))
        await self._run(kind)
        self.operations += 1

    async def _run(self, kind: str, *arguments: object) -> object:
        """Run an operation. Like a mail client, log in again if the account has gone."""
        for _ in range(RETRIES_MAX):
            try:
                self._name = await self.find_account()
                account = await self._client.get_account(self._name)
                self._mail = self._client.for_incarnation(self._name, account.incarnation)
                listed = await self._mail.list_mailboxes(self._name)
                self._ids = {path: key for key, path in paths.split_paths(listed).items()}
                assert self._ids.keys() == self.model.mailboxes.keys(), f"{self._name}: {self._ids}"
                return await getattr(self, f"_{kind}")(*arguments)
            except errors.AccountNotFoundError, errors.OverloadedError, AddressMovingError:
                await asyncio.sleep(RETRY_PAUSE_S)
            except errors.OverQuotaError:
                assert self._is_full(), "the quota refused a message although it is not reached"
                return None
        raise AssertionError(f"{kind} was refused {RETRIES_MAX} times")

    def _note(self, text: str) -> None:
        self._log.append(f"user {self._name}: {text}")

    def _is_full(self) -> bool:
        return 0 < self.model.max_messages <= self.model.count_messages()

    # ---- Messages

    def _make_raw(self) -> bytes:
        number = next(self._numbers)
        size = self._random.choices([100, 20_000, 1_200_000], [200, 20, 1])[0]
        header = f"Message-ID: <{number}@example.net>\r\nSubject: m{number}\r\n\r\n"
        return header.encode() + (b"x" * 70 + b"\r\n") * (size // 72)

    def _choose_path(self) -> tuple[str, ...]:
        return self._random.choice(sorted(self.model.mailboxes))

    async def _choose_message(self):
        """Return the path, the model and the id of a random message, or None."""
        filled = sorted(path for path, each in self.model.mailboxes.items() if each.messages)
        if not filled:
            return None
        path = self._random.choice(filled)
        expected = list(self.model.mailboxes[path].messages)
        stored = await list_by_uid(self._mail, self._name, self._ids[path])
        subjects = [each.derived.envelope.subject for _, each in stored]
        assert subjects == [_get_subject(each.raw) for each in expected], (
            f"{self._name} has {subjects} in {path}, not {[_get_subject(m.raw) for m in expected]}"
        )
        # Users mostly work on new mail, which a running copy may not have seen yet.
        at = self._random.choice([-1, self._random.randrange(len(expected))])
        return path, expected[at], stored[at][1].id

    async def _deliver(self) -> None:
        local_part, _, domain = self._random.choice(self.addresses).partition("@")
        local_part = self._random.choice([local_part, local_part.upper(), f"{local_part}+tag"])
        raw = self._make_raw()
        received = f"Received: by mx (Postfix) id Q{next(self._numbers)}; {formatdate()}\r\n"
        for _ in range(RETRIES_MAX):
            gateway = self._random.choice(self._gateways)
            reply = await gateway.send_to_one(received.encode() + raw, f"{local_part}@{domain}")
            if reply == DELIVERED:
                break
            if reply[5:9] == ".2.2":
                raise errors.OverQuotaError(reply)
            assert reply.startswith("4"), f"mail for {local_part}@{domain} bounced: {reply}"
            self.deferrals += 1
            self._note(f"defer {_get_subject(raw)} to {local_part}@{domain}: {reply}")
            await asyncio.sleep(RETRY_PAUSE_S)
        else:
            raise AssertionError(f"mail for {local_part}@{domain} is still deferred: {reply}")
        # The active script names the keyword that it adds.
        keywords = frozenset(self.model.script.decode().split('"')[3:4])
        self.model.mailboxes[INBOX].messages[ModelMessage(raw, keywords)] = False
        self.deliveries += 1
        self._note(f"deliver {_get_subject(raw)} to {local_part}@{domain}")

    async def _append(self) -> ModelMessage:
        path = self._choose_path()
        existing = list(self.model.mailboxes[path].messages)
        time_ms = self._random.randrange(10**9) * 1000
        message = ModelMessage(self._make_raw(), self._choose_keywords(), time_ms)
        if existing and existing[0].time_ms and self._random.random() < 0.1:
            message = replace(existing[0])  # A copy must not merge identical messages.
        time = dt.datetime.fromtimestamp(0, dt.UTC) + dt.timedelta(milliseconds=message.time_ms)
        new = NewMessage(message.raw, sorted(message.keywords), time)
        await self._mail.append(self._name, [new], self._ids[path])
        self.model.mailboxes[path].messages[message] = False
        self._note(f"append {_get_subject(message.raw)} to {path}")
        return message

    async def _append_and_expunge(self) -> None:
        """Save a draft and remove it, so that the change feed may omit both changes."""
        if message := await self._run("append"):
            await asyncio.sleep(self._random.choice([0, 0.02, 0.1]))
            await self._run("expunge", message)

    def _choose_keywords(self) -> frozenset[str]:
        return frozenset(self._random.sample(KEYWORDS, self._random.randrange(3)))

    async def _set_keywords(self) -> None:
        if chosen := await self._choose_message():
            (path, message, message_id), keywords = chosen, self._choose_keywords()
            await self._mail.modify_keywords(self._name, [message_id], replace=sorted(keywords))
            message.keywords = keywords
            self._note(f"set {sorted(keywords)} on {_get_subject(message.raw)} in {path}")

    async def _set_deleted(self) -> None:
        if chosen := await self._choose_message():
            path, message, message_id = chosen
            messages = self.model.mailboxes[path].messages
            deleted = {self._ids[path]: not messages[message]}
            await self._mail.update_memberships(self._name, [message_id], deleted=deleted)
            messages[message] = not messages[message]
            self._note(f"toggle Deleted of {_get_subject(message.raw)} in {path}")

    async def _move(self, *, keep: bool = False) -> None:
        chosen, target = await self._choose_message(), self._choose_path()
        if chosen and chosen[1] not in self.model.mailboxes[target].messages:
            path, message, message_id = chosen
            await self._mail.update_memberships(
                self._name,
                [message_id],
                add=[self._ids[target]],
                remove=[] if keep else [self._ids[path]],
            )
            self.model.mailboxes[target].messages[message] = False
            if not keep:
                del self.model.mailboxes[path].messages[message]
            self._note(f"{'add' if keep else 'move'} {_get_subject(message.raw)} {path} {target}")

    async def _add_to_mailbox(self) -> None:
        await self._move(keep=True)

    async def _duplicate(self) -> None:
        if chosen := await self._choose_message():
            (path, message, message_id), target = chosen, self._choose_path()
            await self._mail.copy_messages(
                self._name, [message_id], self._ids[target], duplicate=True
            )
            self.model.mailboxes[target].messages[replace(message)] = False
            self._note(f"duplicate {_get_subject(message.raw)} from {path} to {target}")

    async def _expunge(self, message: ModelMessage | None = None) -> None:
        if message is not None:
            (path,) = self.model.list_paths(message)
            message_id = (await list_by_uid(self._mail, self._name, self._ids[path]))[-1][1].id
        elif chosen := await self._choose_message():
            path, message, message_id = chosen
        else:
            return
        await self._mail.expunge_messages(self._name, [message_id])
        for each in self.model.mailboxes.values():
            each.messages.pop(message, None)
        self._note(f"expunge {_get_subject(message.raw)} in {path}")

    # ---- Mailboxes

    def _choose_new_path(self) -> tuple[str, ...] | None:
        parent = self._random.choice([(), self._choose_path()])
        path = (*parent, self._random.choice(FOLDERS))
        return None if path in self.model.mailboxes or len(path) > DEPTH_MAX else path

    def _list_subtree(self, root: tuple[str, ...]) -> list[tuple[str, ...]]:
        return [path for path in self.model.mailboxes if path[: len(root)] == root]

    async def _create_mailbox(self, path: tuple[str, ...] | None = None) -> None:
        if path := path or self._choose_new_path():
            parent_id = self._ids.get(path[:-1], "")
            await self._mail.create_mailbox(self._name, path[-1], parent_id=parent_id)
            self.model.mailboxes[path] = ModelMailbox()
            self._note(f"create {path}")

    async def _delete_mailbox(self) -> tuple[str, ...] | None:
        path = self._choose_path()
        if path == INBOX or len(self._list_subtree(path)) > 1:
            return None
        await self._mail.delete_mailbox(self._name, self._ids[path], force=True)
        del self.model.mailboxes[path]
        self._note(f"delete {path}")
        return path

    async def _recreate_mailbox(self) -> None:
        if path := await self._run("delete_mailbox"):
            await self._run("create_mailbox", path)

    async def _rename_mailbox(self) -> None:
        old, new = self._choose_path(), self._choose_new_path()
        subtree = self._list_subtree(old)
        if old == INBOX or not new or new[: len(old)] == old:
            return
        if max(map(len, subtree)) - len(old) + len(new) > DEPTH_MAX:
            return
        await self._mail.update_mailbox(
            self._name, self._ids[old], name=new[-1], parent_id=self._ids.get(new[:-1], "")
        )
        for path in subtree:
            self.model.mailboxes[(*new, *path[len(old) :])] = self.model.mailboxes.pop(path)
        self._note(f"rename {old} to {new}")

    async def _change_mailbox(self) -> None:
        path, role = self._choose_path(), self._random.choice(ROLES)
        mailbox = self.model.mailboxes[path]
        if path == INBOX or (role and any(m.role == role for m in self.model.mailboxes.values())):
            return
        await self._mail.update_mailbox(
            self._name, self._ids[path], role=role, subscribed=not mailbox.subscribed
        )
        mailbox.role, mailbox.subscribed = role, not mailbox.subscribed
        self._note(f"give {path} the role {role.name}")

    # ---- Documents and passwords

    async def _write_document(self) -> None:
        name, content = f"{DOCUMENTS}{self._random.randrange(3)}", b"%d" % next(self._numbers)
        if name in self.model.documents and self._random.random() < 0.5:
            await self._mail.write_documents(self._name, [DeleteDocument(name)])
            del self.model.documents[name]
        else:
            await self._mail.write_documents(self._name, [PutDocument(name, content)])
            self.model.documents[name] = content
        self._note(f"write {name}")

    async def _write_script(self) -> None:
        source = b'require "imap4flags"; addflag "rule%d";' % next(self._numbers)
        await AccountScripts(self._mail, self._name).put("rules", source, activate=True)
        self.model.script = source
        self._note(f"activate {source.decode()}")

    async def _set_password(self) -> None:
        name = self._random.choice(["", "phone"])
        stored = "{SHA256.HEX}" + self._random.randbytes(32).hex()
        await self._mail.set_password(self._name, stored, name=name)
        self.model.passwords[name] = stored
        self._note(f"set the password {name!r}")


def _get_subject(raw: bytes) -> str:
    return raw.partition(b"Subject: ")[2].partition(b"\r\n")[0].decode()
