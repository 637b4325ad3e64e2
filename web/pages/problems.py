"""Rewords the refusals of the gRPC API, which name the fields of requests, for the pages."""

from __future__ import annotations

import re
from typing import Final

from mailraft.web.pages.formats import format_sentence

_FIELD_PROBLEM: Final = re.compile(r"(?P<field>[a-z][a-z0-9_.\[\]]*): (?P<problem>.*)", re.DOTALL)
_PLAIN_REQUIREMENT: Final = re.compile(r"must [^_`:]*")
_PAGING_FIELDS: Final = ("after", "page_token")
_OUTDATED_LIST: Final = "This part of the list is no longer available. Open the list again."
_NOUNS: Final = {"name": "name", "password": "password", "text": "search text"}


def format_problem(message: str) -> str:
    """Return the message of a refusal as a sentence without the names of the API's fields."""
    if message.startswith("limit reached: "):
        return f"There can be {message.removeprefix('limit reached: ')}."
    if re.search("page[ _]token", message):
        return _OUTDATED_LIST
    match = _FIELD_PROBLEM.fullmatch(message)
    if match is None:
        return format_sentence(message)
    if match["field"] in _PAGING_FIELDS:
        return _OUTDATED_LIST
    if _PLAIN_REQUIREMENT.fullmatch(match["problem"]):
        return format_sentence(f"the {_NOUNS.get(match['field'], 'value')} {match['problem']}")
    return "A value in this request is not valid. Reload the page and try again."
