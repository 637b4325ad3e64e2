"""The limits that Postfix imposes on aliases."""

from __future__ import annotations

from typing import Final

REPLY_MAX_BYTES: Final = 100_000  # See socketmap_table(5).
