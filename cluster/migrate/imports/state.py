"""The progress of an import on disk, which lets it resume after an interruption and be repeated."""

from __future__ import annotations

import hashlib
import json
import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self
from urllib.parse import quote

from mailraft.cluster import private
from mailraft.cluster.errors import FileError, SettingsError
from mailraft.cluster.migrate.files import NAME_MAX_CHARS
from mailraft.cluster.migrate.sources import maildir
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
PAGE_SIZE = 500
COPIES_MAX = 64  # The most copies of one message that are examined.


Target = tuple[str, str, str]  # The cluster ID, account incarnation and optional mailbox ID.


@dataclass(frozen=True, slots=True)
class Done:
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


class State:
    """An SQLite file that records which messages have been imported.

    Each request is recorded before it is sent, and again when its response arrives. Messages larger
    than `max_bytes` are skipped. That limit is fixed by the first run.
    """

    def __init__(self, path: Path) -> None:
        self._rows = sqlite3.connect(path, isolation_level=None, check_same_thread=False, timeout=1)
        self._path, self._target = path, 0
        self._run, self.max_bytes, self.account = 0, 0, ""

    @classmethod
    def open(cls, path: Path, account: str) -> State:
        """Open or create a state file, lock it, and start a new run.

        Raises SettingsError if the file belongs to another import, is invalid or is in use.
        """
        try:
            if not path.exists():
                _make(path, account, UPLOAD_MAX_BYTES, [])
            elif steps := _earlier(path):
                _make(path, str(steps[0]["account"]), _max_bytes(steps[0]), steps[1:])
        except OSError as error:
            what = f"cannot write the import state to {path}: {error.strerror}"
            raise FileError(what, "choose a different file with --state") from None
        state = cls(path)
        try:
            # The exclusive lock keeps other imports out. It also makes the WAL a single file that
            # is removed on close.
            state._rows.execute("PRAGMA locking_mode = EXCLUSIVE")
            state._rows.execute("PRAGMA journal_mode = WAL")
            [head] = state._rows.execute("UPDATE head SET run = run + 1 RETURNING *").fetchall()
        except sqlite3.OperationalError as error:
            state.close()
            raise SettingsError(
                f"{path} cannot be used: {error}", "another import may be running"
            ) from None
        except (sqlite3.DatabaseError, ValueError):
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

    def close(self) -> None:
        self._rows.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: object, _trace: object) -> None:
        self.close()
        if isinstance(error, sqlite3.DatabaseError):  # Typically the disk is full.
            what = f"cannot write the import state to {self._path} or to a temporary file: {error}"
            raise FileError(what) from error

    def choose(self, target: Target) -> bool:
        """Select the destination to which later calls refer, and return whether it is known.

        An unknown destination must be registered with `add_destination`.
        """
        query = "SELECT id FROM target WHERE cluster = ? AND account = ? AND mailbox = ?"
        found = self._rows.execute(query, target).fetchone()
        self._target = found[0] if found else 0
        return found is not None

    def begin(self, target: Target, messages: Sequence[Done]) -> None:
        """Register and select a new destination.

        `messages` are those that version 0.3.0 or earlier has already imported into it.
        """
        insert = "INSERT INTO target (cluster, account, mailbox) VALUES (?, ?, ?)"
        with self.step():
            self._target = self._rows.execute(insert, target).lastrowid or 0
            self.keep(messages)

    def keep_uids(self) -> None:
        """Record that all later runs for this destination must preserve UIDs.

        A run that did not would assign UIDs that denote other messages in the source.
        """
        self._rows.execute("UPDATE target SET keep_uids = 1 WHERE id = ?", (self._target,))

    def keeps_uids(self) -> bool:
        query = "SELECT keep_uids FROM target WHERE id = ?"
        return bool(self._rows.execute(query, (self._target,)).fetchone()[0])

    def note_mailbox(self, mailbox_id: str) -> None:
        self._rows.execute("INSERT INTO made VALUES (?, ?)", (self._target, mailbox_id))

    def made_mailboxes(self) -> list[str]:
        """Return the IDs of the mailboxes that imports have created, children before parents."""
        query = "SELECT mailbox_id FROM made WHERE target = ? ORDER BY rowid DESC"
        return [each for (each,) in self._rows.execute(query, (self._target,))]

    # ---- Imported messages -----------------------------------------------------------------------

    def get(self, key: str) -> Done | None:
        return next(self._select("SELECT * FROM done WHERE target = ? AND key = ?", key), None)

    def originals(self, original_id: str) -> list[Done]:
        """Return the records of a message that the source has in more than one folder."""
        # Without the last condition SQLite does not use the index.
        query = "SELECT * FROM done WHERE target = ? AND original_id = ? AND original_id != ''"
        return list(self._select(query, original_id)) if original_id else []

    def left(self, digest: bytes) -> list[Done]:
        """Return the records with this digest that the current run has not seen in the source."""
        query = "SELECT * FROM done WHERE target = ? AND digest = ? AND run < ? LIMIT ?"
        return list(self._select(query, digest, self._run, COPIES_MAX))

    def copies(self, digest: bytes) -> list[Done]:
        """Return the records with this digest that the current run has seen in the source."""
        query = "SELECT * FROM done WHERE target = ? AND digest = ? AND run = ? LIMIT ?"
        return list(self._select(query, digest, self._run, COPIES_MAX)) if digest else []

    def is_new(self) -> bool:
        """Return whether nothing has been imported into the selected destination yet."""
        query = "SELECT EXISTS (SELECT 1 FROM done WHERE target = ?)"
        return not self._rows.execute(query, (self._target,)).fetchone()[0]

    def unseen(self) -> Iterator[list[Done]]:
        """Yield pages of the records that the current run has not seen in the source.

        At the start of a run these are all records. At its end they are the messages that have
        disappeared.
        """
        query = "SELECT * FROM done WHERE target = ? AND key > ? AND run < ? ORDER BY key LIMIT ?"
        after = ""
        while page := list(self._select(query, after, self._run, PAGE_SIZE)):
            yield page
            after = page[-1].key

    def _select(self, query: str, *values: object) -> Iterator[Done]:
        for _, _, *row in self._rows.execute(query, (self._target, *values)):
            yield _done(row)

    def see(self, key: str) -> None:
        """Record that the current run has seen the message with this key in the source."""
        update = "UPDATE done SET run = ? WHERE target = ? AND key = ? AND run < ?"
        self._rows.execute(update, (self._run, self._target, key, self._run))

    def keep(self, messages: Sequence[Done]) -> None:
        """Save records of messages that are in the source and the account.

        Call it in a transaction.
        """
        insert = "INSERT OR REPLACE INTO done VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
        self._rows.executemany(insert, [(self._target, self._run, *_row(m)) for m in messages])

    def forget(self, key: str) -> None:
        self._rows.execute("DELETE FROM done WHERE target = ? AND key = ?", (self._target, key))

    @contextmanager
    def step(self) -> Iterator[None]:
        """Run the enclosed writes in one SQLite transaction."""
        self._rows.execute("BEGIN")
        try:
            yield
        except BaseException:
            self._rows.rollback()
            raise
        self._rows.execute("COMMIT")

    # ---- Requests in flight ----------------------------------------------------------------------

    def sending(self, request_id: bytes, messages: Sequence[Done]) -> None:
        """Record a request before it is sent. Its messages do not have a `message_id` yet."""
        with self.step():
            self.keep(messages)
            update = "UPDATE target SET request_id = ? WHERE id = ?"
            self._rows.execute(update, (request_id, self._target))

    def answered(self, messages: Sequence[Done], ids: Sequence[tuple[str, int]]) -> None:
        """Record the ID and UID that each message of a request received, in order.

        If `ids` is empty, the messages were not stored and their records are removed.
        """
        update = "UPDATE done SET message_id = ?, uid = ? WHERE target = ? AND key = ?"
        with self.step():
            for number, message in enumerate(messages):
                if ids:
                    self._rows.execute(update, (*ids[number], self._target, message.key))
                else:
                    self.forget(message.key)

    def unanswered(self) -> tuple[bytes, list[Done]]:
        """Return the request ID and the records of the request that was in flight when a run
        ended.
        """
        query = "SELECT request_id FROM target WHERE id = ?"
        [(request_id,)] = self._rows.execute(query, (self._target,))
        query = "SELECT * FROM done WHERE target = ? AND message_id = '' ORDER BY rowid"
        return request_id or b"", list(self._select(query))

    def earlier_keys(self) -> dict[str, str]:
        """Return the keys of the messages that version 0.3.0 or earlier imported, by message ID."""
        return dict(self._rows.execute("SELECT message_id, key FROM done WHERE target = 0"))


def state_path(source: Path, account: str) -> Path:
    """Return the default path of the state file, which is next to the source.

    If a state file with the name used by version 0.3.0 or earlier exists, that path is returned.
    """
    resolved = source.resolve()
    name = quote(account, safe=" !#$&'()+,;=@[]^_`{}~-").replace(".", "%2E")
    if len(name) > NAME_MAX_CHARS:
        digest = hashlib.sha256(repr((account,)).encode()).hexdigest()[:16]
        name = f"{name[: NAME_MAX_CHARS - 20].rpartition('%')[0]}~{digest}"
    earlier = resolved.parent / f"{resolved.name}.{name}.import.jsonl"
    return earlier if earlier.exists() else earlier.with_suffix(".db")


def earlier_key(name: str) -> str:
    """Return the key of a message that version 0.3.0 or earlier recorded by its file name."""
    return f"earlier {maildir.lasting_path(name)}"


def _make(path: Path, account: str, max_bytes: int, steps: list[dict[str, Any]]) -> None:
    """Create a state file atomically, converting the records of a legacy state file if given."""
    new = path.with_name(f"{path.name}.new")
    new.unlink(missing_ok=True)
    with open(new, "wb", opener=private.opener):
        pass
    with closing(sqlite3.connect(new)) as rows, rows:
        rows.executescript(_TABLES)
        rows.execute("INSERT INTO head VALUES (?, ?, 0)", (account, max_bytes))
        for step in steps:
            names = map(earlier_key, step["names"])
            noted = ((name, each) for name, each in zip(names, step["ids"], strict=True) if each)
            rows.executemany(
                "INSERT OR REPLACE INTO done (target, key, message_id) VALUES (0, ?, ?)", noted
            )
    new.replace(path)


def _earlier(path: Path) -> list[dict[str, Any]]:
    """Parse a JSON Lines state file of version 0.3.0 or earlier. Return [] for any other file."""
    with path.open("rb") as file:
        if file.read(1) != b"{":
            return []
    whole, _, _ = path.read_text("utf-8", errors="replace").rpartition("\n")
    try:
        lines = [json.loads(line) for line in whole.splitlines()]
    except ValueError:
        return []
    return lines if lines and {"run", "account"} <= lines[0].keys() else []


def _max_bytes(head: dict[str, Any]) -> int:
    """Return the message size limit of a legacy state file. Version 0.1.0 did not record it."""
    return int(head.get("max_bytes", MESSAGE_MAX_BYTES))


def _row(done: Done) -> tuple[object, ...]:
    return (
        done.key,
        done.message_id,
        done.mailbox_id,
        done.digest,
        done.size_bytes,
        " ".join(done.keywords),
        done.deleted,
        done.original_id,
        done.received_ms,
        done.uid,
    )


def _done(row: list[Any]) -> Done:
    key, message_id, mailbox_id, digest, size_bytes, keywords, deleted, *rest = row
    kept = tuple(keywords.split())
    return Done(key, message_id, mailbox_id, digest, size_bytes, kept, bool(deleted), *rest)
