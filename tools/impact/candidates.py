"""Finds the tests for a definition or a file, in the map or through the code that uses it."""

from __future__ import annotations

import itertools
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import PurePosixPath

from tools.impact.definitions import MODULE
from tools.impact.execution_map import Entry, ExecutionMap, name_data_file
from tools.impact.inventory import get_file
from tools.impact.references import SourceIndex

# The search for users ends at this distance, or when it has found this many with tests.
DISTANCE_MAX = 4
USERS_MAX = 40
# This many known tests come before the first guess, and their files supply guesses.
BEST_TESTS = 3
# These are the assumed durations of a test that the map does not have.
UNRECORDED_S = 0.5
UNRECORDED_SLOW_S = 10.0


@dataclass(frozen=True, slots=True)
class Candidates:
    """The tests for some code, each list with the likeliest to notice a fault first."""

    # These have executed the code or its users.
    known: Sequence[str]
    # These may execute it: they are newer than the map, or close to the known ones.
    guessed: Sequence[str] = ()
    # This many further tests have executed it, but the map does not name them.
    unlisted: int = 0


def interleave(lists: Iterable[Sequence[str]]) -> list[str]:
    """Return the first test of each list, then the second of each, and so on."""
    rows = itertools.zip_longest(*lists)
    return list(dict.fromkeys(test for row in rows for test in row if test))


class CandidateFinder:
    """Combines the map with the current source, which may be much newer."""

    def __init__(self, tests: Sequence[str], execution_map: ExecutionMap) -> None:
        self.index = SourceIndex()
        self.is_marked = cache(self._is_marked)
        self._list_tests_of_module = cache(self._find_tests_of_module)
        self._map = execution_map
        self._tests = dict.fromkeys(tests)
        self.unrecorded = [each for each in tests if each not in execution_map.durations_ms]
        self._entries_by_file = defaultdict(list)
        self._files_by_name = defaultdict(list)
        for key, entry in execution_map.entries.items():
            file, _, name = key.partition("::")
            self._entries_by_file[file].append(entry)
            self._files_by_name[name].append(file)

    def is_test(self, key: str) -> bool:
        return key in self._tests

    def estimate_duration_s(self, test: str) -> float:
        if test in self._map.durations_ms:
            return self._map.durations_ms[test] / 1000
        return UNRECORDED_SLOW_S if self.is_marked(test, "slow") else UNRECORDED_S

    def find_for_definition(self, key: str) -> Candidates:
        """Return the tests for `path::name`, which may also be a test or a removed function."""
        path, _, name = key.partition("::")
        test = f"{path}::{name.partition('.')[0]}"
        if self.is_test(test):
            return Candidates([test])
        if name == MODULE or self._applies_to_all_tests(key):
            return Candidates(self._list_tests_of_module(path), self._list_neighbours(path))
        entry = self._look_up(key)
        if entry and entry.tests:
            return self._add_guesses(path, [entry], self._find_test_users(key))
        return self._add_guesses(path, self._search_users([key]))

    def find_mentioning(self, word: str, files: Collection[str]) -> list[str]:
        """Return the tests in some files that mention a name, the quickest first."""
        matching = sorted(self.index.list_files_with(word).intersection(files))
        tests = filter(self.is_test, self.index.find_mentions(word, matching))
        return sorted(tests, key=self.estimate_duration_s)

    def find_for_proto(self, path: str, name: str) -> Candidates:
        """Return the tests of the code that uses a message, a field or an RPC."""
        importers = self.index.list_files_with(f"{PurePosixPath(path).stem}_pb2")
        if name == MODULE:
            return Candidates(interleave(map(self._list_tests_of_module, sorted(importers))))
        files = self.index.list_files_with(name)
        if len(files) > USERS_MAX:
            files = files & importers
        entries = self._search_users(self.index.find_mentions(name, sorted(files)))
        return _combine(entries)

    def find_for_data_file(self, path: str) -> Candidates:
        """Return the tests that read a file, or that execute code which names it."""
        file = PurePosixPath(path)
        words = re.findall(r"\w+", file.name, re.ASCII) or [""]
        files = set.intersection(*map(self.index.list_files_with, words))
        mentions = self.index.find_mentions(file.name, sorted(files))
        entries = self._search_users(mentions)
        if readers := self._map.entries.get(name_data_file(path)):
            found = _combine([readers])
            return Candidates(found.known, _combine(entries).known, found.unlisted)
        # Code that reads every file of a directory will also read a new one.
        siblings = interleave(each.tests for each in self._entries_by_file[str(file.parent)])
        is_in_package = len(file.parts) > 1
        guessed = (siblings or self._list_neighbours(path)) if is_in_package else []
        return Candidates(_combine(entries).known, guessed)

    def _is_marked(self, test: str, marker: str) -> bool:
        """Return whether the source of a test or of its module applies a marker."""
        file, _, name = test.partition("::")
        if file not in self.index.list_files_with(marker):
            return False
        definitions = self.index.read_definitions(file)
        relevant = [definitions[each] for each in (name, "pytestmark") if each in definitions]
        return any({"mark", marker} <= each.list_words() for each in relevant)

    def _look_up(self, key: str) -> Entry | None:
        """Return the entry of a function, even if it has moved since the recording."""
        if self.is_test(key):
            return Entry((key,))
        if key in self._map.entries:
            return self._map.entries[key]
        name = key.partition("::")[2]
        for file in self._files_by_name.get(name, ()):
            definition = self.index.read_definitions(file).get(name)
            if definition is None or definition.is_import:
                return self._map.entries[f"{file}::{name}"]
        return None

    def _search_users(self, keys: Sequence[str]) -> list[Entry]:
        """Return the entries of some definitions, or else of their nearest users that have one."""
        entries = []
        seen = set(keys)
        for _ in range(DISTANCE_MAX + 1):
            unknown = []
            for key in keys:
                entry = self._look_up(key)
                if entry and entry.tests:
                    entries.append(entry)
                else:
                    unknown.append(key)
            if len(entries) >= USERS_MAX:
                break
            users = [user for key in unknown[:USERS_MAX] for user in self.index.find_users(key)]
            keys = [each for each in dict.fromkeys(users) if each not in seen]
            seen.update(keys)
        return entries

    def _find_test_users(self, key: str) -> list[str]:
        """Return the unrecorded tests that name a function."""
        word = re.split(r"[:.]", key)[-1]
        files = self.index.list_files_with(word) & self.index.list_importers(get_file(key))
        tests = [each for each in self.unrecorded if get_file(each) in files]
        mentions = self.index.find_mentions(word, dict.fromkeys(map(get_file, tests)))
        return [each for each in tests if each in mentions]

    def _add_guesses(
        self, path: str, entries: Sequence[Entry], users: Sequence[str] = ()
    ) -> Candidates:
        found = _combine(entries)
        known = interleave([found.known, users])
        files = set(map(get_file, known)) | self.index.list_importers(path)
        guessed = [each for each in self.unrecorded if get_file(each) in files]
        if found.unlisted or not known:
            # The unlisted tests that matter are mostly in the files of the best listed ones.
            best_files = dict.fromkeys(map(get_file, known[:BEST_TESTS]))
            siblings = interleave(map(self._list_tests_of_module, best_files))
            guessed = interleave([guessed, siblings, self._list_tests_of_module(path)])
        if not known and not guessed:
            guessed = self._list_neighbours(path)
        # Most tests reach a module through the API, without naming it.
        package = f"tests/unit/{path.partition('/')[0]}/"
        newer = [each for each in self.unrecorded if each.startswith(package)]
        return Candidates(known, list(dict.fromkeys([*guessed, *newer])), found.unlisted)

    def _applies_to_all_tests(self, key: str) -> bool:
        """Return whether pytest itself uses a definition, so that no test names it."""
        path, _, name = key.partition("::")
        if not path.startswith("tests/"):
            return False
        definition = self.index.read_definitions(path).get(name)
        is_automatic = definition is not None and "autouse" in definition.list_words()
        return is_automatic or name.startswith("pytest")

    def _find_tests_of_module(self, path: str) -> list[str]:
        """Return the tests that execute a module, that are in it, or that it configures."""
        prefix = path.removesuffix("conftest.py") if path.endswith("/conftest.py") else f"{path}::"
        if own := [each for each in self._tests if each.startswith(prefix)]:
            return self._spread(own)
        recorded = interleave(each.tests for each in self._entries_by_file[path])
        importers = self.index.list_importers(path)
        return recorded or self._spread(each for each in self._tests if get_file(each) in importers)

    def _list_neighbours(self, path: str) -> list[str]:
        """Return the tests of the nearest directory that mirrors that of a file."""
        if path.startswith("tests/"):
            return []
        for directory in PurePosixPath(path).parents[:-1]:
            if tests := [
                each for each in self._tests if each.startswith(f"tests/unit/{directory}/")
            ]:
                return self._spread(tests)
        return []

    def _spread(self, tests: Iterable[str]) -> list[str]:
        """Order tests so that the quickest of each file come first."""
        files = defaultdict(list)
        for test in sorted(tests, key=self.estimate_duration_s):
            files[get_file(test)].append(test)
        return interleave(files.values())


def _combine(entries: Sequence[Entry]) -> Candidates:
    tests = interleave(each.tests for each in entries)
    return Candidates(tests, unlisted=max((each.unlisted for each in entries), default=0))
