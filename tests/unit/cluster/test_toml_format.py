"""Tests that formatted TOML is read back unchanged."""

import tomllib

from hypothesis import given, settings
from hypothesis import strategies as st

from mailraft.cluster.toml_format import format_document

_VALUES = st.recursive(
    st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(),
    lambda values: st.lists(values, max_size=3) | st.dictionaries(st.text(), values, max_size=3),
    max_leaves=8,
)


@settings(max_examples=25, deadline=None, derandomize=True)
@given(st.dictionaries(st.text(), _VALUES, max_size=4))
def test_round_trip(values: dict[str, object]) -> None:
    """Nested tables, lists of tables, and arbitrary keys and strings survive."""
    assert tomllib.loads(format_document(values)) == values
