"""Tests of the choice of the tests that `make test` and CI run."""

from collections import Counter
from types import SimpleNamespace
from unittest import mock

import pytest

import recorded_costs
from cost_recording import compute_costs_ms
from long_test_turns import LONG_MS, LongTestTurns, choose_waiting_tests
from quick_choice import CHEAP_MS, Recording, choose_tests
from recorded_costs import CostRecord, is_quick, read_records, update_records

THIS_FILE = "tests/unit/project/test_recorded_costs.py"


def test_tests_are_chosen_by_their_new_lines():
    """A test of other code is preferred to a cheaper repetition, and a cheap test always runs."""
    recordings = {
        "first": Recording(1_000, range(100)),
        "repetition": Recording(1_100, range(100)),
        "other code": Recording(1_500, range(100, 160)),
        "expensive": Recording(6_400, range(200, 300)),
        "cheap": Recording(2 * CHEAP_MS, [], cases=3),
    }
    assert choose_tests(recordings, share=0.3) == {"first", "other code", "cheap"}
    assert choose_tests(recordings, share=0) == {"cheap"}


@pytest.mark.parametrize("is_slow", [False, True])
def test_a_record_prevails_over_the_marker(is_slow):
    """Only a test without a record is judged by its marker."""
    records = {"f::a": CostRecord(900, True), "f::b": CostRecord(900, False)}
    assert is_quick("f::a[1]", is_slow, records)
    assert not is_quick("f::b", is_slow, records)
    assert is_quick("f::new", is_slow, records) != is_slow


def test_a_recording_changes_only_what_it_has_measured(tmp_path):
    """Other records stay, unless their test no longer exists."""
    path = tmp_path / "costs.txt"
    path.write_text(f"{recorded_costs.HEADER}\ntests/test_deleted.py\n   300 test_old\n")
    first = f"{THIS_FILE}::test_a_merge_conflict_is_reported"
    second = f"{THIS_FILE}::test_a_recording_changes_only_what_it_has_measured"
    renamed = first.removesuffix("_is_reported")
    update_records({first: 150, second: 123_456, renamed: 150}, {second}, path)
    assert read_records(path) == {first: (150, False), second: (123_456, True)}
    update_records({first: CHEAP_MS - 1}, {first}, path)
    assert read_records(path) == {second: (123_456, True)}


def test_a_merge_conflict_is_reported(tmp_path):
    """A recording would otherwise drop the records after the marker."""
    path = tmp_path / "costs.txt"
    path.write_text(f"{recorded_costs.HEADER}\ntests/test_a.py\n=======\n   300 test_a\n")
    with pytest.raises(ValueError, match="invalid line"):
        read_records(path)


def test_the_users_of_a_fixture_share_its_cost():
    """Leaving out only the first of them would save nothing."""

    def report(name, fixtures, **fixture_costs_s):
        return SimpleNamespace(
            nodeid=f"f::{name}",
            fspath="f",
            own_cost_s=0.01,
            fixture_names=fixtures,
            fixture_costs_s=fixture_costs_s,
        )

    reports = [report("a[1]", ["node"], node=0.9), report("a[2]", ["node"])]
    reports += [report("b", ["node"]), report("c", [])]
    assert compute_costs_ms(reports) == {"f::a": 620, "f::b": 310, "f::c": 10}


@pytest.mark.parametrize("changed", ["p3/inner/module.py", "tests/unit/p3/test_a.py"])
def test_long_tests_take_turns(changed):
    """Each commit runs a fifth of them, all get a turn, and a concerned one gets the most."""
    records = {f"tests/unit/p{n}/test_a.py::t": CostRecord(LONG_MS, False) for n in range(10)}
    turns = Counter()
    for seed in range(100):
        waiting = choose_waiting_tests(records, [changed], seed)
        assert len(waiting) == 8
        assert waiting == choose_waiting_tests(records, [changed], seed)
        turns.update(records.keys() - waiting)
    assert turns.keys() == records.keys()
    assert turns.pop("tests/unit/p3/test_a.py::t") > 2 * max(turns.values())


def test_only_long_tests_wait_for_a_turn(monkeypatch):
    """New, short, quick and marked tests run for each commit, like those of access control."""
    records = {
        "f::long": CostRecord(LONG_MS, False),
        "f::short": CostRecord(LONG_MS - 1, False),
        "f::quick": CostRecord(LONG_MS, True),
        "f::marked": CostRecord(LONG_MS, False),
        "tests/contract/security/test_a.py::t": CostRecord(LONG_MS, False),
    }
    monkeypatch.setattr(recorded_costs, "read_records", lambda: records)
    monkeypatch.setattr("tools.suites.slices.list_recent_paths", list)
    monkeypatch.setattr("long_test_turns.TURN_SHARE", 0)
    items = []
    for name in [*records, "f::new"]:
        markers = {"every_commit": name == "f::marked"}
        items.append(SimpleNamespace(nodeid=f"{name}[1]", get_closest_marker=markers.get))
    expected = items[1:]
    LongTestTurns(1).pytest_collection_modifyitems(mock.Mock(), items)
    assert items == expected


def test_the_turns_depend_on_the_seed_and_the_recent_changes(monkeypatch):
    """The same tests would otherwise wait at every commit."""
    monkeypatch.setattr(recorded_costs, "read_records", dict)
    monkeypatch.setattr("tools.suites.slices.list_recent_paths", lambda: ["changed.py"])
    with mock.patch("long_test_turns.choose_waiting_tests") as choose:
        LongTestTurns(7).pytest_collection_modifyitems(mock.Mock(), [])
    choose.assert_called_once_with({}, ["changed.py"], 7)
