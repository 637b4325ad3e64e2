"""The names of log segments, from which a listing alone shows that a segment is missing.

Releases up to 0.6.0 write only the time and the random part, and ignore the rest.
"""

from __future__ import annotations

import re
import secrets
from dataclasses import dataclass

LAST_SEGMENTS_MISSING = "the last log segments are missing"
_LINKED_NAME = re.compile(r"\d+-[0-9a-f]+-(\d+)-(\d+)-(next|start)")


@dataclass(frozen=True, slots=True)
class SegmentLink:
    """What the name of a segment says about its size and its predecessor."""

    previous_ms: int  # The time in the name of the preceding segment, or 0 if there was none.
    size_bytes: int  # The size before encryption.
    # The predecessor has the same shards, and each continues without a gap or a clock jump.
    is_continuous: bool


def generate_segment_name(prefix: str, time_ms: int, link: SegmentLink | None = None) -> str:
    """Return a unique name. Without a link, a reader has to open the segment and its neighbours."""
    unique = f"{prefix}{time_ms:015}-{secrets.token_hex(4)}"
    if link is None:
        return unique
    suffix = "next" if link.is_continuous else "start"
    return f"{unique}-{link.previous_ms}-{link.size_bytes}-{suffix}"


def parse_link(name: str) -> SegmentLink | None:
    """Return the link in the name of a segment, or None if the name has none."""
    match = _LINKED_NAME.fullmatch(name.rpartition("/")[2])
    if match is None:
        return None
    return SegmentLink(int(match[1]), int(match[2]), match[3] == "next")


def describe_missing_predecessor(name: str, listed_ms: int) -> str:
    """Name the predecessor of a segment if it is missing, and otherwise return "".

    `listed_ms` is the time in the name that precedes `name` in the store, or 0 if none does.
    """
    link = parse_link(name)
    if link is None or link.previous_ms <= listed_ms:
        return ""
    return f"the log segment {name.rpartition('/')[0]}/{link.previous_ms:015}-* is missing"


def describe_missing_before(name: str) -> str:
    return f"a log segment before {name} is missing"
