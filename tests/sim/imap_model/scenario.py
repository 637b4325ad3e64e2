"""One seeded sequence of random IMAP and API operations on one account, checked against a model."""

from __future__ import annotations

import asyncio
import random
import re
from collections.abc import Sequence

from tests.sim.imap_model.client import ModelClient, expand, find_number, parse_flags
from tests.sim.imap_model.model import (
    DELETED,
    Flags,
    Mailbox,
    Membership,
    Message,
    ModelReport,
    apply_store,
)

from mailraft.accounts.renaming.account import AccountRename
from mailraft.client import AsyncClient, Consistency, MailboxRole
from mailraft.v1 import mailbox_pb2
from mailraft.v1.common_pb2 import UidSet

MAILBOXES = ("INBOX", "Work", "Lists")
FLAGS = ("\\Seen", "\\Flagged", "\\Answered", "\\Deleted", "\\Deleted", "Todo", "todo", "$Junk")
CLIENTS = (
    ("", ""),
    ("", "IDLE"),
    ("CONDSTORE", ""),
    ("QRESYNC", ""),
    ("QRESYNC", ""),
    ("QRESYNC", "IDLE"),
    ("QRESYNC", "NOTIFY"),
)


class _NoProgress:
    def advance(self, done: int) -> None:
        """Ignore the progress of a rename."""


async def _no_aliases() -> tuple[()]:
    return ()


class Scenario:
    """A random test that applies each operation to both the server and the model.

    After the operations, it compares each client's view of its mailbox with the model.
    """

    def __init__(
        self, mail: AsyncClient, ports: Sequence[int], seed: int, report: ModelReport
    ) -> None:
        self._mail, self._ports, self._report = mail, ports, report
        self._random = random.Random(seed)
        self.log: list[str] = []
        self._account, self._other_name = "alice", "alicia"
        self._mailboxes: dict[str, Mailbox] = {}
        self._subjects = 0
        self._clients = [
            ModelClient(
                f"{number}:{extension or 'plain'}:{push}", extension, push, report, self.log
            )
            for number, (extension, push) in enumerate(CLIENTS)
        ]

    async def run(self, steps: int, initial_messages: int) -> None:
        """Run the given number of random operations, and raise FaultError at the first fault."""
        operations = {
            self._append: 10,
            self._store: 20,
            self._expunge: 8,
            self._copy_or_move: 10,
            self._fetch: 10,
            self._search: 5,
            self._synchronize: 10,
            self._select: 3,
            self._close: 1,
            self._reconnect: 5,
            self._resume_after_one_command: 10,
            self._deliver: 3,
            self._add_label: 3,
            self._race_stores: 3,
            self._race_readers: 5,
            self._audit: 2,
            self._recreate_mailbox: 0.5,
            self._recreate_account: 0.4,
            self._rename_account: 0.4,
        }
        try:
            await self._create_account()
            first = await self._prepare(self._clients[0])
            for done in range(0, initial_messages, 200):
                await self._append(first, "INBOX", min(200, initial_messages - done))
            for _ in range(steps):
                client = await self._prepare(self._random.choice(self._clients))
                [operation] = self._random.choices(list(operations), list(operations.values()))
                await operation(client)
                if client.push == "IDLE" and client.mailbox and self._random.random() < 0.8:
                    await client.start_idle()
                self._report.steps += 1
                del self.log[:-200]
            for client in self._clients:
                await self._reconnect(await self._prepare(client))
                await self._prepare(client)
            await self._audit(first)
        finally:
            for client in self._clients:
                client.disconnect()

    async def _prepare(self, client: ModelClient) -> ModelClient:
        """Bring the client into the selected state, and wait for the updates that must be pushed to
        it.
        """
        if client.connection is None:
            await client.connect(self._random.choice(self._ports), self._account)
        if not client.mailbox:
            await self._select(client)
        else:
            await client.receive_updates(self._mailboxes[client.mailbox])
        return client

    def _check_view(self, client: ModelClient) -> None:
        differences = client.find_differences(self._mailboxes[client.mailbox])
        self._report.check_equal(differences, [], f"the view of {client.name}")
        self._report.check(all(entry.uid for entry in client.view), "a UID was not sent")

    def _choose_messages(self, client: ModelClient) -> tuple[str, str, list[int]]:
        """Choose random messages, and return the command prefix, the sequence set and their
        UIDs.
        """
        known = [(n, each.uid) for n, each in enumerate(client.view, 1) if each.uid]
        count = len(known) if self._random.random() < 0.08 else self._random.randint(1, 3)
        chosen = self._random.sample(known, min(count, len(known)))
        uids = [uid for _, uid in chosen]
        # With NOTIFY, sequence numbers can change while a command is in flight.
        if not chosen or client.push == "NOTIFY" or self._random.random() < 0.5:
            return "UID ", ",".join(map(str, uids)) or "4000000000", uids
        return "", ",".join(str(number) for number, _ in chosen), uids

    def _choose_flags(self) -> tuple[str, Flags]:
        text = " ".join(self._random.sample(FLAGS, self._random.randint(0, 2)))
        return text, frozenset(text.lower().split())

    def _new_message(self, keywords: Flags) -> tuple[Message, bytes]:
        self._subjects += 1
        subject = f"subject-{self._subjects}"
        return Message(subject, keywords), f"Subject: {subject}\r\n\r\ntext\r\n".encode()

    async def _select(self, client: ModelClient) -> None:
        await client.select(self._random.choices(MAILBOXES, (6, 2, 1))[0])
        self._check_view(client)

    async def _synchronize(self, client: ModelClient) -> None:
        await client.ok("NOOP")
        await client.fetch_unknown()
        self._check_view(client)

    async def _reconnect(self, client: ModelClient) -> None:
        client.disconnect()

    async def _resume_after_one_command(self, client: ModelClient) -> None:
        """Disconnect after a command that may have had to delay an expunge, and then
        resynchronize.
        """
        name = client.mailbox
        if others := [
            each for each in self._active_clients() if each.mailbox == name and each is not client
        ]:
            await self._copy_or_move(self._random.choice(others))
        await self._random.choice((self._store, self._store, self._fetch))(client)
        client.disconnect()
        await client.connect(self._random.choice(self._ports), self._account)
        await client.select(name)
        self._check_view(client)

    async def _append(self, client: ModelClient, name: str = "", count: int = 0) -> None:
        name = name or self._random.choice((client.mailbox, *MAILBOXES))
        arguments, literals, expected = [], [], []
        for _ in range(count or self._random.randint(1, 3)):
            text, flags = self._choose_flags()
            message, raw = self._new_message(flags - {DELETED})
            arguments.append(f"({text}) {{}}")
            literals.append(raw)
            expected.append(self._mailboxes[name].add(message, DELETED in flags))
        lines = await client.ok(f"APPEND {name} {' '.join(arguments)}", *literals)
        self._report.check_equal(expand(lines[-1].split("]")[0].split()[-1]), expected, "APPENDUID")

    async def _deliver(self, _: ModelClient) -> None:
        message, raw = self._new_message(frozenset())
        self.log.append(f"{message.subject} is delivered")
        await self._mail.deliver(raw, [self._account])
        self._mailboxes["INBOX"].add(message)

    async def _add_label(self, client: ModelClient) -> None:
        """Put a message into a second mailbox through the API, as an import of labels does."""
        source, name = self._mailboxes[client.mailbox], self._random.choice(MAILBOXES)
        if not source.messages:
            return
        uid = self._random.choice(list(source.messages))
        if self._mailboxes[name].contains(source.messages[uid].message):
            return
        self.log.append(f"UID {uid} of {client.mailbox} is linked into {name}")
        by_name = await self._list_mailboxes()
        origin = by_name[client.mailbox]
        uid_set = UidSet(mailbox_id=origin.id, uid_validity=origin.uid_validity, ranges=[uid, uid])
        await self._mail.copy_messages(self._account, uid_set, by_name[name].id)
        self._mailboxes[name].add(source.messages[uid].message)

    async def _store(self, client: ModelClient, keyword: str = "") -> None:
        mailbox = self._mailboxes[client.mailbox]
        prefix, numbers, uids = self._choose_messages(client)
        text, flags = (keyword, frozenset([keyword])) if keyword else self._choose_flags()
        mode = self._random.choice(("+", "+", "-") if keyword else ("+", "+", "-", ""))
        silent = client.push != "NOTIFY" and self._random.random() < 0.5
        condition = ""
        if client.extension and self._random.random() < 0.3:
            condition = f"(UNCHANGEDSINCE {self._random.choice((client.modseq, 2**62))}) "
        entries = {entry.uid: entry for entry in client.view}
        uid_by_number = [0, *(entry.uid for entry in client.view)]

        def apply(tagged: str) -> None:
            modified = re.search(r"\[MODIFIED (\S+)\]", tagged)
            failed = (
                {n if prefix else uid_by_number[n] for n in expand(modified[1])}
                if modified
                else set()
            )
            self._report.check(not failed or (condition and str(2**62) not in condition), tagged)
            for uid in mailbox.filter_existing(set(uids) - failed):
                mailbox.messages[uid].store(mode, flags)
                if silent and (known := entries[uid].flags) is not None:
                    entries[uid].flags = apply_store(known, mode, flags)

        item = f"{mode}FLAGS{'.SILENT' * silent}"
        await client.ok(f"{prefix}STORE {numbers} {condition}{item} ({text})", on_tagged=apply)

    async def _expunge(self, client: ModelClient) -> None:
        mailbox = self._mailboxes[client.mailbox]
        prefix, numbers, uids = self._choose_messages(client)
        if not prefix:  # EXPUNGE applies to the messages that the client knows.
            await self._synchronize(client)
            uids = list(mailbox.messages)
        await client.ok(f"UID EXPUNGE {numbers}" if prefix else "EXPUNGE")
        for uid in mailbox.filter_existing(uids):
            if mailbox.messages[uid].deleted:
                del mailbox.messages[uid]
        differences = client.find_differences(self._mailboxes[client.mailbox])
        self._report.check_equal(differences, [], f"the view of {client.name}")

    async def _close(self, client: ModelClient) -> None:
        await self._synchronize(client)
        mailbox, command = (
            self._mailboxes[client.mailbox],
            self._random.choice(("CLOSE", "UNSELECT")),
        )
        await client.ok(command)
        client.leave_mailbox()
        if command == "CLOSE":
            mailbox.messages = {
                uid: each for uid, each in mailbox.messages.items() if not each.deleted
            }

    async def _copy_or_move(self, client: ModelClient) -> None:
        name, move = self._random.choice(MAILBOXES), self._random.random() < 0.6
        source, target = self._mailboxes[client.mailbox], self._mailboxes[name]
        move = move or len(target.messages) > 100
        prefix, numbers, uids = self._choose_messages(client)
        existing = source.filter_existing(uids)
        lines = await client.send(f"{prefix}{'MOVE' if move else 'COPY'} {numbers} {name}")
        if not (move or prefix) and len(existing) < len(uids):
            self._report.check(lines[-1].startswith("NO [EXPUNGEISSUED]"), lines[-1])
            target.uid_next += len(existing)  # The copies that were rolled back have used UIDs.
            return
        self._report.check(lines[-1].startswith("OK"), lines[-1])
        expected = []
        for uid in existing:
            message = source.messages[uid].message
            if not move or target.contains(message):
                message = Message(message.subject, message.keywords)
            expected.append((uid, target.add(message)))
            if move:
                del source.messages[uid]
        code = re.search(r"\[COPYUID \d+ (\S+) (\S+)\]", "\n".join(lines))
        pairs = list(zip(expand(code[1]), expand(code[2]), strict=True)) if code else []
        self._report.check_equal(pairs, expected, "COPYUID")

    async def _fetch(self, client: ModelClient, *, racing: bool = False) -> None:
        mailbox = self._mailboxes[client.mailbox]
        prefix, numbers, uids = self._choose_messages(client)
        choices = ["FLAGS", "ENVELOPE", "FLAGS BODY.PEEK[]", *([] if racing else ["BODY[]"])]
        items = self._random.choice(choices + ["MODSEQ", "FLAGS MODSEQ"] * bool(client.extension))
        modifier = ""
        if client.extension and items == "FLAGS" and self._random.random() < 0.5:
            vanished = " VANISHED" * (client.extension == "QRESYNC" and bool(prefix))
            modifier = f" (CHANGEDSINCE {self._random.choice((0, 1, client.modseq))}{vanished})"
        lines = await client.ok(f"{prefix}FETCH {numbers} (UID {items}){modifier}")
        if racing or modifier:
            return
        responses = [line for line in lines if re.match(r"\* \d+ FETCH", line)]
        existing = mailbox.filter_existing(uids)
        if client.push != "NOTIFY":
            first = [find_number("UID", line) for line in responses[: len(existing)]]
            self._report.check_equal(first, existing, "the first FETCH responses")
        for line in responses:
            if subject := re.search(r"subject-\d+", line):
                expected = mailbox.messages[find_number("UID", line)].message.subject
                self._report.check_equal(subject[0], expected, "the subject")
        for uid in existing if items == "BODY[]" else ():
            mailbox.messages[uid].store("+", frozenset(["\\seen"]))

    async def _search(self, client: ModelClient, *, racing: bool = False) -> None:
        keys = {"ALL": "", "SEEN": "\\seen", "DELETED": DELETED, "KEYWORD toDO": "todo"}
        if client.extension:
            keys["MODSEQ 1"] = ""
        key = self._random.choice(list(keys))
        lines = await client.ok(f"UID SEARCH {key}")
        if not racing:
            search_response = next(line for line in lines if line.startswith("* SEARCH")).split(
                "("
            )[0]
            flags = self._mailboxes[client.mailbox].flags_by_uid()
            expected = [uid for uid in flags if not keys[key] or keys[key] in flags[uid]]
            self._report.check_equal(
                [int(each) for each in search_response.split()[2:]], expected, f"SEARCH {key}"
            )

    def _active_clients(self) -> list[ModelClient]:
        return [client for client in self._clients if client.mailbox and not client.idling]

    async def _race_stores(self, _: ModelClient) -> None:
        """Let all clients change flags concurrently.

        Each client changes its own keyword, so the result does not depend on the order.
        """
        async with asyncio.TaskGroup() as group:
            for client in self._active_clients():
                group.create_task(self._store(client, f"client{self._clients.index(client)}"))

    async def _race_readers(self, writer: ModelClient) -> None:
        """Let the other clients read while one client writes. Their views are checked later."""

        async def read(client: ModelClient) -> None:
            for _ in range(3):
                operation = self._random.choice((self._fetch, self._fetch, self._search))
                await operation(client, racing=True)

        async with asyncio.TaskGroup() as group:
            for client in self._active_clients():
                if client is not writer:
                    group.create_task(read(client))
            for _ in range(3):
                await self._random.choice((self._store, self._copy_or_move, self._append))(writer)

    async def _read_mailbox(self, port: int, name: str) -> dict[int, tuple[str, Flags | None]]:
        """Return the subject and flags of each message by UID, as a new IMAP client sees them."""
        client = ModelClient("auditor", "", "", self._report, self.log)
        try:
            await client.connect(port, self._account)
            opened = await client.ok(f"EXAMINE {name}")
            *lines, _ = await client.ok("FETCH 1:* (UID FLAGS ENVELOPE)")
        finally:
            client.disconnect()
        lines = [line for line in lines if " FETCH " in line]
        self._report.check(f"* {len(lines)} EXISTS" in opened, "EXISTS differs from FETCH 1:*")
        return {
            find_number("UID", line): (re.findall(r"subject-\d+", line)[0], parse_flags(line))
            for line in lines
        }

    async def _audit(self, _: ModelClient) -> None:
        for port in self._ports:
            for name, mailbox in self._mailboxes.items():
                expected = {
                    uid: (each.message.subject, each.flags)
                    for uid, each in mailbox.messages.items()
                }
                self._report.check_equal(await self._read_mailbox(port, name), expected, name)

    async def _recreate_mailbox(self, client: ModelClient) -> None:
        name = self._random.choice([each for each in MAILBOXES[1:] if each != client.mailbox])
        await client.ok(f"DELETE {name}")
        await client.ok(f"CREATE {name}")
        self._mailboxes[name] = Mailbox()
        for other in self._clients:
            if other.mailbox == name:
                assert other.connection is not None
                if not other.idling and other.push != "NOTIFY":
                    other.connection.send("last NOOP\r\n")
                await self._expect_bye(other)

    async def _expect_bye(self, client: ModelClient) -> None:
        while not (await client.receive()).startswith("* BYE"):
            pass
        client.disconnect()

    async def _create_account(self) -> None:
        await self._mail.create_account(self._account)
        for name in MAILBOXES[1:]:
            await self._mail.create_mailbox(self._account, name)
        self._mailboxes = {name: Mailbox() for name in MAILBOXES}

    async def _expect_all_closed(self) -> None:
        """Wait until the server has ended every client's connection with BYE.

        The clients keep their caches, which only a new UIDVALIDITY can invalidate.
        """
        for client in self._clients:
            if client.connection is not None:
                await self._expect_bye(client)

    async def _recreate_account(self, _: ModelClient) -> None:
        self.log.append("the account is deleted and created again")
        await self._mail.delete_account(self._account, force=True)
        await self._create_account()
        await self._expect_all_closed()

    async def _rename_account(self, _: ModelClient) -> None:
        self.log.append("the account is renamed")
        mail = self._mail
        await AccountRename(
            mail, self._account, self._other_name, _NoProgress(), mail, _no_aliases
        ).run()
        self._account, self._other_name = self._other_name, self._account
        await self._expect_all_closed()
        await self._adopt_new_uids()

    async def _adopt_new_uids(self) -> None:
        """Check that a rename kept every message, and give the model the newly assigned UIDs.

        A message that is linked into two mailboxes can have the same subject and flags as an
        independent copy. Messages are therefore paired by all of their memberships.
        """
        memberships: dict[Message, dict[str, Membership]] = {}
        for name, mailbox in self._mailboxes.items():
            for membership in mailbox.messages.values():
                memberships.setdefault(membership.message, {})[name] = membership
            mailbox.messages = {}
        unpaired: dict[frozenset[object], list[dict[str, Membership]]] = {}
        for by_name in memberships.values():
            signature = frozenset(
                (name, (each.message.subject, each.flags)) for name, each in by_name.items()
            )
            unpaired.setdefault(signature, []).append(by_name)
        contents = {name: await self._read_mailbox(self._ports[0], name) for name in MAILBOXES}
        for uids in await self._read_uids_by_message():
            signature = frozenset((name, contents[name].pop(uid)) for name, uid in uids.items())
            self._report.check(unpaired.get(signature), f"the rename created {set(signature)}")
            for name, membership in unpaired[signature].pop().items():
                self._mailboxes[name].messages[uids[name]] = membership
        self._report.check_equal(
            [each for each in unpaired if unpaired[each]], [], "lost in the rename"
        )
        for name, mailbox in self._mailboxes.items():
            self._report.check_equal(contents[name], {}, f"messages of {name} that only IMAP shows")
            mailbox.messages = dict(sorted(mailbox.messages.items()))
            mailbox.uid_next = await self._read_uid_next(name)

    async def _list_mailboxes(self) -> dict[str, mailbox_pb2.Mailbox]:
        """Return the mailboxes of the account by IMAP name."""
        mailboxes = await self._mail.list_mailboxes(
            self._account, consistency=Consistency.LINEARIZABLE
        )
        return {
            "INBOX" if int(each.role) == MailboxRole.INBOX else each.name: each
            for each in mailboxes
        }

    async def _read_uids_by_message(self) -> list[dict[str, int]]:
        """Return, for each message, its UID in every mailbox that contains it."""
        names = {mailbox.id: name for name, mailbox in (await self._list_mailboxes()).items()}
        uids_by_id = {
            message.id: {names[each.mailbox_id]: each.uid for each in message.memberships}
            for mailbox_id, name in names.items()
            if name in MAILBOXES
            async for message in self._mail.iter_messages(self._account, mailbox_id)
        }
        return list(uids_by_id.values())

    async def _read_uid_next(self, name: str) -> int:
        client = self._clients[0]
        await client.connect(self._ports[0], self._account)
        lines = await client.ok(f"STATUS {name} (UIDNEXT)")
        client.disconnect()
        return find_number("UIDNEXT", lines[0])
