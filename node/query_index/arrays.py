"""The types and helpers for the NumPy arrays of the query index."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

Rows = NDArray[np.integer[Any]]  # Positions in the table.
Mask = NDArray[np.bool_]
Column = NDArray[Any]


def grow(column: Column, length: int) -> Column:
    """Return an array with the items of `column`, padded with zeros to at least `length` items."""
    if length <= len(column):
        return column
    grown = np.zeros(length + length // 8, column.dtype)
    grown[: len(column)] = column
    return grown


def expand_ranges(starts: Column, lengths: Column) -> Rows:
    """Return the integers of several ranges, one range after another."""
    offsets = np.repeat(starts - (np.cumsum(lengths) - lengths), lengths)
    integers: Rows = offsets + np.arange(len(offsets))
    return integers
