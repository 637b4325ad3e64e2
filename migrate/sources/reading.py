"""An import source that reads mbox, Maildir, .eml and Apple Mail files, and directories of them."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import chain
from pathlib import Path
from stat import S_ISREG

from mailraft.common.errors import CorpusError
from mailraft.common.file_status import exists, is_directory, is_file, is_symlink, list_matching
from mailraft.migrate import folders, header, marks
from mailraft.migrate.acl_files import ACL_FILE_NAME
from mailraft.migrate.corpus import ARCHIVE_SUFFIX, MESSAGE_SUFFIX, Corpus
from mailraft.migrate.files import MboxDialect
from mailraft.migrate.folders import INBOX
from mailraft.migrate.sources import apple, exported, kinds, maildir, mbox, saved
from mailraft.migrate.sources.disk_map import DiskMap
from mailraft.migrate.sources.exported import ExportMetadata
from mailraft.migrate.sources.maildir import Maildir
from mailraft.migrate.sources.source import (
    SkippedItem,
    SourceFolder,
    SourceItem,
    SourceMessage,
    SourceNote,
    build_unreadable_folder,
)
from mailraft.migrate.sources.symlinks import (
    DANGLING,
    ESCAPES_DIRECTORY,
    escapes_directory,
    is_absent,
)

READS_MAX = 3
OTHERS_MAX = 3  # The number of files to list in the error if none contains mail.

_MBOX_SUFFIXES = (".mbox", ".mbx", ".mbs")
# Thunderbird stores the subfolders of "Work" in "Work.sbd".
_FOLDER_SUFFIXES = (*_MBOX_SUFFIXES, ".sbd", ".imapmbox")
_STATE = re.compile(r"\.import\.(?:db(?:-wal)?|jsonl)$")
_COMMON_FIELDS = {b"from", b"to", b"subject", b"date", b"received", b"message-id", b"return-path"}


def check_source_exists(path: Path) -> None:
    if is_absent(path):
        raise CorpusError(f"there is no mail at {path}", "specify an existing file or directory")
    if not (is_file(path) or is_directory(path)):
        raise CorpusError(
            f"{path} is not a regular file or directory", "save the mail to a file first"
        )


class FileSource:
    """An import source that reads a file or directory tree, always in the same order.

    An unreadable item is reported and skipped. So is a symbolic link that points outside the
    directory, because otherwise the author of the directory could have any file of this machine
    imported.
    """

    def __init__(
        self,
        path: Path,
        max_bytes: int,
        dialect: MboxDialect | None = None,
        excluded: Collection[Path] = (),
    ) -> None:
        """Prepare to read a path, except for the files whose absolute paths are in `excluded`.

        Raises CorpusError if the path is not an existing file or directory.
        """
        check_source_exists(path)
        self._path, self._max_bytes = path, max_bytes
        self._root = path if is_directory(path) else path.parent
        self._dialect, self._excluded = dialect, excluded
        self._subscribed: set[tuple[str, ...]] = set()  # If it is empty, all are subscribed.
        self._has_dovecot_files = False
        self._has_other_files = False

    def size_bytes(self) -> int:
        return self._path.stat().st_size if is_file(self._path) else _measure_directory(self._path)

    def __iter__(self) -> Iterator[SourceItem]:
        """Yield the folders, messages and skipped items. Raises CorpusError if there is no mail."""
        metadata, below = ExportMetadata(self._root, ()), Path(f"{self._path}.sbd")
        if is_directory(self._path):
            self._subscribed = maildir.read_subscriptions(self._path)
            items = self._read_directory(self._path, (), metadata)
        elif not is_absent(below) and is_directory(
            below
        ):  # This is a Thunderbird folder with subfolders.
            inside = self._read_directory(below, _parse_path_components(below, False), metadata)
            items = chain(self._read_file(self._path, (), metadata), inside)
        else:
            items = self._read_file(self._path, None, metadata)
        others: list[str] = []
        has_mail = False
        for each in items:
            if isinstance(each, SkippedItem) and not each.lost:
                others = [*others, f"{each.name}: {each.reason}"][:OTHERS_MAX]
            else:
                has_mail = True
            yield each
        if not has_mail and self._has_dovecot_files and not self._has_other_files:
            yield SourceNote("the Maildir has never been used", is_inconclusive=True)
        elif not has_mail:
            hint = "; ".join(others) or "the directory is empty"
            raise CorpusError(f"there is no mail at {self._path}", hint)

    def _format_name(self, path: Path) -> str:
        return folders.readable(path.relative_to(self._root).as_posix())

    # ---- Directories -----------------------------------------------------------------------------

    def _read_directory(
        self, path: Path, names: tuple[str, ...], metadata: ExportMetadata
    ) -> Iterator[SourceItem]:
        """Yield the mail in a directory. `names` is its mailbox path, which is empty for INBOX."""
        try:
            yield from self._read_entries(path, names, metadata)
        except OSError as error:
            yield self._build_unreadable(path, names, error)

    def _build_unreadable(self, path: Path, names: tuple[str, ...], error: OSError) -> SkippedItem:
        """Return the item for a file or a directory that would have the mailbox path `names`."""
        item = build_unreadable_folder(_to_mailbox_path(names), f"cannot be read: {error.strerror}")
        return replace(item, name=self._format_name(path))

    def _read_entries(
        self, path: Path, names: tuple[str, ...], metadata: ExportMetadata
    ) -> Iterator[SourceItem]:
        with os.scandir(path) as entries:
            inside = DiskMap(
                (each.name, "folder" if each.is_dir(follow_symlinks=False) else "file")
                for each in entries
            )
        is_export = any(map(inside.get, exported.INDEX_NAMES))
        if is_export:
            metadata = metadata if path == self._root else ExportMetadata(path, names)
            yield from metadata.iter_problems()
        states = maildir.find_states([path / name for name, kind in inside if kind == "folder"])
        if states:
            yield from self._read_maildir(path, Maildir(path, states), names, metadata)
        elif folder := metadata.find_folder(path):
            yield folder
        handled = {maildir.COURIER_KEYWORDS, *(each.name for each in states.values())}
        if inside.get(apple.MESSAGES) and list_matching(path / apple.MESSAGES, f"*{apple.SUFFIX}"):
            handled.add(apple.ATTACHMENTS)  # They are read together with their messages.
        for name, _ in inside:
            if name not in handled and name not in exported.INDEX_NAMES:
                entry = path / name
                try:
                    yield from self._read_entry(entry, names, metadata, in_maildir=bool(states))
                except OSError as error:
                    yield SkippedItem(self._format_name(entry), f"cannot be read: {error.strerror}")
        if is_export:
            yield from metadata.iter_missing()

    def _read_entry(
        self, path: Path, names: tuple[str, ...], metadata: ExportMetadata, *, in_maildir: bool
    ) -> Iterator[SourceItem]:
        if self._excluded and path.absolute() in self._excluded:
            return
        if is_symlink(path) and escapes_directory(self._root, path):
            yield SkippedItem(self._format_name(path), ESCAPES_DIRECTORY)
        elif path.name == ACL_FILE_NAME and not in_maildir and is_file(path):
            yield SkippedItem(
                self._format_name(path), "access rights outside a Maildir", lost=False
            )
        elif is_file(path):
            if kinds.UNUSED_MAILDIR_FILE.fullmatch(path.name):
                self._has_dovecot_files = True
            else:
                self._has_other_files = True
            yield from self._read_file(path, names, metadata)
        elif is_directory(path) and not is_symlink(path):
            yield from self._read_directory(
                path, names + _parse_path_components(path, in_maildir), metadata
            )
        elif is_directory(path):
            yield SkippedItem(
                self._format_name(path),
                "symbolic link to a directory that is already included",
                lost=False,
            )
        elif is_symlink(path) and not exists(path) and not kinds.NEVER_MAIL.fullmatch(path.name):
            yield SkippedItem(self._format_name(path), DANGLING)
        elif not kinds.METADATA_FILE.fullmatch(path.name):
            yield SkippedItem(
                self._format_name(path), "not a regular file or directory", is_symlink(path)
            )

    def _read_maildir(
        self,
        directory: Path,
        maildir_contents: Maildir,
        names: tuple[str, ...],
        metadata: ExportMetadata,
    ) -> Iterator[SourceItem]:
        subscribed = not self._subscribed or names in self._subscribed
        folder = SourceFolder(
            _to_mailbox_path(names),
            None,
            maildir_contents.uid_validity,
            maildir_contents.uid_next,
            subscribed,
            acl=maildir.read_acl(directory),
        )
        files: Iterable[maildir.MaildirFile] = maildir_contents
        if indexed_folder := metadata.find_folder(directory, folder):
            folder = replace(
                folder,
                path=indexed_folder.path,
                role=indexed_folder.role,
                is_role_uncertain=indexed_folder.is_role_uncertain,
                exported_id=indexed_folder.exported_id,
            )
            yield folder
        else:  # Version 0.3.0 wrote the UIDs only to the index.
            files = sorted(
                maildir_contents, key=lambda file: metadata.get_uid(maildir_contents.get_path(file))
            )
        unnamed: set[str] = set()
        for file in files:
            path = maildir_contents.get_path(file)
            is_link = is_symlink(path)
            if is_link and escapes_directory(self._root, path):
                yield SkippedItem(self._format_name(path), ESCAPES_DIRECTORY)
                continue
            if is_link and not exists(path):
                yield SkippedItem(self._format_name(path), DANGLING)
                continue
            unnamed.update(file.letters)
            message = SourceMessage(
                folder,
                _make_key(folder, file),
                self._format_name(path),
                partial(self._read, partial(maildir_contents.find, file)),
                keywords=file.keywords,
                deleted=file.deleted,
                received_ms=maildir_contents.read_received_ms(file),
                uid=file.uid,
                pop3=file.pop3,
            )
            if entry := metadata.find_entry(path):
                # Other programs record flag changes in the file name and do not update the index.
                keywords_without_letter = {
                    each for each in entry.keywords if not maildir_contents.has_letter(each)
                }
                keywords = tuple(sorted(keywords_without_letter.union(file.keywords)))
                yield replace(
                    metadata.apply_entry(message, entry), keywords=keywords, deleted=file.deleted
                )
            elif file.name.endswith(MESSAGE_SUFFIX):  # Thunderbird keeps the flags in the header.
                yield from _apply_header_flags(
                    message, header.read_fields(saved.read_start(path)), message.key
                )
            else:
                yield replace(message, read=partial(self._read_decompressed, message.read))
        for file in maildir_contents.deferred:
            name = self._format_name(maildir_contents.get_path(file))
            yield SkippedItem(
                name, "arrived during the import", lost=False, key=_make_key(folder, file)
            )
        for path in sorted(maildir_contents.stray_directories):
            yield from self._read_directory(
                path, (*names, path.parent.name, *_parse_path_components(path, False)), metadata
            )
        if unnamed:
            reason = (
                f"keyword letters {', '.join(sorted(unnamed))} are not defined in dovecot-keywords"
            )
            yield SkippedItem("/".join(folder.path), reason, lost=False)
        is_export = folder.is_role_uncertain  # The index of an export has all keywords.
        if maildir_contents.uses_all_letters() and not is_export:
            reason = (
                f"any keywords after the first {maildir.KEYWORD_LETTERS} of a folder, which "
                "Dovecot keeps only in its index (an import over IMAP preserves them)"
            )
            yield SkippedItem("/".join(folder.path), reason, lost=False)

    # ---- Files -----------------------------------------------------------------------------------

    def _read_file(
        self, path: Path, names: tuple[str, ...] | None, metadata: ExportMetadata
    ) -> Iterator[SourceItem]:
        """Yield the mail in a file.

        `names` is the mailbox path of its directory, or None if this file is the entire source.
        """
        is_single_file = names is None
        names = names or ()
        lower = path.name.lower()
        try:
            if lower.startswith("._"):  # This is macOS metadata (AppleDouble).
                return
            if lower.endswith(ARCHIVE_SUFFIX):
                yield from self._read_archive(path)
            elif lower.endswith(apple.SUFFIX):
                yield from self._read_emlx(path)
            elif lower.endswith(MESSAGE_SUFFIX) and not is_single_file:
                yield self._read_eml(path, names, metadata)
            elif not _STATE.search(lower):  # Closing the state file would release SQLite's lock.
                yield from self._read_by_content(path, names, metadata, is_single_file)
        except OSError as error:
            was_temporary = isinstance(error, FileNotFoundError) and kinds.METADATA_FILE.fullmatch(
                path.name
            )
            if not was_temporary and not kinds.NEVER_MAIL.fullmatch(path.name):
                below = _parse_mbox_path(path, is_single_file)
                yield self._build_unreadable(path, names + below, error)

    def _read_by_content(
        self, path: Path, names: tuple[str, ...], metadata: ExportMetadata, is_single_file: bool
    ) -> Iterator[SourceItem]:
        lower, start = path.name.lower(), saved.read_start(path)
        is_mbox_name = (
            lower.endswith(_MBOX_SUFFIXES) or lower == "mbox" or exists(Path(f"{path}.msf"))
        )
        is_mbox_name = is_mbox_name or metadata.find_folder(path) is not None
        common_fields = len(header.read_fields(start).keys() & _COMMON_FIELDS)
        if lower.endswith(MESSAGE_SUFFIX) and not start:
            yield SkippedItem(self._format_name(path), "empty")
        elif mbox.is_mbox(start) or ((is_mbox_name or is_single_file) and not start.strip()):
            below = _parse_mbox_path(path, is_single_file)
            yield from self._read_mbox(path, names + below, metadata, start)
        elif common_fields and lower.endswith(MESSAGE_SUFFIX):
            yield self._read_eml(path, names, metadata)
        elif kinds.may_hold_mail("", start):
            yield SkippedItem(
                self._format_name(path), kinds.describe_file(start), lost=not is_single_file
            )
        elif common_fields > 1 and not is_mbox_name:
            yield self._read_eml(path, names, metadata)
        elif is_single_file or not kinds.METADATA_FILE.fullmatch(path.name):
            lost = (
                is_mbox_name
                or bool(common_fields)
                or (kinds.may_hold_mail(lower, start) and not is_single_file)
            )
            yield SkippedItem(self._format_name(path), kinds.describe_file(start), lost)

    def _read_mbox(
        self, path: Path, names: tuple[str, ...], metadata: ExportMetadata, start: bytes
    ) -> Iterator[SourceItem]:
        folder = SourceFolder(
            _to_mailbox_path(names), None, *marks.read_uid_base(header.read_fields(start))
        )
        indexed_folder = metadata.find_folder(path, folder)
        if indexed_folder and (
            indexed_folder is not folder or b"x-gmail-labels" not in header.read_fields(start)
        ):
            yield (folder := indexed_folder)
        occurrences = DiskMap()  # Counts the occurrences of identical messages.
        guessed = 0
        file_name = self._format_name(path)
        with saved.open_normalized(path) as file:
            for number, item in enumerate(mbox.read(file, self._max_bytes, self._dialect), 1):
                name, entry = f"{file_name}#{number}", metadata.find_entry(path, number)
                if item.problem:
                    yield SkippedItem(name, item.problem)
                    continue
                fields = header.read_fields(item.raw)
                digest = entry.sha256 if entry else marks.compute_digest(item.raw).hex()
                count = str(int(occurrences.get(digest) or 0) + 1)
                occurrences.put(digest, count)
                key = f"{digest}-{count}"
                message = SourceMessage(
                    folder,
                    f"{'/'.join(folder.path)}/{key}",
                    name,
                    partial(_return_bytes, item.raw),
                    len(item.raw),
                    received_ms=item.received_ms,
                    uid=uid
                    if (uid := marks.parse_uid(fields.get(b"x-uid", b""))) < folder.uid_next
                    else 0,
                )
                if entry:
                    yield metadata.apply_entry(message, entry)
                else:
                    guessed += item.guessed
                    yield from _apply_header_flags(message, fields, key)
        if guessed:
            yield SourceNote(
                f'{file_name}: assumed mboxrd and removed one ">" from ">From " in '
                f"{guessed} messages (use --dialect to override)"
            )

    def _read_eml(
        self, path: Path, names: tuple[str, ...], metadata: ExportMetadata
    ) -> SourceMessage:
        name, stat = self._format_name(path), path.stat()
        key = f"{name} {stat.st_size} {stat.st_mtime_ns}"  # A file name can be reused.
        folder = metadata.find_folder(path.parent) or SourceFolder(_to_mailbox_path(names))
        message = SourceMessage(folder, key, name, partial(self._read, lambda: path))
        if entry := metadata.find_entry(path):
            return metadata.apply_entry(message, entry)
        return replace(
            message, read=partial(self._read_decompressed, message.read, saved.normalize_encoding)
        )

    def _read_emlx(self, path: Path) -> Iterator[SourceItem]:
        name = self._format_name(path)
        try:
            emlx = apple.read_emlx(path)
        except (OSError, ValueError) as error:
            yield SkippedItem(name, f"cannot be read: {error}")
            return
        names = apple.get_mailbox_path(path.relative_to(self._root))
        yield SourceMessage(
            SourceFolder(_to_mailbox_path(names)),
            f"{name} {marks.compute_digest(emlx.raw).hex()}",
            name,
            partial(_return_bytes, emlx.raw),
            len(emlx.raw),
            emlx.keywords,
            emlx.deleted,
            emlx.received_ms,
        )
        if emlx.missing:
            parts = ", ".join(emlx.missing)
            yield SkippedItem(
                name, f"attachments {parts} are missing; Apple Mail did not download them"
            )

    def _read_archive(self, path: Path) -> Iterator[SourceItem]:
        try:
            for each in Corpus(path, self._max_bytes):
                yield SourceMessage(
                    SourceFolder((INBOX,)), each.name, each.name, partial(_return_bytes, each.raw)
                )
        except CorpusError as error:
            yield SkippedItem(self._format_name(path), error.message)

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

    def _read_decompressed(
        self, read: Callable[[], bytes | None], transform: Callable[[bytes], bytes] = bytes
    ) -> bytes | None:
        """Read a message file, decompress it if necessary, and apply `transform` to its bytes.

        Return None if the file was deleted. Raises CorpusError if it has a known unsupported
        format.
        """
        if (raw := read()) is None:
            return None
        raw = saved.decompress(raw, self._max_bytes)
        if description := kinds.identify_format(raw):
            raise CorpusError(description)
        return transform(raw)


def _make_key(folder: SourceFolder, file: maildir.MaildirFile) -> str:
    """Return the key that identifies a Maildir file across import runs.

    It includes the UID, because a file that was moved away and back keeps its name but gets a new
    UID.
    """
    return f"{'/'.join(folder.path)}/{folders.readable(file.unique)} {file.uid}"


def _measure_directory(directory: Path) -> int:
    total_bytes = 0
    with suppress(OSError), os.scandir(directory) as inside:
        for each in inside:
            with suppress(OSError):  # The file may have just been renamed.
                is_folder = each.is_dir(follow_symlinks=False)
                total_bytes += _measure_directory(Path(each)) if is_folder else each.stat().st_size
    return total_bytes


def _return_bytes(raw: bytes) -> bytes:
    return raw


def _to_mailbox_path(names: tuple[str, ...]) -> tuple[str, ...]:
    """Return the mailbox path for a source folder's path.

    The top level and "inbox" become INBOX.
    """
    return (INBOX, *names[1:]) if not names or names[0].upper() == INBOX else names


def _parse_path_components(path: Path, in_maildir: bool) -> tuple[str, ...]:
    """Return the components that a directory or file adds to the path of its parent mailbox."""
    name = path.name
    is_maildir = any(os.access(path / state, os.F_OK) for state in maildir.STATES)
    if name.startswith(".") and name.endswith(".directory") and not is_maildir:  # KMail's layout.
        return (folders.decode_name(name[1:].removesuffix(".directory")),)
    if name.startswith(".") and (in_maildir or is_maildir):
        return maildir.parse_directory_name(name)
    if name.lower().endswith(_FOLDER_SUFFIXES):
        name = name.rpartition(".")[0]
    return (folders.decode_name(name),)


def _parse_mbox_path(path: Path, is_single_file: bool) -> tuple[str, ...]:
    """Return the components that an mbox file adds to the mailbox path of its directory."""
    if is_single_file or path.name.lower() == "mbox":
        return ()
    return _parse_path_components(path, False)


def _apply_header_flags(
    message: SourceMessage, fields: dict[bytes, bytes], key: str
) -> Iterator[SourceItem]:
    """Yield a message with the flags from its header, once for each Gmail label that is a
    folder.
    """
    flags = marks.read_flags(fields)
    if flags.left_out:
        yield SkippedItem(message.name, flags.left_out, lost=False)
        return
    message = replace(message, keywords=flags.keywords, deleted=flags.deleted)
    if not flags.folders:
        yield message
    for path in flags.folders:
        joined_path = "/".join(path)
        yield replace(
            message, folder=SourceFolder(path), key=f"{joined_path}/{key}", original_id=key
        )
