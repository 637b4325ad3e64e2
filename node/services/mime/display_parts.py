"""Describes the parts of a message for display (RFC 8621 section 4.1.4)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from mailraft.mime import body_selection
from mailraft.mime.parts import MimePart
from mailraft.v1.blob_pb2 import BodyPart, Parameter
from mailraft.v1.display_pb2 import DisplayPart


def select_bodies(root: BodyPart) -> body_selection.BodySelection:
    """Choose the parts to display for a reader who prefers text, and for one who prefers HTML."""
    return body_selection.select_bodies(_to_mime_part(root))


def _to_mime_part(part: BodyPart) -> MimePart:
    return MimePart(
        part_id=part.part_id,
        type=part.type,
        subtype=part.subtype,
        parameters=get_parameters(part),
        disposition=part.disposition,
        disposition_parameters={each.name: each.value for each in part.disposition_parameters},
        content_id=part.content_id,
        parts=[_to_mime_part(each) for each in part.parts] if part.type == "multipart" else [],
    )


def iter_leaves(part: BodyPart) -> Iterator[BodyPart]:
    """Yield the parts that are not multiparts in order, without entering attached messages."""
    if part.type == "multipart":
        for child in part.parts:
            yield from iter_leaves(child)
    else:
        yield part


def describe_part(part: BodyPart) -> DisplayPart:
    """Return the fields of a DisplayPart that come from the part's header."""
    return DisplayPart(
        part_id=part.part_id,
        media_type=f"{part.type}/{part.subtype}",
        name=_get_name(part),
        charset=get_charset(part) or ("us-ascii" if part.type == "text" else ""),
        disposition=part.disposition,
        content_id=part.content_id,
        languages=part.languages,
        location=part.location,
    )


def get_charset(part: BodyPart) -> str:
    return _get_parameter(part.parameters, "charset")


def get_parameters(part: BodyPart) -> dict[str, str]:
    """Return the parameters of a part's Content-Type."""
    return {each.name: each.value for each in part.parameters}


def _get_name(part: BodyPart) -> str:
    file_name = _get_parameter(part.disposition_parameters, "filename")
    return file_name or _get_parameter(part.parameters, "name")


def _get_parameter(parameters: Iterable[Parameter], name: str) -> str:
    return next((each.value for each in parameters if each.name == name), "")
