"""AsyncClient: the bytes of messages, and large ones on their way in."""

from __future__ import annotations

import hashlib
import time
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import replace
from typing import BinaryIO, Unpack

from mailraft.client import calls, content, noting
from mailraft.client.aio.base import Base
from mailraft.client.failures import of_call
from mailraft.client.ids import following_id
from mailraft.client.options import ReadArgs, WriteArgs
from mailraft.client.results import NewMessage, Recipient
from mailraft.client.settings import STREAM_DEADLINE_S
from mailraft.v1 import blob_pb2
from mailraft.wire import errors, limits

_PAUSE_S = 0.2
# What passes: the upload goes on under the same request id, where it got to.
_TRANSIENT = (errors.UnavailableError, errors.OverloadedError, errors.DeadlineExceededError)


class BodyCalls(Base):
    """Calls of AsyncClient."""

    async def fetch_body(
        self,
        account_id: str,
        message_id: str,
        *,
        offset: int = 0,
        length: int | None = None,
        **args: Unpack[ReadArgs],
    ) -> bytes:
        """The bytes of a message as they were delivered, or `length` of them from `offset` on.

        A whole body is compared with its SHA-256; a part's size is. Raises IntegrityError when they
        differ, MessageNotFoundError, BlobCorruptError.
        """
        if length == 0:
            return b""
        request = calls.get_blob(account_id, message_id, offset, length)
        reply: blob_pb2.GetBlobResponse = await self._read(request, args)
        came, size_bytes = reply.content, reply.size_bytes
        data = content.decode(came)
        if len(data) == size_bytes and came.HasField("raw"):
            content.verify_sha256(hashlib.sha256(data).digest(), reply.sha256)
        missing = calls.missing_bytes(size_bytes, offset, length, len(data))
        if not missing:
            return data
        body = bytearray(data)
        rest = calls.download(account_id, message_id, offset + len(data), missing)
        async with aclosing(self._chunks(rest, args, before=data)) as chunks:
            async for chunk in chunks:
                body += chunk
        return bytes(body)

    async def download(
        self,
        account_id: str,
        message_id: str,
        *,
        offset: int = 0,
        length: int | None = None,
        blob_id: str = "",
        **args: Unpack[ReadArgs],
    ) -> AsyncGenerator[bytes, None]:
        """The bytes as fetch_body, in chunks of at most 256 KiB, each verified by its CRC-32C.

        A whole body is also compared with its SHA-256, after its last chunk. An interrupted
        download goes on where it was. deadline_s is of the whole, by default 300.
        With the message's blob_id, the bytes can be read for as long as it can be undeleted.
        """
        if length == 0:
            return
        request = calls.download(account_id, message_id, offset, length)
        if blob_id:
            request.blob_id = blob_id
        async with aclosing(self._chunks(request, args)) as chunks:
            async for chunk in chunks:
                yield chunk

    async def _chunks(
        self, request: blob_pb2.DownloadBlobRequest, args: ReadArgs, before: bytes = b""
    ) -> AsyncGenerator[bytes, None]:
        end_s = time.monotonic() + args.get("deadline_s", STREAM_DEADLINE_S)
        download = content.Download(request, before)
        while not download.complete:
            got_bytes, left_s = download.received_bytes, end_s - time.monotonic()
            # Anew each time: it may go on at a replica that is behind the one that began.
            request.read_options.CopyFrom(self._read_options(request.account_id, args))
            try:
                stream = self._transport.stream(download.request(), left_s)
                async with aclosing(stream) as parts:
                    async for part in parts:
                        if data := download.feed(part):
                            yield data
                        else:
                            self._session.observe(request.account_id, download.state)
                break
            except errors.UnavailableError:
                if time.monotonic() >= end_s:
                    raise errors.DeadlineExceededError from None
                if download.received_bytes == got_bytes:
                    raise
            except errors.MailraftError as error:
                since = request.read_options.min_state
                noting.failed(self._session, request.account_id, since, error)
                raise
        download.finish()

    async def get_structure(
        self, account_id: str, message_id: str, **args: Unpack[ReadArgs]
    ) -> blob_pb2.GetStructureResponse:
        """The MIME parts of a message, each with its place in the bytes: fetch_body with that
        offset and length brings it, still transfer-encoded.

        Raises MessageNotFoundError, BlobCorruptError.
        """
        request = blob_pb2.GetStructureRequest(account_id=account_id, message_id=message_id)
        reply: blob_pb2.GetStructureResponse = await self._read(request, args)
        return reply

    async def upload(
        self,
        account_id: str,
        data: bytes | BinaryIO,
        *,
        for_request_id: bytes = b"",
        **args: Unpack[WriteArgs],
    ) -> str:
        """Stores bytes, up to 50 MiB, for messages of this account. Returns their blob id.

        data: bytes, or a binary file that can seek, from where it stands to its end. It is sent in
        chunks, none ahead of what the servers have stored; one that breaks off goes on where it
        was, under the same request_id in another process too. The blob is for Recipient.blob_id
        and NewMessage.blob_id of this account, for 24 hours or as long as a message refers to it.
        deadline_s: of the whole, by default 300. Raises MessageTooLargeError, OverQuotaError.

        for_request_id: of the delivery or append that will name the blob. A retry of a call that
        has stored these bytes is then recognized even if the account is full by now.
        """
        await self._check_before_write(account_id, args)
        options = self._write_options(args, account_id)
        upload = content.Upload(account_id, data, calls.request_id(args), options, for_request_id)
        end_s = time.monotonic() + args.get("deadline_s", STREAM_DEADLINE_S)
        await self._transport.run_blocking(upload.measure)
        while True:
            try:
                reply: blob_pb2.UploadBlobResponse = await self._transport.upload(
                    upload, end_s - time.monotonic()
                )
            except errors.UploadOffsetMismatchError as error:
                upload.go_on(error)
            except _TRANSIENT as error:
                pause_s = max(_PAUSE_S, (error.retry_after_ms or 0) / 1000)
                if time.monotonic() + pause_s >= end_s:
                    raise of_call(error, upload.request_id) from None
                await self._transport.pause(pause_s)
            else:
                self._session.observe(account_id, reply.state)
                return calls.met(reply.served, reply.blob_id)

    async def _upload_for(
        self, raw: bytes, to: Sequence[Recipient], args: WriteArgs
    ) -> tuple[list[Recipient], dict[str, errors.MailraftError]]:
        """Recipients that name a blob each, and those whose accounts took none, with the reason.

        Each account gets an upload of its own, since none may read what is another's.
        """
        first = calls.request_id(args)
        taken: list[Recipient] = []
        refused: dict[str, errors.MailraftError] = {}
        for each in to:
            blob_id = each.blob_id
            if not blob_id:
                try:
                    blob_id = await self._upload_part_of(each.account_id, raw, first, 1, args)
                except errors.MailraftError as error:
                    refused[each.account_id] = error
                    continue
            taken.append(Recipient(each.account_id, each.mailboxes, each.keywords, blob_id))
        return taken, refused

    async def _upload_large(
        self, account_id: str, messages: Sequence[bytes | NewMessage], args: WriteArgs
    ) -> list[bytes | NewMessage]:
        """The messages, the large ones by the blobs that they were uploaded to."""
        first = calls.request_id(args)
        found: list[bytes | NewMessage] = []
        for number, each in enumerate(messages, 1):
            one = each if isinstance(each, NewMessage) else NewMessage(each)
            if len(one.raw) <= limits.UPLOAD_ABOVE_BYTES:
                found.append(each)
                continue
            try:
                blob_id = await self._upload_part_of(account_id, one.raw, first, number, args)
            except errors.MailraftError as error:
                raise of_call(error, first) from None
            found.append(replace(one, raw=b"", blob_id=blob_id))
        return found

    async def _upload_part_of(
        self, account_id: str, raw: bytes, first: bytes, number: int, args: WriteArgs
    ) -> str:
        """Upload for a call: under a request id that follows from its own, by its deadline."""
        own: WriteArgs = {"request_id": following_id(first, number)}
        if "deadline_s" in args:
            own["deadline_s"] = args["deadline_s"]
        return await self.upload(account_id, raw, for_request_id=first, **own)
