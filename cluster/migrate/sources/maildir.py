"""Reads one folder of a Maildir, with what Dovecot, Courier and mbsync keep beside the messages.

https://cr.yp.to/proto/maildir.html: the name of a file begins with a part that stays, and ends with
":2," and a letter for each flag.
"""

from __future__ import annotations

import filecmp
import os
import re
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from mailraft.cluster.migrate import marks
from mailraft.cluster.migrate.corpus import leads_out
from mailraft.cluster.migrate.folders import INBOX, decoded
from mailraft.cluster.migrate.sources import saved
from mailraft.cluster.migrate.sources.disk_map import DiskMap

# In this order: a message that is read meanwhile is found in both and not in neither.
STATES = ("new", "cur")
COURIER_KEYWORDS = "courierimapkeywords"

# Other characters stand for the colon where a file system has none.
_INFO = re.compile(r"[:;!_\uf022\uf03a-]2,([A-Za-z]*)$")
_FIELDS = re.compile(r"(?:,[A-Z]=[^,]*)+$")  # sizes, and mbsync's UID
_UID_FIELD = re.compile(r",U=(\d+)")
_ESCAPED = re.compile(r"\\([0-9a-f]{2})")  # by Dovecot's listescape: \2e is a dot
_FLAGS = {"D": "$draft", "F": "$flagged", "P": "$forwarded", "R": "$answered", "S": "$seen"}
# How much later than its name says a message was written. A file that is younger was copied.
_WRITTEN_WITHIN_S = 60
_NAME = re.compile(r"(\d{1,20})\.(?:M(\d{1,6}))?")  # seconds and microseconds
_FIRST_S = 100_000_000  # a lower number in a name is a counter
_LISTINGS_MAX = 3
_LOCK_POLLS, _LOCK_POLL_S = 40, 0.05
_NO_UID = 2**32  # sorts last


@dataclass(frozen=True, slots=True)
class File:
    """unique: the part of its name that stays. letters: flags whose keyword has no name."""

    state: str  # the folder that it is in
    name: str
    unique: str
    keywords: tuple[str, ...]
    deleted: bool
    uid: int
    letters: str


class Maildir:
    """One folder with cur and new in it, which its server may be changing.

    later: files that came while it was listed. They are left to the next run, since others with
    lower UIDs may have been missed. folders: within cur and new, where none belong.
    """

    def __init__(self, path: Path, states: dict[str, Path]) -> None:
        """states: the folders new and cur, as far as they are there."""
        self._path = path
        self._states = {state: states.get(state, path / state) for state in STATES}
        self.folders: set[Path] = set()
        for _ in range(_LISTINGS_MAX):
            self.uid_validity, self.uid_next, self._uids = _uids(path)
            self._files = self._listing()
            self._changed = self._has_new_uids()
            if not self._changed:
                break
        self.later: list[File] = []
        self._named, self._listed = keyword_letters(path), _courier_keywords(path)

    def __iter__(self) -> Iterator[File]:
        """By UID, and those without one by the time in their names, as Dovecot will number them."""
        for order, found in DiskMap(self._ordered(*each) for each in self._files):
            uid, _, lasting = order.split(" ", 2)
            file = self._file(*found.partition("/")[::2], lasting, int(uid) % _NO_UID)
            if self._changed and not file.uid:
                self.later.append(file)
            else:
                yield file

    def _ordered(self, lasting: str, found: str) -> tuple[str, str]:
        field, named = _UID_FIELD.search(found), _NAME.match(lasting)
        uid = marks.uid_of(self._uids.get(lasting) or (field[1] if field else "")) or _NO_UID
        when = f"{named[1]:0>20}{named[2] or '':0>6}" if named else ""
        return f"{uid:010d} {when} {lasting}", found

    def _listing(self) -> DiskMap:
        """STATE/NAME by the unique part. One look may miss a file that is renamed meanwhile."""
        files = DiskMap()
        for _ in range(2):
            times = self._times()
            for state, name in self._names():
                self._note(files, f"{state}/{name}", unique(name))
            if times == self._times():
                break
        return files

    def _note(self, files: DiskMap, found: str, lasting: str) -> None:
        other = files.get(lasting)
        if other not in ("", found) and _differ(self._at(other), self._at(found)):
            found, second = sorted((found, other))  # two messages were given one name
            files.put(second, second)
        files.put(lasting, found)

    def _at(self, found: str) -> Path:
        state, _, name = found.partition("/")
        return self._states[state] / name

    def _times(self) -> list[int]:
        return [each.stat().st_mtime_ns for each in self._states.values() if each.is_dir()]

    def _names(self) -> Iterator[tuple[str, str]]:
        """Of all files, with the folder that each is in."""
        for state, folder in self._states.items():
            if folder.is_dir() and not folder.is_symlink():
                with os.scandir(folder) as inside:
                    for each in inside:
                        if each.is_dir(follow_symlinks=False):
                            self.folders.add(Path(each))
                        elif not each.name.startswith("."):
                            yield state, each.name

    def _has_new_uids(self) -> bool:
        """Dovecot puts a file in place and then notes its UID, under a lock."""
        for _ in range(_LOCK_POLLS):
            if not (self._path / "dovecot-uidlist.lock").exists():
                break
            time.sleep(_LOCK_POLL_S)
        return _uids(self._path)[1] != self.uid_next

    def path(self, file: File) -> Path:
        return self._states[file.state] / file.name

    def has_letter(self, keyword: str) -> bool:
        """Whether the names of files tell of this keyword."""
        return keyword in _FLAGS.values() or keyword in self._named.values()

    def find(self, file: File) -> Path | None:
        """Where it is now: it may have been renamed since it was listed."""
        path = self.path(file)
        if path.exists():
            return path
        if (found := self._files.get(file.unique)) and not self._at(found).exists():
            self._files = self._listing()  # once for all that were renamed by now
            found = self._files.get(file.unique)
        return self._at(found) if found else None

    def received_ms(self, file: File) -> int | None:
        """Returns when the message was received; None if its file is gone or unreadable."""
        for _ in range(_LISTINGS_MAX):
            with suppress(OSError):
                path = self.find(file)
                return _received_ms(path) if path else None
        return None

    def _file(self, state: str, name: str, lasting: str, uid: int) -> File:
        info = _INFO.search(name)
        letters = info[1] if info else ""
        keywords = {_FLAGS[letter] for letter in letters if letter in _FLAGS}
        keywords |= {self._named[letter] for letter in letters if letter in self._named}
        keywords |= set(self._listed.get(lasting).split())
        unnamed = {each for each in letters if each.islower() and each not in self._named}
        return File(
            state,
            name,
            lasting,
            tuple(sorted(keywords)),
            "T" in letters,
            uid,
            "".join(sorted(unnamed)),
        )


def _differ(one: Path, other: Path) -> bool:
    """False too where one was renamed to the other."""
    try:
        return not filecmp.cmp(one, other, shallow=False)
    except FileNotFoundError:
        return False


def states_of(inside: list[Path]) -> dict[str, Path]:
    """Among what is in a folder, new, cur and tmp. Empty: it is no Maildir."""
    found: dict[str, Path] = {}
    for each in sorted(inside):  # "new" comes last: a mailbox "New" may be beside it
        if each.name.lower() in (*STATES, "tmp") and each.is_dir() and not each.is_symlink():
            found[each.name.lower()] = each
    if len(found) > 1 and "cur" in found:
        return found
    # Archives leave out empty folders. But a folder of other files may be called "new".
    for state in found.keys() & STATES:
        with os.scandir(found[state]) as files:
            first = next((each.name for each in files if not each.name.startswith(".")), "")
        if state == "cur" or (_NAME.match(first) and not first.lower().endswith((".eml", ".mbox"))):
            return found
    return {}


def subscriptions(path: Path) -> set[tuple[str, ...]]:
    """As Dovecot or Courier noted them at the top. A name is there as each layout would read it."""
    courier = (each.removeprefix("INBOX.") for each in _lines(path, "courierimapsubscribed"))
    found = set()
    for line in (*_lines(path, "subscriptions"), *courier):
        if line not in ("", "V\t2"):
            found.add(mailbox("." + line.replace("\t", ".")))
            found.add(tuple(map(decoded, re.split(r"[\t/]", line))))
    return found


def mailbox(folder: str) -> tuple[str, ...]:
    """The path that the name of a folder tells (Maildir++). mbsync has ..sub for INBOX/sub."""
    first, *rest = (_ESCAPED.sub(_character, decoded(part)) for part in folder[1:].split("."))
    return tuple(part for part in (first or INBOX, *rest) if part)


def _character(escaped: re.Match[str]) -> str:
    return chr(int(escaped[1], 16))


def lasting_path(path: str) -> str:
    """Of a file, as long as it stays in its folder: without new or cur and without flags."""
    folder, _, name = path.rpartition("/")
    above, _, state = folder.rpartition("/")
    return f"{above if state in STATES else folder}/{unique(name)}"


def unique(name: str) -> str:
    """The part of a file's name that stays when it gets flags, a size or a UID."""
    return _FIELDS.sub("", _INFO.sub("", name))


def _received_ms(path: Path) -> int:
    """The time of the file, as Dovecot has it. If it was copied without: that in its name."""
    written_s = path.stat().st_mtime
    named = _NAME.match(path.name)
    if named and _FIRST_S < int(named[1]) < written_s - _WRITTEN_WITHIN_S < time.time():
        return int(named[1]) * 1000
    return int(written_s * 1000)


def _uids(path: Path) -> tuple[int, int, DiskMap]:
    """UIDVALIDITY, UIDNEXT, and the UIDs by the unique part of the name."""
    uids = DiskMap()
    for name in ("dovecot-uidlist", "courierimapuiddb"):
        lines = _lines(path, name)
        version, *fields = next(lines, "").split() or [""]
        if version not in ("1", "2", "3"):
            continue
        head = dict(zip("VN", fields, strict=False))
        if version == "3":
            head = {each[0]: each[1:] for each in fields}
        uid_next = marks.uid_of(head.get("N", ""))  # lines are appended, and it stays
        for line in lines:
            uid, _, rest = line.partition(" ")
            file = rest.partition(":")[2] if version == "3" else rest.rpartition(" ")[2]
            uids.put(unique(file), uid)
            uid_next = max(uid_next, marks.uid_of(uid) + 1)
        return marks.uid_of(head.get("V", "")), uid_next, uids
    return marks.uid_of(next(_lines(path, ".uidvalidity"), "")), 0, uids  # mbsync's


def keyword_letters(path: Path) -> dict[str, str]:
    """Dovecot's keywords of a folder, by the letters that stand for them."""
    named: dict[str, str] = {}
    for line in _lines(path, "dovecot-keywords"):
        number, _, keyword = line.partition(" ")
        if number.isdigit() and int(number) < 26 and keyword:
            named[chr(ord("a") + int(number))] = marks.keyword_of(keyword)
    return named


def _courier_keywords(path: Path) -> DiskMap:
    """By the unique parts of names: from a list, and from a file for each that changed since."""
    names: list[str] = []
    listed = DiskMap()
    lines = _lines(path, f"{COURIER_KEYWORDS}/:list")
    for line in lines:
        if not line:
            break
        names.append(marks.keyword_of(line))
    for line in lines:
        name, _, numbers = line.rpartition(":")
        known = [int(each) for each in numbers.split() if each.isdigit() and int(each) < len(names)]
        listed.put(unique(name), " ".join(names[each] for each in known))
    for file in sorted((path / COURIER_KEYWORDS).glob("[!:]*")):  # .TIME.NAME is older than NAME
        keywords = map(marks.keyword_of, _lines(path, f"{COURIER_KEYWORDS}/{file.name}"))
        listed.put(unique(re.sub(r"^\.\d+\.", "", file.name)), " ".join(keywords))
    return listed


def _lines(folder: Path, name: str) -> Iterator[str]:
    path = folder / name
    if path.is_file() and not leads_out(folder, path):
        with saved.opened(path) as file:
            yield from (line.decode("utf-8", "replace").strip("\ufeff \r\n") for line in file)
