"""Adds up the changes of a dry run, so that they count against the limits of their domains."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field


@dataclass(slots=True)
class PlannedUsage:
    """The names and the storage that a dry run would have added to one domain so far.

    `lock` takes the place of the domain's lock, which a dry run must not write.
    """

    accounts: int = 0
    aliases: int = 0
    allocated_bytes: int = 0
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
