"""Finds the code that uses a definition, by its name.

The map knows only the functions that ran when it was recorded. A constant or a new function is
tested by the tests of its users. A search by name may find too many, which only costs time.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable
from functools import cache, cached_property
from pathlib import PurePosixPath

from tools.impact import changes
from tools.impact.definitions import Definition, parse_definitions

# A method may be called without an import of its module. If its name is a single word, or if more
# files than this contain it, most of them mean something else.
MEMBER_FILES_MAX = 12


class SourceIndex:
    """The Python files of the working tree, which are parsed on demand."""

    def __init__(self) -> None:
        self.read_definitions = cache(self._read_definitions)
        self.list_importers = cache(self._list_importers)
        self._read_words = cache(self._read_words_of_definitions)

    def list_files_with(self, word: str) -> set[str]:
        return self._files_by_word.get(word, set())

    def find_users(self, key: str) -> list[str]:
        """Return the definitions that mention the one with the key `path::name`."""
        path, _, name = key.partition("::")
        owner, _, word = name.rpartition(".")
        if owner and word.startswith(("__", "<")):  # Python itself calls such a member.
            return self.find_users(f"{path}::{owner}")
        files = self.list_files_with(word)
        is_distinctive = re.match(r"[^_]+_", word) and len(files) <= MEMBER_FILES_MAX
        if not (owner and is_distinctive):
            files = files & (self.list_importers(path) | {path})
        nearest_first = sorted(files, key=lambda each: (each != path, each))
        return [each for each in self.find_mentions(word, nearest_first) if each != key]

    def find_mentions(self, word: str, files: Iterable[str]) -> list[str]:
        """Return the definitions in some files that contain a name or a string."""
        return [
            f"{file}::{name}"
            for file in files
            for name, words in self._read_words(file).items()
            if word in words
        ]

    @cached_property
    def _files_by_word(self) -> dict[str, set[str]]:
        files = defaultdict(set)
        for path in changes.list_files("*.py", ":!*_pb2*"):
            for word in set(re.findall(r"\w+", changes.read_text(path), re.ASCII)):
                files[word].add(path)
        return files

    def _list_importers(self, path: str) -> set[str]:
        """Return the files that may import a module, or that may use the fixtures in it."""
        module = PurePosixPath(path)
        if module.name == "conftest.py":
            files = self.list_files_with("def")
            return {each for each in files if each.startswith(f"{module.parent}/")}
        if module.name == "__init__.py":
            module = module.parent
        files = self.list_files_with(module.stem)
        if module.parent.name in ("", "support", "tools"):  # These are on the import path.
            return files
        return files & self.list_files_with(module.parent.name)

    def _read_definitions(self, path: str) -> dict[str, Definition]:
        return parse_definitions(changes.read_text(path), path) if path.endswith(".py") else {}

    def _read_words_of_definitions(self, path: str) -> dict[str, set[str]]:
        # A template is named by its path below some directory.
        return {
            name: {word.rpartition("/")[2] for word in definition.list_words()}
            for name, definition in self.read_definitions(path).items()
        }
