"""Stores and reads blobs, and runs Blob/copy (RFC 8620 section 6).

The blob IDs of the store are easy to guess, and would show a delegate the owner's uploads and
expunged mail. A blobId therefore names a message, or else an upload together with its hash. Each
suffix such as `_1-2` selects a MIME part of the blob before it.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import io
import re
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager
from dataclasses import dataclass
from typing import BinaryIO, Final

from mailraft.client import Consistency, errors
from mailraft.gateway.jmap.core import limits
from mailraft.gateway.jmap.core.account import JmapAccount
from mailraft.gateway.jmap.core.buffers import AccountBuffers
from mailraft.gateway.jmap.core.call import MethodCall
from mailraft.gateway.jmap.core.errors import record_refusal
from mailraft.gateway.jmap.core.values import JsonObject
from mailraft.gateway.jmap.message.parsing import extract_part
from mailraft.gateway.jmap.methods.email_ids import list_mailbox_ids
from mailraft.v1 import blob_pb2, message_service_pb2

_EMPTY_ID: Final = "Bempty"  # The store has no empty blobs.
_BLOB_ID: Final = re.compile(
    r"(?:(?P<message>M[0-9a-v]+)"
    r"|(?P<upload>B[0-9a-v]+(?:-[0-9a-v]{1,13}){1,2})-(?P<hash>[0-9a-f]{32}))"
    r"(?P<parts>(?:_[0-9]{1,4}(?:-[0-9]{1,4}){0,32}){0,8})"
)
_MEMORY_FACTOR: Final = 5  # Parsing or encoding a message copies it.
_UPLOAD_DEADLINE_S: Final = 300.0


@dataclass(frozen=True, slots=True)
class JmapBlob:
    """A stored blob that the user may read, or a part of it. `stored_bytes` is its whole size."""

    account: JmapAccount
    stored_id: str
    stored_bytes: int
    message_id: str = ""
    part_ids: tuple[str, ...] = ()

    @classmethod
    async def find(cls, account: JmapAccount, blob_id: str) -> JmapBlob:
        """Return a blob without reading it. Raises BlobNotFoundError."""
        if blob_id == _EMPTY_ID:
            return cls(account, "", 0)
        match = _BLOB_ID.fullmatch(blob_id)
        if match is None:
            raise _not_found()
        part_ids = tuple(match["parts"].replace("-", ".").split("_")[1:])
        try:
            if match["message"]:
                request = message_service_pb2.GetMessageRequest(message_id=match["message"])
                message = (await account.read(request)).message
                if not list_mailbox_ids(message):
                    raise _not_found()
                return cls(account, message.blob_id, message.size_bytes, message.id, part_ids)
            probe = blob_pb2.GetBlobRequest(blob_id=match["upload"], length_bytes=1)
            stored = await account.read(probe)
        except errors.MessageNotFoundError, errors.BlobNotFoundError:
            raise _not_found() from None
        if not hmac.compare_digest(stored.sha256.hex()[:32], match["hash"]):
            raise _not_found()
        return cls(account, stored.blob_id, stored.size_bytes, part_ids=part_ids)

    @property
    def is_streamed(self) -> bool:
        """Whether a node can send the content, so that the gateway need not hold it."""
        return len(self.part_ids) <= (1 if self.message_id else 0)

    async def stream(self, offsets: range | None = None) -> AsyncGenerator[bytes]:
        """Yield the content if `is_streamed`, and otherwise the message that contains it.

        `offsets` selects a range of a blob that is not a part.
        """
        if not self.stored_id:
            return
        mail = self.account.mail
        name = self.account.name
        if self.message_id and self.part_ids:
            chunks = mail.download_part(
                name, self.message_id, self.part_ids[0], consistency=Consistency.LEASE
            )
        else:
            chunks = mail.download(
                name,
                "",
                offset=offsets.start if offsets else 0,
                length=len(offsets) if offsets else None,
                blob_id=self.stored_id,
                consistency=Consistency.LEASE,
            )
        try:
            async with aclosing(chunks):
                async for chunk in chunks:
                    yield chunk
        except errors.MessageNotFoundError:
            raise _not_found() from None

    async def read(self) -> bytes:
        """Return the content, for which the caller has reserved memory."""
        content = b"".join([chunk async for chunk in self.stream()])
        for part_id in self.part_ids[1:] if self.message_id else self.part_ids:
            part = await asyncio.to_thread(extract_part, content, part_id)
            if part is None:
                raise _not_found()
            content = part
        return content

    @asynccontextmanager
    async def hold(self, buffers: AccountBuffers) -> AsyncIterator[bytes]:
        """Read the content, and count its memory until the block ends."""
        async with reserve_message(buffers, self.stored_bytes):
            yield await self.read()


def reserve_message(
    buffers: AccountBuffers, size_bytes: int
) -> AbstractAsyncContextManager[object]:
    """Reserve the memory that is needed to process a message."""
    return buffers.reserve(_MEMORY_FACTOR * size_bytes)


async def store_blob(account: JmapAccount, file: BinaryIO) -> str:
    """Upload a seekable file, and return its blobId."""
    digest = hashlib.sha256()

    def hash_chunk() -> bool:
        chunk = file.read(1024 * 1024)
        digest.update(chunk)
        return bool(chunk)

    while await asyncio.to_thread(hash_chunk):
        pass
    if not file.tell():
        return _EMPTY_ID
    file.seek(0)
    return f"{await upload(account, file)}-{digest.hexdigest()[:32]}"


async def upload(account: JmapAccount, content: bytes | BinaryIO) -> str:
    """Upload content, and return the ID that the store has for it."""
    return await account.mail.upload(account.name, content, deadline_s=_UPLOAD_DEADLINE_S)


async def copy_blobs(call: MethodCall) -> JsonObject:
    """Run Blob/copy."""
    source = await call.open_source_account()
    copied = {}
    refusals: JsonObject = {}
    for blob_id in call.require_ids("blobIds", limits.SET_OBJECTS_MAX):
        with record_refusal(refusals, blob_id):
            blob = await JmapBlob.find(source, blob_id)
            async with blob.hold(call.context.message_buffers) as content:
                copied[blob_id] = await store_blob(call.account, io.BytesIO(content))
    return {
        "fromAccountId": source.entry.id,
        "copied": copied or None,
        "notCopied": refusals or None,
    }


def _not_found() -> errors.BlobNotFoundError:
    return errors.BlobNotFoundError("the account has no blob with this ID")
