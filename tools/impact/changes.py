"""Finds the files, the lines and the definitions that differ from a revision."""

from __future__ import annotations

import difflib
import os
import re
import subprocess
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from tools.impact.definitions import MODULE, parse_definitions
from tools.impact.execution_map import MAP
from tools.suites import advice

# A change of the .proto files stands for that of their stubs.
_IGNORED = re.compile(rf"_pb2(_grpc)?\.pyi?$|^{MAP}$")
_PROTO_DECLARATION = re.compile(r"^\s*(?:message|enum|service|rpc)\s+(\w+)|(\w+)\s*=\s*\d")


@dataclass(frozen=True, slots=True)
class ChangedFile:
    """The two versions of a file. A version that does not exist is empty."""

    path: str
    old_text: str
    text: str
    is_renamed: bool = False

    def list_lines(self) -> set[int]:
        """Return the numbers of the lines that are new or edited."""
        return _find_new_lines(self.old_text, self.text)

    def list_definitions(self) -> list[str]:
        """Return the added, edited and removed definitions of a module. Raises SyntaxError."""
        new = parse_definitions(self.text, self.path)
        old = parse_definitions(self.old_text, self.path)
        names = [MODULE] if self.is_renamed else []
        for name, definition in (old | new).items():
            if name in old and name in new:
                is_changed = old[name].dump() != new[name].dump()
            else:
                # An import is added or removed together with the code that uses it.
                is_changed = not definition.is_import
            if is_changed:
                names.append(name)
        if not names and old.keys() != new.keys():
            names.append(MODULE)
        return list(dict.fromkeys(names))

    def list_proto_names(self) -> list[str]:
        """Return the changed fields of a .proto file, and the messages and RPCs with a change."""
        old = re.sub(r"[ \t]*//.*", "", self.old_text)
        new = re.sub(r"[ \t]*//.*", "", self.text)
        names = [*_iter_proto_names(old, new), *_iter_proto_names(new, old)]
        return list(dict.fromkeys(names))


def list_files(*places: str) -> list[str]:
    """Return the existing files that Git tracks or would add."""
    listing = _run_git(
        "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", *places
    )
    return sorted(each for each in set(listing.split("\0")) if Path(each).is_file())


def read_text(path: str) -> str:
    return Path(path).read_text("utf-8", "replace") if Path(path).is_file() else ""


def read_whole_files(places: Sequence[str]) -> list[ChangedFile]:
    """Return the files in some places as if they were new. Raises ValueError for an empty place."""
    paths = []
    for place in places:
        found = list_files(os.path.relpath(place))
        if not found:
            raise ValueError(f"{place} is no file or directory of this repository")
        paths += [each for each in found if not _IGNORED.search(each)]
    return [ChangedFile(each, "", read_text(each)) for each in dict.fromkeys(paths)]


def find_base(since: str | None) -> str:
    """Return the last common ancestor with a revision.

    The default is main. If nothing differs from main, the latest commit is the change.
    """
    base = advice.find_merge_base(since)
    if since or advice.list_changed_paths(base):
        return base
    print("Nothing differs from main, so the latest commit counts as the change.")
    return find_ancestor(1)


def find_ancestor(commits: int) -> str:
    """Return an earlier commit. Beyond the history of this clone, everything counts as new."""
    ancestor = _run_git("rev-list", "--first-parent", f"--skip={commits}", "-n1", "HEAD")
    return (ancestor or _run_git("hash-object", "-t", "tree", os.devnull)).strip()


def find_last_commit(path: Path) -> str:
    """Return the latest commit that has changed a file, or HEAD if none has."""
    return _run_git("log", "-n1", "--format=%H", "--", str(path)).strip() or "HEAD"


def read_changes(base: str, places: Sequence[str] = ()) -> list[ChangedFile]:
    """Return the files of the working tree that differ from a revision.

    If places are given, only the files in them count. Raises ValueError for one that is missing.
    """
    for place in places:
        if not Path(place).exists():
            raise ValueError(f"{place} is no file or directory of this repository")
    roots = [os.path.relpath(each) for each in places] or ["."]
    words = iter(_run_git("diff", "-z", "--name-status", "-M", base, "--").split("\0")[:-1])
    old_paths = {}
    for status in words:
        old_path = next(words)
        path = next(words) if status.startswith("R") else old_path
        old_paths[path] = None if status == "A" else old_path
    for path in _run_git("ls-files", "-z", "--others", "--exclude-standard").split("\0")[:-1]:
        old_paths.setdefault(path, None)
    files = []
    for path, old_path in sorted(old_paths.items()):
        if any(map(Path(path).is_relative_to, roots)) and not _IGNORED.search(path):
            old_text = _run_git("show", f"{base}:{old_path}") if old_path else ""
            is_renamed = old_path not in (None, path)
            files.append(ChangedFile(path, old_text, read_text(path), is_renamed))
    return files


def _find_new_lines(old_text: str, text: str) -> set[int]:
    matcher = difflib.SequenceMatcher(None, old_text.split("\n"), text.split("\n"))
    return {
        index + 1
        for operation, _, _, start, end in matcher.get_opcodes()
        if operation != "equal"
        for index in range(start, end)
    }


def _iter_proto_names(old_text: str, text: str) -> Iterator[str]:
    changed = _find_new_lines(old_text, text)
    container = MODULE
    for number, line in enumerate(text.split("\n"), 1):
        match = _PROTO_DECLARATION.search(line)
        if match and match[1]:
            container = match[1]
        if number in changed and re.search(r"\w", line):
            yield container
            if match and match[2]:
                yield match[2]


def _run_git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], encoding="utf-8", errors="replace")
