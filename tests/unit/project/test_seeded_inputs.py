"""Tests that a seeded property test gets the same inputs in every process."""

import importlib
import sys

from hypothesis import given, settings, strategies


def draw_texts():
    """Return the inputs of a seeded property test."""
    texts = []

    @settings(derandomize=True, database=None, max_examples=30)
    @given(strategies.lists(strategies.text(), min_size=10))
    def record(drawn):
        texts.extend(drawn)

    record()
    return texts


def test_the_inputs_do_not_depend_on_the_imported_modules(tmp_path, monkeypatch):
    """A failure in CI would otherwise not recur when its test runs alone."""
    before = draw_texts()
    constants = [f"constant {number}" for number in range(1_000)]
    (tmp_path / "further_constants.py").write_text(f"CONSTANTS = {constants}")
    monkeypatch.syspath_prepend(tmp_path)
    importlib.import_module("further_constants")
    try:
        assert draw_texts() == before
    finally:
        del sys.modules["further_constants"]
