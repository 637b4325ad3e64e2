"""Finds the messages of a source that the account has although the import state does not say so.

That happens after a restore, with a lost or outdated state file, and when the same mail is read
from another source. Messages are paired by their content, and each stored copy is used only once.
"""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import partial

from mailraft.migrate import marks
from mailraft.migrate.imports import digests
from mailraft.migrate.imports.account import ImportAccount
from mailraft.migrate.imports.mailboxes import MailboxMapper
from mailraft.migrate.imports.reverts import LocalChange
from mailraft.migrate.imports.state import PAGE_SIZE, ImportRecord
from mailraft.migrate.imports.threaded_source import ThreadedSource
from mailraft.migrate.sources.source import SourceItem, SourceMessage
from mailraft.v1.mailbox_pb2 import Mailbox
from mailraft.v1.message_pb2 import Membership, Message

_CONCURRENT_READS = 4
# `recorded` holds the memberships that the state accounts for, and `stored` holds the others.
# `wanted` holds the source messages without a record, and `size` the sizes of all their forms.
# `content` holds the hashes of the remote messages, of which each is downloaded once.
_TABLES = """
    CREATE TABLE recorded (mailbox_id, uid, PRIMARY KEY (mailbox_id, uid)) WITHOUT ROWID;
    CREATE TABLE stored (
        message_id, mailbox_id, uid, size_bytes, received_s, keywords, deleted, fingerprint
    );
    CREATE INDEX by_size ON stored (size_bytes);
    CREATE INDEX by_date ON stored (received_s);
    CREATE INDEX by_content ON stored (fingerprint, mailbox_id, uid);
    CREATE TABLE wanted (
        key, mailbox_id, uid, received_ms, keywords, deleted, original_id, digest, fingerprint,
        can_keep_uid
    );
    CREATE TABLE size (size_bytes PRIMARY KEY);
    CREATE TABLE content (id PRIMARY KEY, digest, fingerprint);
"""
_ANYWHERE = "SELECT rowid, * FROM stored WHERE fingerprint = :fingerprint"
_IN_MAILBOX = f"{_ANYWHERE} AND mailbox_id = :mailbox_id"
_AT_UID = f"{_IN_MAILBOX} AND uid = :uid"


class StoredCopyMatcher:
    """The unrecorded messages of both sides, in a temporary file."""

    def __init__(self, account: ImportAccount, mailboxes: MailboxMapper) -> None:
        self._account = account
        self._state = account.state
        self._mailboxes = mailboxes
        self._db = sqlite3.connect("", check_same_thread=False)
        self._db.row_factory = sqlite3.Row
        self._db.executescript(_TABLES)
        self.matched = 0
        self.left_different = 0  # These matches keep the flags or the mailbox of the account.

    def close(self) -> None:
        """Delete the temporary file."""
        self._db.close()

    def exclude(self, memberships: Iterable[Membership]) -> None:
        """Leave out memberships that the import state accounts for."""
        rows = [(each.mailbox_id, each.uid) for each in memberships]
        self._db.executemany("INSERT OR IGNORE INTO recorded VALUES (?, ?)", rows)

    async def load(self, source: ThreadedSource) -> None:
        """Read the unrecorded messages of both sides that may have a copy on the other side."""
        for mailbox in self._mailboxes.list_candidates():
            await self._list_stored(mailbox)
        if self._db.execute("SELECT 1 FROM stored").fetchone():
            await source.run(partial(self._read_source, source))
            await self._read_stored()

    async def _list_stored(self, mailbox: Mailbox) -> None:
        query = "SELECT count(*) FROM recorded WHERE mailbox_id = ?"
        [recorded] = self._db.execute(query, (mailbox.id,)).fetchone()
        if recorded == mailbox.total_messages:
            return
        account = self._account
        messages = account.client.iter_messages(account.name, mailbox.id, page_size=PAGE_SIZE)
        async for message in messages:
            for membership in message.memberships:
                if membership.mailbox_id == mailbox.id:
                    self._add_stored(message, membership)

    def _add_stored(self, message: Message, membership: Membership) -> None:
        query = "SELECT 1 FROM recorded WHERE mailbox_id = ? AND uid = ?"
        if self._db.execute(query, (membership.mailbox_id, membership.uid)).fetchone():
            return
        row = (
            message.id,
            membership.mailbox_id,
            membership.uid,
            message.size_bytes,
            message.internal_time_ms // 1000,
            " ".join(message.keywords),
            membership.deleted,
        )
        self._db.execute("INSERT INTO stored VALUES (?, ?, ?, ?, ?, ?, ?, NULL)", row)

    def _read_source(self, source: Iterable[SourceItem]) -> None:
        for item in source:
            if not isinstance(item, SourceMessage) or self._state.get(item.key):
                continue
            if self._may_be_stored(item):
                self._add_wanted(item)

    def _may_be_stored(self, message: SourceMessage) -> bool:
        if not message.size_bytes or message.received_ms is None:
            return True
        # Line endings can at most double the size.
        query = "SELECT 1 FROM stored WHERE size_bytes BETWEEN ? AND ? OR received_s = ?"
        values = (message.size_bytes // 2, message.size_bytes * 2, message.received_ms // 1000)
        return self._db.execute(query, values).fetchone() is not None

    def _add_wanted(self, message: SourceMessage) -> None:
        hashes = self._read_hashes(message)
        if hashes is None:
            return
        row = (
            message.key,
            self._mailboxes.find_mailbox_id(message.folder),
            message.uid,
            message.received_ms,
            " ".join(message.keywords),
            message.deleted,
            message.original_id,
            *hashes,
            self._mailboxes.can_keep_uid(message.folder, message.uid),
        )
        self._db.execute("INSERT INTO wanted VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", row)

    def _read_hashes(self, message: SourceMessage) -> tuple[bytes, bytes] | None:
        """Return the digest and the fingerprint of a message, or None if it is unreadable."""
        query = "SELECT digest, fingerprint FROM content WHERE id = ?"
        if known := self._db.execute(query, (message.content_id,)).fetchone():
            return known["digest"], known["fingerprint"]
        raw = digests.read_if_possible(message)
        if not raw:
            return None
        sizes = [(len(each),) for each in digests.list_forms(raw)]
        self._db.executemany("INSERT OR IGNORE INTO size VALUES (?)", sizes)
        hashes = (marks.compute_digest(raw), digests.compute_fingerprint(raw))
        if message.content_id:
            self._db.execute("INSERT INTO content VALUES (?, ?, ?)", (message.content_id, *hashes))
        return hashes

    async def _read_stored(self) -> None:
        # The date and the UID find a message with mixed line endings or rewritten flag fields.
        self._db.execute(
            "CREATE TABLE candidate AS SELECT rowid AS number, message_id FROM stored WHERE "
            "size_bytes IN size OR received_s IN (SELECT received_ms / 1000 FROM wanted) "
            "OR (mailbox_id, uid) IN (SELECT mailbox_id, uid FROM wanted)"
        )
        candidates = self._db.execute("SELECT * FROM candidate")
        while rows := candidates.fetchmany(_CONCURRENT_READS):
            reads = [self._account.read_body(each["message_id"]) for each in rows]
            bodies = await asyncio.gather(*reads)
            for row, raw in zip(rows, bodies, strict=True):
                values = (digests.compute_fingerprint(raw), row["number"])
                self._db.execute("UPDATE stored SET fingerprint = ? WHERE rowid = ?", values)

    def match_in_place(self) -> None:
        """Record the source messages that are in the mailbox of their folder."""
        with self._state.transaction():
            for query in (_AT_UID, _IN_MAILBOX):
                for wanted, stored in self._iter_pairs(query):
                    self._record(wanted, stored)

    def match_elsewhere(self) -> None:
        """Record the source messages that one of the two sides has filed in another mailbox."""
        with self._state.transaction():
            for wanted, stored in self._iter_pairs(_ANYWHERE):
                self._record(wanted, stored)

    def _iter_pairs(self, query: str) -> Iterator[tuple[sqlite3.Row, sqlite3.Row]]:
        for wanted in self._db.execute("SELECT rowid, * FROM wanted"):
            stored = self._db.execute(query, dict(wanted)).fetchone()
            if stored is not None:
                self._db.execute("DELETE FROM stored WHERE rowid = ?", (stored["rowid"],))
                self._db.execute("DELETE FROM wanted WHERE rowid = ?", (wanted["rowid"],))
                yield wanted, stored

    def _record(self, wanted: sqlite3.Row, stored: sqlite3.Row) -> None:
        self.matched += 1
        in_account = ImportRecord(
            wanted["key"],
            stored["message_id"],
            stored["mailbox_id"],
            wanted["digest"],
            stored["size_bytes"],
            tuple(stored["keywords"].split()),
            bool(stored["deleted"]),
            wanted["original_id"],
            stored["received_s"] * 1000,
            stored["uid"],
        )
        # With the mailbox of the folder, --expunge spares a copy that was filed in mailraft.
        in_source = replace(
            in_account,
            mailbox_id=wanted["mailbox_id"],
            keywords=tuple(wanted["keywords"].split()),
            deleted=bool(wanted["deleted"]),
        )
        is_filed = in_account.mailbox_id != in_source.mailbox_id
        has_other_flags = not in_account.has_same_flags(in_source)
        if not self._account.mode.trusts_source:
            self._state.record_borrowed(in_account.message_id)
            self.left_different += is_filed or has_other_flags
            self._state.save([replace(in_source, uid=wanted["uid"]) if is_filed else in_source])
            return
        if has_other_flags:
            self._state.record_local_change(in_account.digest, LocalChange.FLAGS)
        # A message that has left its folder and returned has a new UID, which its copy needs too.
        if is_filed or wanted["can_keep_uid"]:
            self._state.save_misplaced(in_account)
        else:
            self._state.save([in_account])
