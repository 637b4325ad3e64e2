"""Extracts the base subject of a message (RFC 5256 section 2.1) in linear time."""

from __future__ import annotations

import re

_WHITESPACE = re.compile(r"[ \t\r\n]+")
_REPLY_PREFIX = re.compile(r"(?:re|fwd?) *(?:\[[^\[\]]*\] *)?:", re.IGNORECASE)
_BLOB = re.compile(r"\[[^\[\]]*\] *")


def extract_base_subject(subject: str) -> tuple[str, bool]:
    """Return the base subject, and whether the subject marks a reply or a forward."""
    text = _WHITESPACE.sub(" ", subject)
    start, end, is_reply = 0, len(text), False
    while start < end:
        if text[end - 1] == " ":
            end -= 1
        elif text[max(start, end - 5) : end].lower() == "(fwd)":
            end, is_reply = end - 5, True
        elif text[start] == " ":
            start += 1
        elif prefix := _REPLY_PREFIX.match(text, start, end):
            start, is_reply = prefix.end(), True
        elif (blob := _BLOB.match(text, start, end)) and blob.end() < end:
            start = blob.end()
        elif text[start : start + 5].lower() == "[fwd:" and text[end - 1] == "]":
            start, end, is_reply = start + 5, end - 1, True
        else:
            break
    return text[start:end], is_reply
