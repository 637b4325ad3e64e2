"""Checks the attachments of a message that is being composed, and reads the stored ones."""

from __future__ import annotations

import asyncio
import io
import mimetypes
import re
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Sequence
from contextlib import aclosing
from contextvars import ContextVar
from dataclasses import replace
from functools import cache
from typing import Final
from urllib.parse import unquote

from mailraft.client import AsyncClient
from mailraft.mime.compose.body import AttachedFile, is_utf8
from mailraft.mime.compose.header import MESSAGE_ID, ComposeError, check_line
from mailraft.mime.compose.resources import HtmlReferences
from mailraft.mime.fields import parse_parameters, split_value
from mailraft.v1.blob_pb2 import BodyPart
from mailraft.v1.compose_pb2 import Attachment
from mailraft.v1.display_pb2 import DisplayPart
from mailraft.v1.error_pb2 import MessageTooLarge
from mailraft.wire import errors, limits

ATTACHMENTS_MAX: Final = 500
_VALUE_MAX_CHARS: Final = 255
_DEFAULT_TYPE: Final = "application/octet-stream"
_TOKEN = r"[a-z0-9][a-z0-9!#$&^_.+-]{0,126}"  # noqa: S105 (This is the syntax of RFC 6838.)
_MEDIA_TYPE = re.compile(rf"(?!multipart/){_TOKEN}/{_TOKEN}")
_PARAMETER_NAME = re.compile(rf"(?!(?:name|boundary)$){_TOKEN}")
_OFFICE: Final = "application/vnd.openxmlformats-officedocument"
# Python's own table lacks these common types.
_FURTHER_TYPES: Final = {
    ".docx": f"{_OFFICE}.wordprocessingml.document",
    ".ics": "text/calendar",
    ".pptx": f"{_OFFICE}.presentationml.presentation",
    ".webp": "image/webp",
    ".xlsx": f"{_OFFICE}.spreadsheetml.sheet",
}

# The server of a request sets this, because only the download shows how much memory it needs.
on_stored_chunk = ContextVar[Callable[[int], Awaitable[None]] | None]("on_chunk", default=None)


def check_size(size_bytes: int) -> None:
    """Raise MessageTooLargeError if a message of this size cannot be stored."""
    if size_bytes > limits.UPLOAD_MAX_BYTES:
        raise errors.MessageTooLargeError(
            f"the message would exceed {limits.UPLOAD_MAX_BYTES} bytes; encoding makes "
            "attachments 37% larger",
            detail=MessageTooLarge(size_bytes=size_bytes, max_bytes=limits.UPLOAD_MAX_BYTES),
        )


async def load_attachments(
    mail: AsyncClient, account_id: str, attachments: Sequence[Attachment], html: str
) -> list[AttachedFile]:
    """Return the files that a caller attaches to a message. Raises ComposeError for an invalid one.

    A stored part keeps its content ID if the message's `html` refers to it.
    """
    if len(attachments) > ATTACHMENTS_MAX:
        raise ComposeError("attachments", f"must have at most {ATTACHMENTS_MAX} entries")
    references = HtmlReferences()
    if html and any(each.HasField("part") for each in attachments):
        await asyncio.to_thread(references.add_document, html, "")
    files: list[AttachedFile] = []
    for index, attachment in enumerate(attachments):
        field = f"attachments[{index}]"
        for name in ("name", "media_type", "content_id"):
            check_line(f"{field}.{name}", getattr(attachment, name), _VALUE_MAX_CHARS)
        file = await _load(mail, account_id, field, attachment, files)
        if not references.has_content_id(file.content_id):
            file = replace(file, content_id="")  # A mail client would hide an unused inline file.
        files.append(_describe(field, attachment, file))
        check_size(_count_bytes(files))
    return files


async def _load(
    mail: AsyncClient,
    account_id: str,
    field: str,
    attachment: Attachment,
    earlier: Sequence[AttachedFile],
) -> AttachedFile:
    if attachment.HasField("data"):
        return AttachedFile(attachment.data, "")
    if attachment.blob_id:
        chunks = mail.download(account_id, "", blob_id=attachment.blob_id)
        return AttachedFile(await collect_chunks(chunks, earlier), "")
    if not attachment.HasField("part"):
        raise ComposeError(field, "must have data, a blob_id or a part")
    message_id = attachment.part.message_id
    shown = await mail.get_display_message(account_id, message_id, max_text_bytes=1)
    parts = {
        each.part_id: each for each in (*shown.attachments, *shown.text_body, *shown.html_body)
    }
    # The parts within an attached message are not listed, but can be downloaded.
    part = parts.get(attachment.part.part_id) or DisplayPart(part_id=attachment.part.part_id)
    return await StoredParts(mail, account_id, message_id).load(part, earlier)


class StoredParts:
    """Reads the parts of one stored message as files."""

    def __init__(self, mail: AsyncClient, account_id: str, message_id: str) -> None:
        self._mail = mail
        self._account_id = account_id
        self._message_id = message_id
        self._structure: dict[str, BodyPart] | None = None

    async def load(self, part: DisplayPart, earlier: Sequence[AttachedFile]) -> AttachedFile:
        """Return a part as a file, without the values that are malformed."""
        chunks = self._mail.download_part(self._account_id, self._message_id, part.part_id)
        data = await collect_chunks(chunks, earlier)
        name = part.name or _derive_name(part.location)
        has_valid_id = MESSAGE_ID.fullmatch(part.content_id)
        return AttachedFile(
            data,
            part.media_type if _MEDIA_TYPE.fullmatch(part.media_type) else _DEFAULT_TYPE,
            await self._read_parameters(part),
            name[-_VALUE_MAX_CHARS:],
            part.content_id[:_VALUE_MAX_CHARS] if has_valid_id else "",
        )

    async def _read_parameters(self, part: DisplayPart) -> dict[str, str]:
        """Return the parameters of a part's type, such as the `method` of an invitation."""
        if self._structure is None:
            structure = await self._mail.get_structure(self._account_id, self._message_id)
            self._structure = {each.part_id: each for each in _iter_leaves(structure.root)}
        parameters = {"charset": part.charset} if part.charset else {}
        # The structure does not show the parts within opaque signed mail.
        if part.part_id in self._structure:
            parameters |= {e.name: e.value for e in self._structure[part.part_id].parameters}
        return {
            name: value[:_VALUE_MAX_CHARS]
            for name, value in parameters.items()
            if value and _PARAMETER_NAME.fullmatch(name)
        }


def _iter_leaves(part: BodyPart) -> Iterator[BodyPart]:
    if part.type == "multipart":
        for child in part.parts:
            yield from _iter_leaves(child)
    else:
        yield part


def _derive_name(location: str) -> str:
    """Return the last segment of the path in a Content-Location, which serves as a file name."""
    path = re.split(r"[?#]", location, maxsplit=1)[0]
    return re.split(r"[/\\]", unquote(path))[-1]


async def collect_chunks(chunks: AsyncGenerator[bytes], earlier: Sequence[AttachedFile]) -> bytes:
    """Read a download, but stop as soon as it does not fit beside the earlier files."""
    size_bytes = _count_bytes(earlier)
    collected = io.BytesIO()  # Joining a list would hold the download twice.
    async with aclosing(chunks):
        async for chunk in chunks:
            size_bytes += len(chunk)
            check_size(size_bytes)
            if reserve := on_stored_chunk.get():
                await reserve(len(chunk))
            collected.write(chunk)
    return collected.getvalue()


def _count_bytes(files: Sequence[AttachedFile]) -> int:
    return sum(len(each.data) for each in files)


def _describe(field: str, attachment: Attachment, file: AttachedFile) -> AttachedFile:
    """Give a file the name, the type and the content ID that the caller has chosen."""
    content_id = attachment.content_id.removeprefix("<").removesuffix(">")
    if content_id and not MESSAGE_ID.fullmatch(content_id):
        raise ComposeError(f"{field}.content_id", "must be printable ASCII without spaces")
    file = replace(
        file, name=attachment.name or file.name, content_id=content_id or file.content_id
    )
    if file.media_type and not attachment.media_type:
        return file
    _, dot, extension = file.name.lower().rpartition(".")
    guessed_type = _load_types().get(dot + extension, _DEFAULT_TYPE)
    media_type, rest = split_value(attachment.media_type or guessed_type)
    parameters = parse_parameters(rest)
    has_valid_names = all(re.fullmatch(_TOKEN, each) for each in parameters)
    if not _MEDIA_TYPE.fullmatch(media_type) or not has_valid_names:
        problem = 'must be a type such as "application/pdf", and not a multipart'
        raise ComposeError(f"{field}.media_type", problem)
    if media_type.startswith("text/") and is_utf8(file.data):
        parameters.setdefault("charset", "utf-8")
    return replace(file, media_type=media_type, parameters=parameters)


@cache
def _load_types() -> dict[str, str]:
    # A new instance ignores the host's mime.types, which can differ between gateways.
    return mimetypes.MimeTypes().types_map[True] | _FURTHER_TYPES
