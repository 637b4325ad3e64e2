"""The progress of an import on disk, which lets it resume after an interruption and be repeated."""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import shutil
import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple, Self
from urllib.parse import quote

from mailraft.common import private_files
from mailraft.common.errors import FileError, SettingsError
from mailraft.common.file_status import exists
from mailraft.common.private_files import check_writable
from mailraft.common.temporary_files import TemporarySpace, is_out_of_space
from mailraft.migrate.files import NAME_MAX_CHARS
from mailraft.migrate.sources import maildir
from mailraft.wire.limits import MESSAGE_MAX_BYTES, UPLOAD_MAX_BYTES

# A row of `target` identifies a destination by cluster ID, account incarnation (because a name can
# be reused) and requested mailbox. Target 0 holds the records of version 0.3.0 and earlier. `made`
# lists the mailboxes that an import created. In `done`, `run` is the last run that saw the message
# in the source, and the columns after it are the fields of ImportRecord.
_TABLES = """
    CREATE TABLE head (account TEXT, max_bytes INTEGER, run INTEGER);
    CREATE TABLE target (
        id INTEGER PRIMARY KEY, cluster TEXT, account TEXT, mailbox TEXT, request_id BLOB,
        keep_uids INTEGER DEFAULT 0
    );
    CREATE TABLE made (target INTEGER, mailbox_id TEXT);
    CREATE TABLE done (
        target INTEGER, run INTEGER, key TEXT, message_id TEXT, mailbox_id TEXT, digest BLOB,
        size_bytes INTEGER, keywords TEXT, deleted INTEGER, original_id TEXT, received_ms INTEGER,
        uid INTEGER, PRIMARY KEY (target, key)
    );
    CREATE INDEX by_digest ON done (target, digest, run);
    CREATE INDEX by_original ON done (target, original_id) WHERE original_id != '';
"""
# This table was added in version 0.5.0, so it is created when a state file is opened. It holds the
# digest that each script or document had in the source when it was last imported.
_DOCUMENT_TABLE = """
    CREATE TABLE IF NOT EXISTS document (
        target INTEGER, name TEXT, digest BLOB, PRIMARY KEY (target, name)
    )
"""
# This table is new in version 0.5.0 as well. It holds the fields of UidlOptions.
_UIDL_TABLE = """
    CREATE TABLE IF NOT EXISTS uidl (target INTEGER PRIMARY KEY, format TEXT, reuse_xuidl INTEGER)
"""
# This table is new in version 0.6.0. It holds the subscription that each folder last had in the
# source.
_SUBSCRIPTION_TABLE = """
    CREATE TABLE IF NOT EXISTS subscription (
        target INTEGER, folder TEXT, subscribed INTEGER, PRIMARY KEY (target, folder)
    )
"""
# These tables are new in version 1.0.0. `source` holds the location from which each target was last
# imported, which is NULL while the target is provisional. `local_change` holds the changes in the
# account that a run has decided to revert, until a run has reported them. `borrowed` holds the
# messages that were found by their content, and that another source may have brought.
_SOURCE_TABLES = """
    CREATE TABLE IF NOT EXISTS source (
        target INTEGER PRIMARY KEY, location BLOB, is_migration INTEGER DEFAULT 0
    );
    CREATE TABLE IF NOT EXISTS local_change (
        target INTEGER, digest BLOB, kind TEXT, PRIMARY KEY (target, digest, kind)
    );
    CREATE TABLE IF NOT EXISTS borrowed (
        target INTEGER, message_id TEXT, PRIMARY KEY (target, message_id)
    );
"""
_MISPLACED_PREFIX = "/misplaced "  # No key of a source starts with a slash.
PAGE_SIZE = 500
COPIES_MAX = 64  # The most copies of one message that are examined.


# The cluster ID, account incarnation and optional mailbox ID.
ImportDestination = tuple[str, str, str]


class UidlOptions(NamedTuple):
    """The settings `pop3_uidl_format` and `pop3_reuse_xuidl` of the source's server.

    An empty format means that it is the same as that of the gateways.
    """

    uidl_format: str = ""
    reuse_xuidl: bool | None = None


@dataclass(frozen=True, slots=True)
class ImportRecord:
    """The record that links a message in the source to its copy in the account.

    `message_id` is empty until the store has acknowledged the message. `digest` covers its bytes
    except for the header fields that mail clients modify. `keywords`, `deleted` and `received_ms`
    are the values in the source. `uid` is the UID in the account.
    """

    key: str
    message_id: str
    mailbox_id: str
    digest: bytes
    size_bytes: int
    keywords: tuple[str, ...]
    deleted: bool
    original_id: str = ""
    received_ms: int | None = None
    uid: int = 0

    def fold_keywords(self) -> frozenset[str]:
        """Return the keywords in lower case, in which the store compares them."""
        return frozenset(map(str.lower, self.keywords))

    def has_same_flags(self, other: ImportRecord) -> bool:
        """Return whether two records agree in their keywords and in the Deleted flag."""
        return self.fold_keywords() == other.fold_keywords() and self.deleted == other.deleted

    @property
    def is_misplaced(self) -> bool:
        """Whether the record was saved with `ImportState.save_misplaced`."""
        return self.key.startswith(_MISPLACED_PREFIX)


class ImportState:
    """An SQLite file that records which messages have been imported.

    Each request is recorded before it is sent, and again when its response arrives. Messages larger
    than `max_bytes` are skipped. That limit is fixed by the first run.
    """

    def __init__(self, path: Path) -> None:
        self._db = sqlite3.connect(path, isolation_level=None, check_same_thread=False, timeout=1)
        self._path, self._target = path, 0
        self._run, self.max_bytes, self.account = 0, 0, ""
        self.is_provisional = False  # The selected destination is not confirmed yet.

    @classmethod
    def open(cls, path: Path, account: str) -> ImportState:
        """Open or create a state file, lock it, and start a new run.

        Raises SettingsError if the file belongs to another import, is invalid or is in use.
        """
        try:
            if not exists(path):
                _create_state_file(path, account, UPLOAD_MAX_BYTES, [])
            elif legacy_entries := _read_legacy_state(path):
                _create_state_file(
                    path,
                    str(legacy_entries[0]["account"]),
                    _get_legacy_limit(legacy_entries[0]),
                    legacy_entries[1:],
                )
        except OSError as error:
            problem = f"cannot write the import state to {path}: {error.strerror}"
            raise FileError(problem, "choose a different file with --state") from None
        state = cls(path)
        try:
            # The exclusive lock keeps other imports out. It also makes the WAL a single file that
            # is removed on close.
            state._db.execute("PRAGMA locking_mode = EXCLUSIVE")
            state._db.execute("PRAGMA journal_mode = WAL")
            # One statement for both would need SQLite 3.35, and RHEL 9 has 3.34.
            state._db.execute("UPDATE head SET run = run + 1")
            [head] = state._db.execute("SELECT * FROM head").fetchall()
            state._db.execute(_DOCUMENT_TABLE)
            state._db.execute(_UIDL_TABLE)
            state._db.execute(_SUBSCRIPTION_TABLE)
            state._db.executescript(_SOURCE_TABLES)
            state._discard_provisional()
        except sqlite3.OperationalError as error:
            state.close()
            raise SettingsError(
                f"{path} cannot be used: {error}", "another import may be running"
            ) from None
        except sqlite3.DatabaseError, ValueError:
            state.close()
            raise SettingsError(
                f"{path} is not an import state file", "move or delete the file"
            ) from None
        state.account, state.max_bytes, state._run = head[:3]
        if state.account != account:
            state.close()
            hint = "choose a different file with --state"
            raise SettingsError(
                f"{path} is the state file of an import into a different account", hint
            )
        return state

    @classmethod
    @contextmanager
    def open_copy(cls, path: Path, account: str) -> Iterator[ImportState]:
        """Open a temporary copy of a state file, for a dry run. The file need not exist."""
        space = TemporarySpace.choose()
        content = f"a copy of {path}"
        with space.create_directory("mailraft-", content) as directory:
            copy = directory / path.name
            try:
                check_writable(path.parent)
                with (
                    space.report_full(content),
                    suppress(FileNotFoundError),
                    path.open("rb") as file,
                    copy.open("wb") as out,
                ):
                    space.require(path.stat().st_size, content)
                    fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)  # SQLite uses such locks.
                    shutil.copyfileobj(file, out)
                    shutil.copyfile(f"{path}-wal", f"{copy}-wal")  # A killed import leaves it.
            except BlockingIOError:
                raise SettingsError(f"{path} is locked", "another import may be running") from None
            except OSError as error:
                problem = f"cannot write the import state to {path}: {error.strerror}"
                raise FileError(problem, "choose a different file with --state") from None
            try:
                state = cls.open(copy, account)
            except SettingsError as error:
                message = error.message.replace(str(copy), str(path))
                raise SettingsError(message, error.hint) from None
            with state:
                yield state

    def close(self) -> None:
        self._db.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: object, _trace: object) -> None:
        self.close()
        if isinstance(error, sqlite3.DatabaseError):  # Typically the disk is full.
            problem = (
                f"cannot write the import state to {self._path} or to a temporary file: {error}"
            )
            space = TemporarySpace.choose_for_sqlite()
            hint = (
                f"free space there and in {space.directory}, or name other places with --state "
                f"and {space.option}"
            )
            raise FileError(problem, hint if is_out_of_space(error) else "") from error

    def has_destinations(self) -> bool:
        """Return whether an earlier run has imported the source into any account."""
        return self._db.execute("SELECT 1 FROM target").fetchone() is not None

    def select_destination(self, target: ImportDestination, location: str) -> bool:
        """Select the destination to which later calls refer, and return whether it is known.

        If none has the `location` of the source, the latest one is selected, and must be verified.
        An unknown destination must be registered with `add_destination`.
        """
        query = (
            "SELECT id FROM target LEFT JOIN source ON target = id "
            "WHERE cluster = ? AND account = ? AND mailbox = ? ORDER BY location IS ? DESC, id DESC"
        )
        row = self._db.execute(query, (*target, os.fsencode(location))).fetchone()
        self._target = row[0] if row else 0
        return row is not None

    def add_destination(self, target: ImportDestination) -> None:
        """Register and select a destination, which the next run discards unless it is confirmed."""
        insert = "INSERT INTO target (cluster, account, mailbox) VALUES (?, ?, ?)"
        with self.transaction():
            self._target = self._db.execute(insert, target).lastrowid or 0
            self._db.execute("INSERT INTO source (target) VALUES (?)", (self._target,))
        self.is_provisional = True

    def fork_destination(self) -> None:
        """Add a destination for another source, with the records that this run has seen there."""
        original = self._target
        query = "SELECT cluster, account, mailbox FROM target WHERE id = ?"
        self.add_destination(self._db.execute(query, (original,)).fetchone())
        insert = (
            "INSERT INTO done SELECT ?, run, key, message_id, mailbox_id, digest, size_bytes, "
            "keywords, deleted, original_id, received_ms, uid "
            "FROM done WHERE target = ? AND run = ?"
        )
        self._db.execute(insert, (self._target, original, self._run))
        borrow = (
            "INSERT OR IGNORE INTO borrowed SELECT target, message_id FROM done WHERE target = ?"
        )
        self._db.execute(borrow, (self._target,))

    def confirm_destination(self, location: str, *, is_migration: bool) -> None:
        """Record that the selected destination belongs to the source at a location."""
        update = "UPDATE source SET location = ?, is_migration = is_migration OR ? WHERE target = ?"
        with self.transaction():
            self._db.execute("INSERT OR IGNORE INTO source (target) VALUES (?)", (self._target,))
            self._db.execute(update, (os.fsencode(location), is_migration, self._target))
        self.is_provisional = False

    def _discard_provisional(self) -> None:
        rows = self._db.execute("SELECT target FROM source WHERE location IS NULL").fetchall()
        with self.transaction():
            self._db.executemany("DELETE FROM done WHERE target = ?", rows)
            self._db.executemany("DELETE FROM made WHERE target = ?", rows)
            self._db.executemany("DELETE FROM local_change WHERE target = ?", rows)
            self._db.executemany("DELETE FROM borrowed WHERE target = ?", rows)
            self._db.executemany("DELETE FROM source WHERE target = ?", rows)
            self._db.executemany("DELETE FROM target WHERE id = ?", rows)

    def get_location(self) -> str:
        """Return the location of the source in the last run, or "" if that is unknown."""
        query = "SELECT location FROM source WHERE target = ? AND location IS NOT NULL"
        row = self._db.execute(query, (self._target,)).fetchone()
        return os.fsdecode(row[0]) if row else ""

    def has_other_incarnation(self, cluster_id: str | None = None) -> bool:
        """Return whether another account of this name was a destination, in one or any cluster."""
        query = (
            "SELECT cluster, account FROM target "
            "EXCEPT SELECT cluster, account FROM target WHERE id = ?"
        )
        others = self._db.execute(query, (self._target,)).fetchall()
        return any(cluster_id in (None, cluster) for cluster, _ in others)

    def was_used_in_migration(self) -> bool:
        """Return whether any run has imported an account of a running migration."""
        return self._db.execute("SELECT 1 FROM source WHERE is_migration").fetchone() is not None

    def keep_uids(self) -> None:
        """Record that all later runs for this destination must preserve UIDs.

        A run that did not would assign UIDs that denote other messages in the source.
        """
        self._db.execute("UPDATE target SET keep_uids = 1 WHERE id = ?", (self._target,))

    def keeps_uids(self) -> bool:
        query = "SELECT keep_uids FROM target WHERE id = ?"
        return bool(self._db.execute(query, (self._target,)).fetchone()[0])

    def save_uidl_options(self, options: UidlOptions) -> None:
        """Record how this and all later runs for this destination determine POP3 UIDLs.

        An option that is not specified keeps its earlier value.
        """
        saved = self.get_uidl_options()
        options = UidlOptions(
            options.uidl_format or saved.uidl_format,
            saved.reuse_xuidl if options.reuse_xuidl is None else options.reuse_xuidl,
        )
        self._db.execute("INSERT OR REPLACE INTO uidl VALUES (?, ?, ?)", (self._target, *options))

    def get_uidl_options(self) -> UidlOptions:
        """Return the options that `save_uidl_options` has recorded, or the defaults."""
        query = "SELECT format, reuse_xuidl FROM uidl WHERE target = ?"
        row = self._db.execute(query, (self._target,)).fetchone()
        return UidlOptions(row[0], bool(row[1])) if row else UidlOptions()

    def get_subscription(self, folder: Sequence[str]) -> bool | None:
        """Return whether a source folder was subscribed in the last run, or None if unknown."""
        query = "SELECT subscribed FROM subscription WHERE target = ? AND folder = ?"
        row = self._db.execute(query, (self._target, json.dumps(folder))).fetchone()
        return bool(row[0]) if row else None

    def save_subscription(self, folder: Sequence[str], *, subscribed: bool) -> None:
        """Record whether a folder is subscribed in the source."""
        insert = "INSERT OR REPLACE INTO subscription VALUES (?, ?, ?)"
        self._db.execute(insert, (self._target, json.dumps(folder), subscribed))

    def record_mailbox(self, mailbox_id: str) -> None:
        self._db.execute("INSERT INTO made VALUES (?, ?)", (self._target, mailbox_id))

    def list_created_mailboxes(self) -> list[str]:
        """Return the IDs of the mailboxes that imports have created, children before parents."""
        query = "SELECT mailbox_id FROM made WHERE target = ? ORDER BY rowid DESC"
        return [each for (each,) in self._db.execute(query, (self._target,))]

    # ---- Imported scripts and documents ----------------------------------------------------------

    def get_document_digest(self, name: str) -> bytes | None:
        """Return the digest with which a document was last imported, or None if it never was."""
        query = "SELECT digest FROM document WHERE target = ? AND name = ?"
        row = self._db.execute(query, (self._target, name)).fetchone()
        return row[0] if row else None

    def save_document_digests(self, digests: Mapping[str, bytes]) -> None:
        """Record the digests of imported documents, by name."""
        insert = "INSERT OR REPLACE INTO document VALUES (?, ?, ?)"
        with self.transaction():
            self._db.executemany(insert, [(self._target, *each) for each in digests.items()])

    # ---- Imported messages -----------------------------------------------------------------------

    def get(self, key: str) -> ImportRecord | None:
        return next(self._select("SELECT * FROM done WHERE target = ? AND key = ?", key), None)

    def find_by_original_id(self, original_id: str) -> list[ImportRecord]:
        """Return the records of a message that the source has in more than one folder."""
        # Without the last condition SQLite does not use the index.
        query = "SELECT * FROM done WHERE target = ? AND original_id = ? AND original_id != ''"
        return list(self._select(query, original_id)) if original_id else []

    def find_unseen_copies(self, digest: bytes) -> list[ImportRecord]:
        """Return the records with this digest that the current run has not seen in the source."""
        query = "SELECT * FROM done WHERE target = ? AND digest = ? AND run < ? LIMIT ?"
        return list(self._select(query, digest, self._run, COPIES_MAX))

    def find_seen_copies(self, digest: bytes) -> list[ImportRecord]:
        """Return the records with this digest that the current run has seen in the source."""
        query = "SELECT * FROM done WHERE target = ? AND digest = ? AND run = ? LIMIT ?"
        return list(self._select(query, digest, self._run, COPIES_MAX)) if digest else []

    def is_new(self) -> bool:
        """Return whether nothing has been imported into the selected destination yet."""
        query = "SELECT EXISTS (SELECT 1 FROM done WHERE target = ?)"
        return not self._db.execute(query, (self._target,)).fetchone()[0]

    def count_records(self) -> int:
        """Return the number of messages that are recorded for the selected destination."""
        query = "SELECT count(*) FROM done WHERE target = ?"
        return int(self._db.execute(query, (self._target,)).fetchone()[0])

    def iter_records(self) -> Iterator[list[ImportRecord]]:
        """Yield pages of all records."""
        return self._iter_pages(self._run + 1)

    def iter_unseen(self) -> Iterator[list[ImportRecord]]:
        """Yield pages of the records that the current run has not seen in the source."""
        return self._iter_pages(self._run)

    def _iter_pages(self, before_run: int) -> Iterator[list[ImportRecord]]:
        query = "SELECT * FROM done WHERE target = ? AND key > ? AND run < ? ORDER BY key LIMIT ?"
        after = ""
        while page := list(self._select(query, after, before_run, PAGE_SIZE)):
            yield page
            after = page[-1].key

    def _select(self, query: str, *values: object) -> Iterator[ImportRecord]:
        for _, _, *row in self._db.execute(query, (self._target, *values)):
            yield _from_row(row)

    def mark_seen(self, key: str) -> None:
        """Record that the current run has seen the message with this key in the source."""
        update = "UPDATE done SET run = ? WHERE target = ? AND key = ? AND run < ?"
        self._db.execute(update, (self._run, self._target, key, self._run))

    def mark_prefix_seen(self, prefix: str) -> None:
        """Treat all messages whose keys begin with a prefix as seen in the source."""
        end = prefix[:-1] + chr(ord(prefix[-1]) + 1)
        update = "UPDATE done SET run = ? WHERE target = ? AND key >= ? AND key < ?"
        self._db.execute(update, (self._run, self._target, prefix, end))

    def save(self, messages: Sequence[ImportRecord]) -> None:
        """Save records of messages that are in the source and the account.

        Call it in a transaction.
        """
        insert = "INSERT OR REPLACE INTO done VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
        self._db.executemany(insert, [(self._target, self._run, *_to_row(m)) for m in messages])

    def save_misplaced(self, record: ImportRecord) -> None:
        """Save a record as if its message had left a folder of the source, so that it is moved.

        Call it in a transaction.
        """
        key = f"{_MISPLACED_PREFIX}{record.mailbox_id} {record.message_id}"
        self.forget(record.key)
        self.save([replace(record, key=key)])
        update = "UPDATE done SET run = 0 WHERE target = ? AND key = ?"
        self._db.execute(update, (self._target, key))

    def correct(self, record: ImportRecord) -> None:
        """Replace the flags and the UID of a record without marking it as seen."""
        update = "UPDATE done SET keywords = ?, deleted = ?, uid = ? WHERE target = ? AND key = ?"
        keywords = " ".join(record.keywords)
        self._db.execute(update, (keywords, record.deleted, record.uid, self._target, record.key))

    def record_borrowed(self, message_id: str) -> None:
        """Record that a message may have come into the account from another source."""
        self._db.execute("INSERT OR IGNORE INTO borrowed VALUES (?, ?)", (self._target, message_id))

    def is_borrowed(self, message_id: str) -> bool:
        """Return whether `record_borrowed` has recorded a message."""
        query = "SELECT 1 FROM borrowed WHERE target = ? AND message_id = ?"
        return self._db.execute(query, (self._target, message_id)).fetchone() is not None

    def record_local_change(self, digest: bytes, kind: str) -> None:
        """Record that a message was changed in the account, which its record no longer shows."""
        insert = "INSERT OR IGNORE INTO local_change VALUES (?, ?, ?)"
        self._db.execute(insert, (self._target, digest, kind))

    def has_local_change(self, digest: bytes, kind: str) -> bool:
        """Return whether `record_local_change` has recorded a change."""
        query = "SELECT 1 FROM local_change WHERE target = ? AND digest = ? AND kind = ?"
        return self._db.execute(query, (self._target, digest, kind)).fetchone() is not None

    def clear_local_changes(self) -> None:
        """Forget the changes in the account, after a run has reverted and reported them."""
        self._db.execute("DELETE FROM local_change WHERE target = ?", (self._target,))

    def forget(self, key: str) -> None:
        self._db.execute("DELETE FROM done WHERE target = ? AND key = ?", (self._target, key))

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Run the enclosed writes in one SQLite transaction."""
        self._db.execute("BEGIN")
        try:
            yield
        except BaseException:
            self._db.rollback()
            raise
        self._db.execute("COMMIT")

    # ---- Requests in flight ----------------------------------------------------------------------

    def record_request(self, request_id: bytes, messages: Sequence[ImportRecord]) -> None:
        """Record a request before it is sent. Its messages do not have a `message_id` yet."""
        with self.transaction():
            self.save(messages)
            update = "UPDATE target SET request_id = ? WHERE id = ?"
            self._db.execute(update, (request_id, self._target))

    def record_response(
        self, messages: Sequence[ImportRecord], ids: Sequence[tuple[str, int]]
    ) -> None:
        """Record the ID and UID that each message of a request received, in order.

        If `ids` is empty, the messages were not stored and their records are removed.
        """
        update = "UPDATE done SET message_id = ?, uid = ? WHERE target = ? AND key = ?"
        with self.transaction():
            for number, message in enumerate(messages):
                if ids:
                    self._db.execute(update, (*ids[number], self._target, message.key))
                else:
                    self.forget(message.key)

    def get_pending_request(self) -> tuple[bytes, list[ImportRecord]]:
        """Return the request ID and the records of the request that was in flight when a run
        ended.
        """
        query = "SELECT request_id FROM target WHERE id = ?"
        [(request_id,)] = self._db.execute(query, (self._target,))
        query = "SELECT * FROM done WHERE target = ? AND message_id = '' ORDER BY rowid"
        return request_id or b"", list(self._select(query))

    def get_legacy_keys(self) -> dict[str, str]:
        """Return the keys of the messages that version 0.3.0 or earlier imported, by message ID."""
        return dict(self._db.execute("SELECT message_id, key FROM done WHERE target = 0"))


def choose_state_path(source: Path, account: str) -> Path:
    """Return the default path of the state file, which is next to the source.

    If a state file with the name used by version 0.3.0 or earlier exists, that path is returned.
    """
    resolved = source.resolve()
    name = quote(account, safe=" !#$&'()+,;=@[]^_`{}~-").replace(".", "%2E")
    if len(name) > NAME_MAX_CHARS:
        digest = hashlib.sha256(repr((account,)).encode()).hexdigest()[:16]
        name = f"{name[: NAME_MAX_CHARS - 20].rpartition('%')[0]}~{digest}"
    legacy_path = resolved.parent / f"{resolved.name}.{name}.import.jsonl"
    return legacy_path if exists(legacy_path) else legacy_path.with_suffix(".db")


def make_legacy_key(name: str) -> str:
    """Return the key of a message that version 0.3.0 or earlier recorded by its file name."""
    return f"earlier {maildir.strip_volatile_path(name)}"


def _create_state_file(
    path: Path, account: str, max_bytes: int, legacy_entries: list[dict[str, Any]]
) -> None:
    """Create a state file atomically, converting the records of a legacy state file if given."""
    new = path.with_name(f"{path.name}.new")
    new.unlink(missing_ok=True)
    with open(new, "wb", opener=private_files.opener):
        pass
    with closing(sqlite3.connect(new)) as db, db:
        db.executescript(_TABLES)
        db.execute("INSERT INTO head VALUES (?, ?, 0)", (account, max_bytes))
        for entry in legacy_entries:
            names = map(make_legacy_key, entry["names"])
            pairs = ((name, each) for name, each in zip(names, entry["ids"], strict=True) if each)
            db.executemany(
                "INSERT OR REPLACE INTO done (target, key, message_id) VALUES (0, ?, ?)", pairs
            )
    new.replace(path)
    private_files.sync_directory(path.parent)


def _read_legacy_state(path: Path) -> list[dict[str, Any]]:
    """Parse a JSON Lines state file of version 0.3.0 or earlier. Return [] for any other file."""
    with path.open("rb") as file:
        if file.read(1) != b"{":
            return []
    complete_lines, _, _ = path.read_text("utf-8", errors="replace").rpartition("\n")
    try:
        lines = [json.loads(line) for line in complete_lines.splitlines()]
    except ValueError:
        return []
    return lines if lines and {"run", "account"} <= lines[0].keys() else []


def _get_legacy_limit(head: dict[str, Any]) -> int:
    """Return the message size limit of a legacy state file. Version 0.1.0 did not record it."""
    return int(head.get("max_bytes", MESSAGE_MAX_BYTES))


def _to_row(record: ImportRecord) -> tuple[object, ...]:
    return (
        record.key,
        record.message_id,
        record.mailbox_id,
        record.digest,
        record.size_bytes,
        " ".join(record.keywords),
        record.deleted,
        record.original_id,
        record.received_ms,
        record.uid,
    )


def _from_row(row: list[Any]) -> ImportRecord:
    key, message_id, mailbox_id, digest, size_bytes, keywords, deleted, *rest = row
    kept = tuple(keywords.split())
    return ImportRecord(key, message_id, mailbox_id, digest, size_bytes, kept, bool(deleted), *rest)
