"""An import source that reads mbox, Maildir, .eml and Apple Mail files, and directories of them."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import chain
from pathlib import Path
from stat import S_ISREG

from mailraft.cluster.errors import CorpusError
from mailraft.cluster.migrate import folders, header, marks
from mailraft.cluster.migrate.corpus import (
    LEADS_OUT,
    MESSAGE_SUFFIX,
    PACKED_SUFFIX,
    Corpus,
    leads_out,
)
from mailraft.cluster.migrate.files import Dialect
from mailraft.cluster.migrate.folders import INBOX
from mailraft.cluster.migrate.sources import apple, exported, kinds, maildir, mbox, saved
from mailraft.cluster.migrate.sources.disk_map import DiskMap
from mailraft.cluster.migrate.sources.exported import Notes
from mailraft.cluster.migrate.sources.maildir import Maildir
from mailraft.cluster.migrate.sources.source import Folder, Found, LeftOut, Message, Note

READS_MAX = 3
OTHERS_MAX = 3  # The number of files to list in the error if none contains mail.

_MBOX_SUFFIXES = (".mbox", ".mbx", ".mbs")
# Thunderbird stores the subfolders of "Work" in "Work.sbd".
_FOLDER_SUFFIXES = (*_MBOX_SUFFIXES, ".sbd", ".imapmbox")
_STATE = re.compile(r"\.import\.(?:db(?:-wal)?|jsonl)$")
_USUAL_FIELDS = {b"from", b"to", b"subject", b"date", b"received", b"message-id", b"return-path"}


def check_there(path: Path) -> None:
    if not path.exists():
        raise CorpusError(f"there is no mail at {path}", "specify an existing file or directory")
    if not (path.is_file() or path.is_dir()):
        raise CorpusError(
            f"{path} is not a regular file or directory", "save the mail to a file first"
        )


class Files:
    """An import source that reads a file or directory tree, always in the same order.

    An unreadable item is reported and skipped. So is a symbolic link that points outside the
    directory, because otherwise the author of the directory could have any file of this machine
    imported.
    """

    def __init__(self, path: Path, max_bytes: int, dialect: Dialect | None = None) -> None:
        """Prepare to read a path. Raises CorpusError if it is not an existing file or directory."""
        check_there(path)
        self._path, self._max_bytes = path, max_bytes
        self._root = path if path.is_dir() else path.parent
        self._dialect = dialect
        self._subscribed: set[tuple[str, ...]] = set()  # If it is empty, all are subscribed.

    def size_bytes(self) -> int:
        return self._path.stat().st_size if self._path.is_file() else _size_bytes(self._path)

    def __iter__(self) -> Iterator[Found]:
        """Yield the folders, messages and skipped items. Raises CorpusError if there is no mail."""
        notes, below = Notes(self._root, ()), Path(f"{self._path}.sbd")
        if self._path.is_dir():
            self._subscribed = maildir.subscriptions(self._path)
            found = self._folder(self._path, (), notes)
        elif below.is_dir():  # This is a Thunderbird folder with subfolders.
            inside = self._folder(below, _below(below, False), notes)
            found = chain(self._file(self._path, (), notes), inside)
        else:
            found = self._file(self._path, None, notes)
        others: list[str] = []
        mail = False
        for each in found:
            if isinstance(each, LeftOut) and not each.lost:
                others = [*others, f"{each.name}: {each.why}"][:OTHERS_MAX]
            else:
                mail = True
            yield each
        if not mail:
            hint = "; ".join(others) or "the directory is empty"
            raise CorpusError(f"there is no mail at {self._path}", hint)

    def _name(self, path: Path) -> str:
        return folders.readable(path.relative_to(self._root).as_posix())

    # ---- Directories -----------------------------------------------------------------------------

    def _folder(self, path: Path, names: tuple[str, ...], notes: Notes) -> Iterator[Found]:
        """Yield the mail in a directory. `names` is its mailbox path, which is empty for INBOX."""
        try:
            yield from self._inside(path, names, notes)
        except OSError as error:
            yield LeftOut(self._name(path), f"cannot be read: {error.strerror}")

    def _inside(self, path: Path, names: tuple[str, ...], notes: Notes) -> Iterator[Found]:
        with os.scandir(path) as entries:
            inside = DiskMap((each.name, "folder" if each.is_dir() else "file") for each in entries)
        is_export = any(map(inside.get, exported.NAMES))
        if is_export:
            notes = notes if path == self._root else Notes(path, names)
            yield from notes.problems()
        states = maildir.states_of([path / name for name, kind in inside if kind == "folder"])
        if states:
            yield from self._maildir(path, Maildir(path, states), names, notes)
        elif folder := notes.folder(path):
            yield folder
        read = {maildir.COURIER_KEYWORDS, *(each.name for each in states.values())}
        if inside.get(apple.MESSAGES) and any((path / apple.MESSAGES).glob(f"*{apple.SUFFIX}")):
            read.add(apple.ATTACHMENTS)  # They are read together with their messages.
        for name, _ in inside:
            if name not in read and name not in exported.NAMES:
                yield from self._entry(path / name, names, notes, in_maildir=bool(states))
        if is_export:
            yield from notes.missing()

    def _entry(
        self, path: Path, names: tuple[str, ...], notes: Notes, *, in_maildir: bool
    ) -> Iterator[Found]:
        if path.is_symlink() and leads_out(self._root, path):
            yield LeftOut(self._name(path), LEADS_OUT)
        elif path.is_file():
            yield from self._file(path, names, notes)
        elif path.is_dir() and not path.is_symlink():
            yield from self._folder(path, names + _below(path, in_maildir), notes)
        elif path.is_dir():
            yield LeftOut(
                self._name(path),
                "symbolic link to a directory that is already included",
                lost=False,
            )
        elif not kinds.OF_PROGRAMS.fullmatch(path.name):
            yield LeftOut(self._name(path), "not a regular file or directory", path.is_symlink())

    def _maildir(
        self, where: Path, box: Maildir, names: tuple[str, ...], notes: Notes
    ) -> Iterator[Found]:
        subscribed = not self._subscribed or names in self._subscribed
        folder = Folder(_mailbox(names), None, box.uid_validity, box.uid_next, subscribed)
        files: Iterable[maildir.File] = box
        if noted := notes.folder(where, folder):
            folder = replace(folder, path=noted.path, role=noted.role)
            yield folder
        else:  # Version 0.3.0 wrote the UIDs only to the index.
            files = sorted(box, key=lambda file: notes.uid(box.path(file)))
        unnamed: set[str] = set()
        for file in files:
            path = box.path(file)
            if path.is_symlink() and leads_out(self._root, path):
                yield LeftOut(self._name(path), LEADS_OUT)
                continue
            unnamed.update(file.letters)
            message = Message(
                folder,
                _key(folder, file),
                self._name(path),
                partial(self._read, partial(box.find, file)),
                keywords=file.keywords,
                deleted=file.deleted,
                received_ms=box.received_ms(file),
                uid=file.uid,
            )
            if entry := notes.entry(path):
                # Other programs record flag changes in the file name and do not update the index.
                others = {each for each in entry.keywords if not box.has_letter(each)}
                keywords = tuple(sorted(others.union(file.keywords)))
                yield replace(
                    notes.applied(message, entry), keywords=keywords, deleted=file.deleted
                )
            elif file.name.endswith(MESSAGE_SUFFIX):  # Thunderbird keeps the flags in the header.
                yield from _marked(message, header.fields(saved.start_of(path)), message.key)
            else:
                yield replace(message, read=partial(self._opened, message.read))
        for file in box.later:
            name = self._name(box.path(file))
            yield LeftOut(name, "arrived during the import", lost=False, key=_key(folder, file))
        for path in sorted(box.folders):
            yield from self._folder(path, (*names, path.parent.name, *_below(path, False)), notes)
        if unnamed:
            why = (
                f"keyword letters {', '.join(sorted(unnamed))} are not defined in dovecot-keywords"
            )
            yield LeftOut("/".join(folder.path), why, lost=False)

    # ---- Files -----------------------------------------------------------------------------------

    def _file(self, path: Path, names: tuple[str, ...] | None, notes: Notes) -> Iterator[Found]:
        """Yield the mail in a file.

        `names` is the mailbox path of its directory, or None if this file is the entire source.
        """
        alone = names is None
        names = names or ()
        lower = path.name.lower()
        try:
            if lower.startswith("._"):  # This is macOS metadata (AppleDouble).
                return
            if lower.endswith(PACKED_SUFFIX):
                yield from self._packed(path)
            elif lower.endswith(apple.SUFFIX):
                yield from self._emlx(path)
            elif lower.endswith(MESSAGE_SUFFIX) and not alone:
                yield self._eml(path, names, notes)
            elif not _STATE.search(lower):  # Closing the state file would release SQLite's lock.
                yield from self._by_content(path, names, notes, alone)
        except OSError as error:
            if not kinds.OF_PROGRAMS.fullmatch(path.name):
                yield LeftOut(self._name(path), f"cannot be read: {error.strerror}")

    def _by_content(
        self, path: Path, names: tuple[str, ...], notes: Notes, alone: bool
    ) -> Iterator[Found]:
        lower, start = path.name.lower(), saved.start_of(path)
        named = lower.endswith(_MBOX_SUFFIXES) or lower == "mbox" or Path(f"{path}.msf").exists()
        named = named or notes.folder(path) is not None
        usual = len(header.fields(start).keys() & _USUAL_FIELDS)
        if lower.endswith(MESSAGE_SUFFIX) and not start:
            yield LeftOut(self._name(path), "empty")
        elif mbox.is_mbox(start) or ((named or alone) and not start.strip()):
            below = () if alone or lower == "mbox" else _below(path, False)
            yield from self._mbox(path, names + below, notes, start)
        elif usual and lower.endswith(MESSAGE_SUFFIX):
            yield self._eml(path, names, notes)
        elif kinds.may_hold_mail("", start):
            yield LeftOut(self._name(path), kinds.described(start), lost=not alone)
        elif usual > 1 and not named:
            yield self._eml(path, names, notes)
        elif alone or not kinds.OF_PROGRAMS.fullmatch(path.name):
            lost = named or bool(usual) or (kinds.may_hold_mail(lower, start) and not alone)
            yield LeftOut(self._name(path), kinds.described(start), lost)

    def _mbox(
        self, path: Path, names: tuple[str, ...], notes: Notes, start: bytes
    ) -> Iterator[Found]:
        folder = Folder(_mailbox(names), None, *marks.uids(header.fields(start)))
        noted = notes.folder(path, folder)
        if noted and (noted is not folder or b"x-gmail-labels" not in header.fields(start)):
            yield (folder := noted)
        times = DiskMap()  # Counts the occurrences of identical messages.
        guessed = 0
        file_name = self._name(path)
        with saved.opened(path) as file:
            for number, found in enumerate(mbox.read(file, self._max_bytes, self._dialect), 1):
                name, entry = f"{file_name}#{number}", notes.entry(path, number)
                if found.problem:
                    yield LeftOut(name, found.problem)
                    continue
                fields = header.fields(found.raw)
                digest = entry.sha256 if entry else marks.digest(found.raw).hex()
                count = str(int(times.get(digest) or 0) + 1)
                times.put(digest, count)
                key = f"{digest}-{count}"
                message = Message(
                    folder,
                    f"{'/'.join(folder.path)}/{key}",
                    name,
                    partial(_same, found.raw),
                    len(found.raw),
                    received_ms=found.received_ms,
                    uid=uid
                    if (uid := marks.uid_of(fields.get(b"x-uid", b""))) < folder.uid_next
                    else 0,
                )
                if entry:
                    yield notes.applied(message, entry)
                else:
                    guessed += found.guessed
                    yield from _marked(message, fields, key)
        if guessed:
            yield Note(
                f'{file_name}: assumed mboxrd and removed one ">" from ">From " in '
                f"{guessed} messages (use --dialect to override)"
            )

    def _eml(self, path: Path, names: tuple[str, ...], notes: Notes) -> Message:
        name, stat = self._name(path), path.stat()
        key = f"{name} {stat.st_size} {stat.st_mtime_ns}"  # A file name can be reused.
        folder = notes.folder(path.parent) or Folder(_mailbox(names))
        message = Message(folder, key, name, partial(self._read, lambda: path))
        if entry := notes.entry(path):
            return notes.applied(message, entry)
        return replace(message, read=partial(self._opened, message.read, saved.plain))

    def _emlx(self, path: Path) -> Iterator[Found]:
        name = self._name(path)
        try:
            found = apple.read(path)
        except (OSError, ValueError) as error:
            yield LeftOut(name, f"cannot be read: {error}")
            return
        names = apple.folder(path.relative_to(self._root))
        yield Message(
            Folder(_mailbox(names)),
            f"{name} {marks.digest(found.raw).hex()}",
            name,
            partial(_same, found.raw),
            len(found.raw),
            found.keywords,
            found.deleted,
            found.received_ms,
        )
        if found.missing:
            parts = ", ".join(found.missing)
            yield LeftOut(
                name, f"attachments {parts} are missing; Apple Mail did not download them"
            )

    def _packed(self, path: Path) -> Iterator[Found]:
        try:
            for each in Corpus(path, self._max_bytes):
                yield Message(Folder((INBOX,)), each.name, each.name, partial(_same, each.raw))
        except CorpusError as error:
            yield LeftOut(self._name(path), error.message)

    def _read(self, find: Callable[[], Path | None]) -> bytes | None:
        """Return the bytes of a file, or None if it was deleted.

        Retry if it has just been renamed.
        """
        for _ in range(READS_MAX):
            try:
                path = find()
                if path is None:
                    break
                if not S_ISREG((stat := path.stat()).st_mode):
                    raise CorpusError("not a regular file")
                if stat.st_size > self._max_bytes:
                    raise CorpusError(f"larger than {self._max_bytes} bytes")
                return path.read_bytes()
            except FileNotFoundError:
                continue
            except OSError as error:
                raise CorpusError(f"cannot be read: {error.strerror}") from None
        return None

    def _opened(
        self, read: Callable[[], bytes | None], changed: Callable[[bytes], bytes] = bytes
    ) -> bytes | None:
        """Read a message file, decompress it if necessary, and apply `transform` to its bytes.

        Return None if the file was deleted. Raises CorpusError if it has a known unsupported
        format.
        """
        if (raw := read()) is None:
            return None
        raw = saved.unpacked(raw, self._max_bytes)
        if what := kinds.known(raw):
            raise CorpusError(what)
        return changed(raw)


def _key(folder: Folder, file: maildir.File) -> str:
    """Return the key that identifies a Maildir file across import runs.

    It includes the UID, because a file that was moved away and back keeps its name but gets a new
    UID.
    """
    return f"{'/'.join(folder.path)}/{folders.readable(file.unique)} {file.uid}"


def _size_bytes(folder: Path) -> int:
    found = 0
    with suppress(OSError), os.scandir(folder) as inside:
        for each in inside:
            with suppress(OSError):  # The file may have just been renamed.
                is_folder = each.is_dir(follow_symlinks=False)
                found += _size_bytes(Path(each)) if is_folder else each.stat().st_size
    return found


def _same(raw: bytes) -> bytes:
    return raw


def _mailbox(names: tuple[str, ...]) -> tuple[str, ...]:
    """Return the mailbox path for a source folder's path.

    The top level and "inbox" become INBOX.
    """
    return (INBOX, *names[1:]) if not names or names[0].upper() == INBOX else names


def _below(path: Path, in_maildir: bool) -> tuple[str, ...]:
    """Return the components that a directory or file adds to the path of its parent mailbox."""
    name = path.name
    is_maildir = any(os.access(path / state, os.F_OK) for state in maildir.STATES)
    if name.startswith(".") and name.endswith(".directory") and not is_maildir:  # KMail's layout.
        return (folders.decoded(name[1:].removesuffix(".directory")),)
    if name.startswith(".") and (in_maildir or is_maildir):
        return maildir.mailbox(name)
    if name.lower().endswith(_FOLDER_SUFFIXES):
        name = name.rpartition(".")[0]
    return (folders.decoded(name),)


def _marked(message: Message, fields: dict[bytes, bytes], key: str) -> Iterator[Found]:
    """Yield a message with the flags from its header, once for each Gmail label that is a
    folder.
    """
    found = marks.read(fields)
    if found.left_out:
        yield LeftOut(message.name, found.left_out, lost=False)
        return
    message = replace(message, keywords=found.keywords, deleted=found.deleted)
    if not found.folders:
        yield message
    for path in found.folders:
        place = "/".join(path)
        yield replace(message, folder=Folder(path), key=f"{place}/{key}", original_id=key)
