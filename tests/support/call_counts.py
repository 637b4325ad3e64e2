"""Measures work as a number of function calls, which does not depend on the machine's speed."""

from __future__ import annotations

import sys
from collections.abc import Callable


def count_calls(work: Callable[[], object]) -> int:
    """Run `work`, and return how many Python and built-in functions it has called.

    A search with a regular expression counts as one call. To detect that it rescans its input, a
    test needs an input so long that a quadratic search would hang.
    """
    calls = 0

    def record(_frame: object, event: str, _argument: object) -> None:
        nonlocal calls
        calls += event in ("call", "c_call")

    previous = sys.getprofile()
    sys.setprofile(record)
    try:
        work()
    finally:
        sys.setprofile(previous)
    return calls
