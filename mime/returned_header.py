"""Finds the header of the returned message in a report, and reads its fields.

`raw_fields` cannot do that, because a text may indent the whole header. A line therefore continues
a field only if it is indented further than that field. This matters for signatures, whose folded
lists of field names resemble fields (RFC 6376 section 3.5).
"""

from __future__ import annotations

import re
from typing import Final

_FIELD: Final = re.compile(
    r"^(?P<indent>[ \t]{0,8}+)(?!(?:headers?|details|message|follows):)"  # These are captions.
    r"(?P<name>[\w-]++)[ \t]*+:(?P<value>.*+(?:\n(?P=indent)[ \t]++\S.*+)*)",
    re.IGNORECASE | re.MULTILINE,
)
# A header within a text begins with one of these fields at the latest.
_FIRST_FIELDS: Final = ("received", "return-path", "dkim-signature", "arc-seal", "message-id")
_INTRODUCTION: Final = re.compile(
    r"^[ \t-]*+(?:(?:below this line|this) is a copy of (?:the|your) message"
    r"|original message follows)",
    re.IGNORECASE | re.MULTILINE,
)
# HTML loses the indentation, so a list of field names must not pass for a bare ID either.
_MESSAGE_ID: Final = re.compile(
    r"\s*+(?:\([^()]{0,200}+\)\s*+)?(<[^<>]{1,1000}+>|[^\s:;@]{1,500}+@[^\s:;]{1,500}+)"
)


def find_start(text: str) -> int:
    """Return the offset of the returned message in a text, or else the length of the text."""
    introduction = _INTRODUCTION.search(text)
    end = introduction.start() if introduction else len(text)
    for field in _FIELD.finditer(text, 0, end):
        if field["name"].lower() in _FIRST_FIELDS:
            return field.start()
    return end


def find_message_id(returned: str) -> str:
    """Return the Message-ID of a returned message, or "" if it has none."""
    # Some servers insert empty lines into the header, so the search does not end at the first.
    for field in _FIELD.finditer(returned):
        if field["name"].lower() != "message-id":
            continue
        if match := _MESSAGE_ID.match(returned, field.start("value")):
            return "".join(match[1].split())
    return ""


def find_value(returned: str, *names: str) -> str:
    """Return the value of the first field that has one of some lower-case names, or ""."""
    header = returned.partition("\n\n")[0]
    for field in _FIELD.finditer(header):
        if field["name"].lower() in names:
            return field["value"].strip()
    return ""
