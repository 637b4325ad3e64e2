"""Tests the map of the tests that execute each function, and how it is built."""

import ast
import textwrap

import pytest
from tools.impact import inventory, probes, ranking
from tools.impact.execution_map import Entry, ExecutionMap, read_map, write_map
from tools.impact.ranking import Recording, build_entries, merge_recordings

from sample_repository import ROOT

A, B, C = (f"tests/unit/test_{each}.py::test_{each}" for each in "abc")


def test_probes_note_the_blocks_that_run():
    """A nested function counts as the one around it, and docstrings are kept."""
    source = textwrap.dedent('''\
        class A:
            def f(self, x):
                """Text."""
                def inner():
                    return 1
                if x:
                    return inner()
                return 0
        ''')
    tree = ast.parse(source)
    probes.add_probes(tree, "a.py")
    executed = {}
    names = {probes.TABLE_NAME: executed}
    exec(compile(tree, "a.py", "exec"), names)  # noqa: S102
    assert names["A"]().f(False) == 0
    assert list(executed) == ["a.py::A.f:4", "a.py::A.f:8"]
    assert names["A"]().f(True) == 1
    assert list(executed)[2:] == ["a.py::A.f:7", "a.py::A.f:5"]
    assert names["A"].f.__doc__ == "Text."


def test_an_entry_is_bounded_but_has_a_test_for_each_block():
    """The only test of a branch is listed, although a hundred others are much quicker."""
    recordings = {f"t::{n}": Recording(n, ["a.py::f:1"]) for n in range(100)}
    recordings["t::rare"] = Recording(60_000, ["a.py::f:1", "a.py::f:2"])
    entry = build_entries(recordings)["a.py::f"]
    assert entry.tests[:3] == ("t::0", "t::rare", "t::1")
    assert len(entry.tests) == ranking.LISTED_MIN + 2
    assert len(entry.tests) + entry.unlisted == len(recordings)


def test_a_test_of_the_module_precedes_one_that_passes_through():
    """The test that executes little else is more likely to assert what the function does."""
    elsewhere = [f"b.py::g:{line}" for line in range(20)]
    recordings = {A: Recording(10, ["a.py::f:1", *elsewhere]), B: Recording(100, ["a.py::f:1"])}
    assert build_entries(recordings)["a.py::f"] == Entry((B, A))


def test_a_partial_recording_replaces_only_its_tests():
    """A test leaves the functions that it no longer executes, and joins new ones."""
    execution_map = ExecutionMap()
    first = {A: Recording(1, ["m::f:1", "m::g:1", "m::old:1"]), B: Recording(2, ["m::f:1"])}
    merge_recordings(execution_map, first | {C: Recording(3, ["m::h:1"])})
    merge_recordings(execution_map, {A: Recording(1234, ["m::g:1", "m::h:1", "web/a.html"])})
    assert execution_map.durations_ms == {A: 1200, B: 2, C: 3}
    assert execution_map.entries == {
        "m::f": Entry((B,)),
        "m::g": Entry((A,)),
        "m::h": Entry((C, A)),
        "web::a.html": Entry((A,)),
    }


def test_repeated_partial_recordings_do_not_grow_a_popular_entry():
    """The map stays small however often it is refreshed."""
    execution_map = ExecutionMap({A: 1}, {"m::f": Entry((A,), ranking.POPULAR_TESTS)})
    merge_recordings(execution_map, {B: Recording(1, ["m::f:1"])})
    assert execution_map.entries["m::f"].tests == (A,)


def test_the_map_follows_moved_and_deleted_tests(tmp_path):
    """What was written is read again, under the present names of the tests."""
    path = tmp_path / "map.txt"
    entries = {"a.py::f": Entry((B, A, C), 7), "a.py::g": Entry((A,)), "a.py::h": Entry((A,))}
    written = ExecutionMap({A: 1, B: 2, C: 3}, entries)
    write_map(written, path)
    assert read_map([A, B, C], path) == written
    moved = "tests/unit/test_moved.py::test_b"
    read = read_map([A, moved, "tests/unit/test_a.py::test_new"], path)
    assert read.durations_ms == {A: 1, moved: 2}
    assert read.entries["a.py::f"] == Entry((moved, A), 7)


@pytest.mark.parametrize("line", ["<<<<<<< HEAD", "=======", "a.py f=abc"])
def test_a_damaged_map_is_refused(tmp_path, line):
    """The remains of a conflict must not pass for a map without tests."""
    path = tmp_path / "map.txt"
    path.write_text(f"# Header\n{line}\n")
    with pytest.raises(ValueError, match="take either version"):
        read_map([], path)


def test_the_inventory_has_every_collected_test(request, monkeypatch):
    """A test that is defined in an unusual way would never be chosen for a change."""
    monkeypatch.chdir(ROOT)
    collected = {inventory.name_test(each.nodeid) for each in request.session.items}
    in_process = {each for each in collected if each.startswith(inventory.DIRECTORIES)}
    assert in_process - set(inventory.list_tests()) == set()
    line = f"IN_PROCESS_TESTS := {' '.join(inventory.DIRECTORIES)}\n"
    assert line in (ROOT / "tests/common.mk").read_text()
