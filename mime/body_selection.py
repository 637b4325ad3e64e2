"""Sorts the parts of a message into its bodies and its attachments (RFC 8621 section 4.1.4)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from mailraft.mime.parts import MimePart

_MEDIA_TYPES = ("image", "audio", "video")
# Each body is named after the subtype of text that it prefers.
_BODIES = frozenset({"plain", "html"})


class BodySelection(NamedTuple):
    """The IDs of the parts that make up the two bodies of a message."""

    text_ids: set[str]
    html_ids: set[str]

    def is_attachment(self, part_id: str, main_type: str) -> bool:
        """Return whether a part with a type such as "image" is listed among the attachments."""
        bodies = (part_id in self.text_ids) + (part_id in self.html_ids)
        return bodies < (2 if main_type in _MEDIA_TYPES else 1)


def select_bodies(root: MimePart) -> BodySelection:
    """Choose the parts to display for a reader who prefers text, and for one who prefers HTML."""
    selected = _select([root], "mixed", _BODIES, in_alternative=False)
    return BodySelection(selected["plain"], selected["html"])


def _select(
    parts: Iterable[MimePart], subtype: str, bodies: frozenset[str], *, in_alternative: bool
) -> dict[str, set[str]]:
    """Return the IDs that the children of one multipart contribute to each of `bodies`."""
    selected: dict[str, set[str]] = {body: set() for body in _BODIES}
    for position, part in enumerate(parts):
        if part.type == "multipart":
            is_nested = in_alternative or part.subtype == "alternative"
            inner = _select(_list_children(part), part.subtype, bodies, in_alternative=is_nested)
            for body in bodies:
                selected[body] |= inner[body]
        elif not _is_inline(part, position, subtype):
            continue
        elif subtype == "alternative":
            if part.type == "text" and part.subtype in bodies:
                selected[part.subtype].add(part.part_id)
        else:
            if in_alternative and part.type == "text":
                bodies &= {part.subtype}  # Its text shows which body this alternative is for.
            for body in bodies:
                selected[body].add(part.part_id)
    if subtype == "alternative":  # A body without an alternative of its own shows the other one.
        available = selected["plain"] | selected["html"]
        selected |= {body: available for body in bodies if not selected[body]}
    return selected


def _list_children(part: MimePart) -> list[MimePart]:
    """Return the children of a multipart, with the root of a related one first (RFC 2387)."""
    children = list(part.parts)
    if part.subtype == "related" and children:
        described = [(f"{each.type}/{each.subtype}", each.content_id) for each in children]
        children.insert(0, children.pop(find_related_root(part.parameters, described)))
    return children


def find_related_root(parameters: Mapping[str, str], children: Iterable[tuple[str, str]]) -> int:
    """Return the position of the body in a multipart/related, whose other parts are resources.

    `children` has the media type and the Content-ID of each part, and is read as far as necessary.
    """
    start = parameters.get("start", "").strip().strip("<>")
    media_types: list[str] = []
    for position, (media_type, content_id) in enumerate(children):
        is_root = content_id == start if start else not position and _can_be_root(media_type)
        if is_root:
            return position
        media_types.append(media_type)
    if not media_types or _can_be_root(media_types[0]):
        return 0
    # Some senders put an image first, although RFC 2387 section 3.2 then requires `start`.
    declared = parameters.get("type", "").strip().lower()
    if declared in media_types:
        return media_types.index(declared)
    return next((position for position, each in enumerate(media_types) if _can_be_root(each)), 0)


def _can_be_root(media_type: str) -> bool:
    return media_type in ("text/html", "text/plain") or media_type.startswith("multipart/")


def _is_inline(part: MimePart, position: int, parent_subtype: str) -> bool:
    is_media, is_text = part.type in _MEDIA_TYPES, part.type == "text" and part.subtype in _BODIES
    if part.disposition == "attachment" or not (is_media or is_text):
        return False
    # The later parts of multipart/related are resources of the first, and named text is a file.
    return position == 0 or (parent_subtype != "related" and (is_media or not get_file_name(part)))


def get_file_name(part: MimePart) -> str:
    """Return the decoded file name of a part, or "" if it has none."""
    return part.disposition_parameters.get("filename") or part.parameters.get("name", "")
