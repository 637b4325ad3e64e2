"""Helps the requests of Schemathesis past the preconditions, so that they reach the operations."""

from __future__ import annotations

import itertools
import re

import schemathesis

_numbers = itertools.count()


@schemathesis.hook
def before_call(_context, case, _options):
    """Give most requests an unused Idempotency-Key and a matching If-Match."""
    number, headers = next(_numbers), case.headers or {}
    # Schemathesis adds the token again to a changed case, even one that tests its absence.
    tested = getattr(case.meta and case.meta.phase.data, "parameter", None)
    if number % 8 and tested != "Authorization":
        key = headers.get("Idempotency-Key")
        if isinstance(key, str) and re.fullmatch("[!-~]{1,255}", key):
            headers["Idempotency-Key"] = f"key-{number}"
        if isinstance(headers.get("If-Match"), str):
            headers["If-Match"] = "*"
