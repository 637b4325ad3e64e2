"""The methods of AsyncClient that download and upload message bodies."""

from __future__ import annotations

import copy
import hashlib
import time
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import replace
from typing import BinaryIO, Unpack

from mailraft.client import calls, content, session_updates
from mailraft.client.aio.base import ClientBase
from mailraft.client.failures import to_call_error
from mailraft.client.ids import derive_step_id
from mailraft.client.incarnations import IncarnationGuard
from mailraft.client.options import ReadArgs, WriteArgs
from mailraft.client.part_download import PartDownload
from mailraft.client.results import NewMessage, Recipient
from mailraft.client.settings import STREAM_DEADLINE_S
from mailraft.v1 import blob_pb2
from mailraft.wire import errors, limits

_PAUSE_S = 0.2
# After these temporary errors, an upload resumes from its last offset with the same request id.
_TRANSIENT = (errors.UnavailableError, errors.OverloadedError, errors.DeadlineExceededError)


class BodyCalls(ClientBase):
    """The part of the client API that transfers the raw bytes of messages."""

    async def fetch_body(
        self,
        account_id: str,
        message_id: str,
        *,
        offset: int = 0,
        length: int | None = None,
        **args: Unpack[ReadArgs],
    ) -> bytes:
        """Return the raw bytes of a message, or at most `length` bytes of it starting at `offset`.

        A complete message is verified against its SHA-256 digest, and a range against its expected
        size. Raises IntegrityError if that check fails, MessageNotFoundError, or BlobCorruptError.
        Raises the retryable ColdStorageUnavailableError if the body is in a bucket that is down.
        """
        if length == 0:
            return b""
        request = calls.build_get_blob_request(account_id, message_id, offset, length)
        response: blob_pb2.GetBlobResponse = await self._read(request, args)
        encoded, size_bytes = response.content, response.size_bytes
        data = content.decode(encoded)
        if len(data) == size_bytes and encoded.HasField("raw"):
            content.verify_sha256(hashlib.sha256(data).digest(), response.sha256)
        missing = calls.count_missing_bytes(size_bytes, offset, length, len(data))
        if not missing:
            return data
        body = bytearray(data)
        rest = calls.build_download_request(account_id, message_id, offset + len(data), missing)
        async with aclosing(self._run_download(content.Download(rest, data), args)) as chunks:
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
    ) -> AsyncGenerator[bytes]:
        """Yield the raw bytes of a message, or of a range of it, in chunks of at most 256 KiB.

        Each chunk is verified with its CRC-32C, and a complete message also with its SHA-256 digest
        after the last chunk. An interrupted download resumes where it stopped. `deadline_s` applies
        to the whole download and defaults to 300 seconds. With the message's `blob_id`, an expunged
        message can be read for as long as it can be undeleted, but not by a principal other than
        the owner.
        """
        if length == 0:
            return
        request = calls.build_download_request(account_id, message_id, offset, length)
        is_owner = self._principal is None or self._principal.account_id == account_id
        if blob_id and (is_owner or not message_id):
            request.blob_id = blob_id
        async with aclosing(self._run_download(content.Download(request), args)) as chunks:
            async for chunk in chunks:
                yield chunk

    async def _run_download(
        self, download: content.Download | PartDownload, args: ReadArgs
    ) -> AsyncGenerator[bytes]:
        end_s = time.monotonic() + args.get("deadline_s", STREAM_DEADLINE_S)
        while not download.is_complete:
            received_before, remaining_s = download.received_bytes, end_s - time.monotonic()
            request = download.build_request()
            # The options are rebuilt each time, because the download may resume at a replica that
            # lags behind the first one.
            request.read_options.CopyFrom(self._build_read_options(request.account_id, args))
            await self._attach_principal(request, remaining_s)
            try:
                stream = self._transport.stream(request, remaining_s)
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
                if download.received_bytes == received_before:
                    raise
            except errors.MailraftError as error:
                since = request.read_options.min_state
                session_updates.record_error(self._session, request.account_id, since, error)
                raise
        download.finish()

    async def get_structure(
        self, account_id: str, message_id: str, **args: Unpack[ReadArgs]
    ) -> blob_pb2.GetStructureResponse:
        """Return the MIME parts of a message, each with its offset and length in the raw bytes.

        Calling fetch_body with that offset and length returns the part, still transfer-encoded.
        Raises MessageNotFoundError or BlobCorruptError.
        """
        request = blob_pb2.GetStructureRequest(account_id=account_id, message_id=message_id)
        response: blob_pb2.GetStructureResponse = await self._read(request, args)
        return response

    async def upload(
        self,
        account_id: str,
        data: bytes | BinaryIO,
        *,
        for_request_id: bytes = b"",
        ignore_quota: bool = False,
        for_delivery: bool = False,
        **args: Unpack[WriteArgs],
    ) -> str:
        """Upload a message body of up to 50 MiB to an account, and return its blob id.

        `data` is bytes or a seekable binary file, which is read from its current position to its
        end. The data is sent in chunks, with flow control by the servers. An interrupted upload
        resumes where it stopped, even in another process if the same request_id is used.
        `deadline_s` applies to the whole upload and defaults to 300 seconds.

        The blob id can be used as Recipient.blob_id or NewMessage.blob_id for this account, for 24
        hours or for as long as a message refers to the blob. An account keeps 100 uploads that no
        message refers to, and a further one evicts the oldest. Set `for_delivery` for incoming
        mail, whose uploads have a limit of their own.

        `for_request_id` is the request id of the delivery or append that will use the blob. With
        it, the retry of a call that has already stored these bytes succeeds even if the account is
        now over quota. `ignore_quota` has the same meaning as in append.

        Raises MessageTooLargeError or OverQuotaError. Below feature level 7, nothing is evicted,
        and the further upload raises RateLimitedError.
        """
        await self._check_before_write(account_id, args)
        options = self._build_write_options(args, account_id)
        upload = content.Upload(
            account_id,
            data,
            calls.get_request_id(args),
            options,
            for_request_id,
            ignore_quota=ignore_quota,
            for_delivery=for_delivery,
        )
        end_s = time.monotonic() + args.get("deadline_s", STREAM_DEADLINE_S)
        await self._transport.run_blocking(upload.measure)
        while True:
            try:
                response: blob_pb2.UploadBlobResponse = await self._transport.upload(
                    upload, end_s - time.monotonic()
                )
            except errors.UploadOffsetMismatchError as error:
                upload.resume(error)
            except _TRANSIENT as error:
                pause_s = max(_PAUSE_S, (error.retry_after_ms or 0) / 1000)
                if time.monotonic() + pause_s >= end_s:
                    raise to_call_error(error, upload.request_id) from None
                await self._transport.pause(pause_s)
            else:
                self._session.observe(account_id, response.state)
                return calls.require_level_met(response.served, response.blob_id)

    async def _upload_to_recipients(
        self, raw: bytes, to: Sequence[Recipient], args: WriteArgs
    ) -> tuple[list[Recipient], dict[str, errors.MailraftError]]:
        """Upload a message to each recipient's account, and return the successes and the failures.

        The first result lists the recipients with their blob ids, and the second maps account ids
        to errors. Each account needs its own upload, because no account may read another account's
        blobs.
        """
        first_id = calls.get_request_id(args)
        accepted: list[Recipient] = []
        rejected: dict[str, errors.MailraftError] = {}
        for each in to:
            blob_id = each.blob_id
            if not blob_id:
                view = copy.copy(self)
                if each.incarnation:
                    view._guard = IncarnationGuard(each.account_id, each.incarnation)
                try:
                    blob_id = await view._upload_for_call(
                        each.account_id, raw, first_id, 1, args, for_delivery=True
                    )
                except errors.MailraftError as error:
                    rejected[each.account_id] = error
                    continue
            accepted.append(replace(each, blob_id=blob_id))
        return accepted, rejected

    async def _upload_large(
        self,
        account_id: str,
        messages: Sequence[bytes | NewMessage],
        args: WriteArgs,
        *,
        ignore_quota: bool,
    ) -> list[bytes | NewMessage]:
        """Upload the large messages of an append, and return all messages, the large ones by blob
        id.
        """
        first_id = calls.get_request_id(args)
        prepared: list[bytes | NewMessage] = []
        for number, each in enumerate(messages, 1):
            message = each if isinstance(each, NewMessage) else NewMessage(each)
            if len(message.raw) <= limits.UPLOAD_ABOVE_BYTES:
                prepared.append(each)
                continue
            try:
                blob_id = await self._upload_for_call(
                    account_id, message.raw, first_id, number, args, ignore_quota=ignore_quota
                )
            except errors.MailraftError as error:
                raise to_call_error(error, first_id) from None
            prepared.append(replace(message, raw=b"", blob_id=blob_id))
        return prepared

    async def _upload_for_call(
        self,
        account_id: str,
        raw: bytes,
        first_id: bytes,
        number: int,
        args: WriteArgs,
        *,
        ignore_quota: bool = False,
        for_delivery: bool = False,
    ) -> str:
        """Upload one body for a larger call, with that call's deadline and a derived request id."""
        upload_args: WriteArgs = {"request_id": derive_step_id(first_id, number)}
        if "deadline_s" in args:
            upload_args["deadline_s"] = args["deadline_s"]
        return await self.upload(
            account_id,
            raw,
            for_request_id=first_id,
            ignore_quota=ignore_quota,
            for_delivery=for_delivery,
            **upload_args,
        )
