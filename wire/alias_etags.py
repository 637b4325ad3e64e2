"""Computes the etag of an alias from its content, so that stored aliases need no version."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Final

ETAG_MAX_BYTES: Final = 64


def compute_alias_etag(targets: Iterable[str], created_ms: int) -> str:
    """Return an alias's etag. Log commands contain the result, so it must never change."""
    digest = hashlib.sha256(b"%d" % created_ms)
    for target in targets:
        encoded = target.encode()
        digest.update(b" %d:%b" % (len(encoded), encoded))
    return digest.hexdigest()[:32]
