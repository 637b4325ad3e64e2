"""Migrates from a Dovecot server that is in use, and exports back to Dovecot and mutt."""

import asyncio
import datetime as dt
import random
import re
import threading
from collections.abc import Iterator
from itertools import cycle
from pathlib import Path

import pytest
from bench.compare.daemon import make_directory
from imapclient import IMAPClient
from tests.compat.migration.programs import (
    PASSWORD,
    MaildirDovecot,
    convert_as_served,
    dovecot,
    run,
    search_with_mutt,
)
from tests.compat.migration.store import (
    ComparedMessage,
    ComparedMessages,
    MigrationCluster,
    compare,
    load_corpus,
)

from mailraft.migrate import files

pytestmark = pytest.mark.timeout(1800)

NODES = 3
USERS = ("one", "two", "three")
FOLDERS = ("INBOX", "Sent", "Entwürfe", "Work", "Work/2010", "Work/R&D/日本語", "Почта/Архив")
FLAGS = (
    "\\Seen",
    "\\Answered",
    "\\Flagged",
    "\\Draft",
    "\\Deleted",
    "$Forwarded",
    "Travel",
    "Junk",
)
MESSAGES = 5_000
MUTT_FLAGS = {"$seen": "~R", "$flagged": "~F", "$answered": "~Q"}
MBSYNC = """\
IMAPStore far
Host 127.0.0.1
Port {port}
User one
Pass any
SSLType IMAPS
CertificateFile {certificate}

MaildirStore near
Path {near}/
Inbox {near}/INBOX
SubFolders Verbatim

Channel all
Far :far:
Near :near:
Patterns *
Create Near
Sync Pull
CopyArrivalDate yes
SyncState *
"""


class SimulatedUsers:
    """Simulated users who receive, read, move and delete mail on the Dovecot server."""

    def __init__(self, server: MaildirDovecot) -> None:
        self._server, self._random = server, random.Random(20)
        # imapclient refuses NUL in a literal (RFC 9051 section 4.3).
        corpus = load_corpus(3 * MESSAGES)
        self._messages: Iterator[bytes] = (each.replace(b"\0", b" ") for each in corpus)
        self.stop = threading.Event()

    def fill(self) -> None:
        for number, user in enumerate(USERS):
            with self._server.login(user) as client:
                for name in (*FOLDERS[1:], "Before"):
                    client.create_folder(name)
                for _ in range(number, MESSAGES, len(USERS)):
                    self._receive(client, self._random.choice((*FOLDERS, "Before")))

    def _receive(self, client: IMAPClient, name: str) -> None:
        when = dt.datetime.fromtimestamp(self._random.randrange(10**9, 16 * 10**8), dt.UTC)
        flags = self._random.sample(FLAGS, self._random.randrange(4))
        client.append(name, next(self._messages), flags, when)

    def work(self) -> None:
        users = cycle(USERS)
        while not self.stop.wait(0.3):
            with self._server.login(next(users)) as client:
                self._receive(client, "INBOX")
                source, target = self._random.sample(FOLDERS, 2)
                client.select_folder(source)
                read, marked, gone, *moved = self._random.sample(client.search(), 5)
                client.add_flags(read, ["\\Seen"])
                client.set_flags(marked, self._random.sample(FLAGS, 2))
                client.move(moved, target)
                client.delete_messages(gone)
                client.uid_expunge(gone)


async def test_migration_from_live_server(
    store: MigrationCluster, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Repeated imports from a live Dovecot preserve bytes, dates, flags, folders and UIDs.

    Three imports run while users are active and one after they stop, both over IMAP and from the
    Maildir. A repeated export has the same content.
    """
    old = make_directory(directory / "old")
    async with dovecot(old) as server:
        monkeypatch.setenv("MAILRAFT_IMAP_PASSWORD", PASSWORD)
        monkeypatch.setenv("SSL_CERT_FILE", str(server.certificate))
        people = SimulatedUsers(server)
        await asyncio.to_thread(people.fill)

        async def import_all(*options: str) -> None:
            for user in USERS:
                url = f"imaps://{user}@127.0.0.1:{server.port}"
                await store.run("import", f"{user}-imap", url, *options)
                await store.run("import", user, old / user, *options)

        async def export_all() -> None:
            for format_ in ("maildir", "mbox"):
                await store.run("export", *USERS, format_, "--format", format_)

        working = asyncio.create_task(asyncio.to_thread(people.work))
        try:
            await import_all("--create", "--keep-uids")
            await export_all()
            with server.login("one") as client:
                client.rename_folder("Before", "Work/Après")
            await import_all()
            await import_all("--expunge")
        finally:
            people.stop.set()
            await working
        await import_all("--expunge")
        served = {user: server.fetch_messages(user) for user in USERS}
        stored = {user: await store.fetch_messages(user) for user in USERS}
        for user in USERS:
            compare(f"{user}, over IMAP", await store.fetch_messages(f"{user}-imap"), served[user])
            compare(f"{user}, from the Maildir", convert_as_served(stored[user]), served[user])
            on_disk = {each.read_bytes() for each in (old / user).rglob("[cn][ue][rw]/*")}
            assert not on_disk ^ {each.raw for each in stored[user].values()}
        await check_mbsync_import(store, server, served["one"])
    await export_all()
    async with dovecot(directory / "maildir") as server:
        for user in USERS:
            compare(f"{user}, exported to Dovecot", server.fetch_messages(user), served[user])
    for user in USERS:
        for format_ in ("maildir", "mbox"):
            check_with_mutt(directory, format_, user, stored[user])


def get_message_number(raw: bytes) -> int:
    """Return the number in the X-Number field of a corpus message."""
    return int(re.findall(rb"X-Number: (\d+)", raw)[0])


async def check_mbsync_import(
    store: MigrationCluster, server: MaildirDovecot, served: ComparedMessages
) -> None:
    """Import mbsync's copy of an account, and compare it with the server.

    Bytes and keywords are not compared, because mbsync adds a header field and drops keywords.
    """
    near = make_directory(store.directory / "mbsync")
    settings = MBSYNC.format(port=server.port, certificate=server.certificate, near=near)
    (store.directory / ".mbsyncrc").write_text(f"FSync no\n\n{settings}")
    run("mbsync", "--all", directory=store.directory)
    await store.run("import", "mbsync", near, "--create")
    fetched = {get_message_number(each.read_bytes()) for each in near.rglob("[cn][ue][rw]/*")}
    actual, expected = (
        {
            (name, get_message_number(entry.raw)): ComparedMessage(
                b"", entry.received_s, entry.flags - {"travel", "junk"}
            )
            for (name, _, _), entry in messages.items()
            if get_message_number(entry.raw) in fetched
        }
        for messages in (await store.fetch_messages("mbsync"), served)
    )
    compare("one, from mbsync's Maildir", actual, expected)


def check_with_mutt(directory: Path, format_: str, user: str, stored: ComparedMessages) -> None:
    """Check that mutt sees the right folder, flags and text of each exported message.

    The received year is checked only for mbox, because mutt takes it from the header in a Maildir.
    """
    is_mbox = format_ == "mbox"
    years = {str(year): f"~r {year}0101-{year}1231" for year in range(2001, 2021) if is_mbox}
    patterns = MUTT_FLAGS | years
    actual, expected = {}, {}
    for (name, _, _), entry in stored.items():
        flags = entry.flags | {str(dt.datetime.fromtimestamp(entry.received_s, dt.UTC).year)}
        text = normalize_text(files.quote_from_lines(entry.raw) if is_mbox else entry.raw)
        expected[name, get_message_number(entry.raw)] = ComparedMessage(
            text, 0, flags.intersection(patterns)
        )
    for name in {name for name, _ in expected}:
        path = tuple(name.split("/"))
        file = (
            f"{files.format_file_name(path)}.mbox"
            if is_mbox
            else files.format_maildir_directory(path)
        )
        every, *chosen = search_with_mutt(
            directory / format_ / user / file, ["~A", *patterns.values()], directory
        )
        having = {flag: set(raws) for flag, raws in zip(patterns, chosen, strict=True)}
        for raw in every:
            flags = frozenset(flag for flag in having if raw in having[flag])
            actual[name, get_message_number(raw)] = ComparedMessage(normalize_text(raw), 0, flags)
    compare(f"{user}, exported to mutt as {format_}", actual, expected)


def normalize_text(raw: bytes) -> bytes:
    """Return a message without its flag fields and without the bytes that mutt may change.

    When mutt pipes a malformed header, it adds a line ending and truncates a line at a NUL byte.
    """
    text = re.sub(rb"(?im)^(x-former-)?((x-)?status|x-keywords|x-mozilla-\w+):.*|\0.*", b"", raw)
    return text[text.index(b"X-Number") :].translate(None, b"\r\n")
