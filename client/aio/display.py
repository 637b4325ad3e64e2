"""The methods of AsyncClient that return decoded messages and attachments."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from typing import Unpack

from mailraft.client.aio.bodies import BodyCalls
from mailraft.client.options import ReadArgs
from mailraft.client.part_download import PartDownload
from mailraft.v1 import common_pb2, display_pb2
from mailraft.wire import errors


class DisplayCalls(BodyCalls):
    """The part of the client API for which the server parses and decodes a message."""

    async def get_display_message(
        self,
        account_id: str,
        message_id: str,
        *,
        max_text_bytes: int = 0,
        header_names: Sequence[str] = (),
        convert_html: bool = False,
        part_id: str = "",
        **args: Unpack[ReadArgs],
    ) -> display_pb2.GetDisplayMessageResponse:
        """Return a message with its decoded text and HTML, and the list of its attachments.

        Display the parts of either `text_body` or `html_body`, each according to its `media_type`.
        HTML is not sanitized. Each body has at most 1 MiB of text, and `max_text_bytes` sets a
        lower limit for each part. Raises MessageNotFoundError, BlobCorruptError, or the retryable
        ColdStorageUnavailableError.

        `header_names` selects fields of the header, `convert_html` turns the HTML in `text_body`
        into plain text, and `part_id` opens an attached message.
        """
        request = display_pb2.GetDisplayMessageRequest(
            account_id=account_id,
            message_id=message_id,
            max_text_bytes=max_text_bytes,
            header_names=header_names,
            convert_html=convert_html,
            part_id=part_id,
        )
        response: display_pb2.GetDisplayMessageResponse = await self._read(request, args)
        if part_id and not response.HasField("attached_envelope"):
            raise errors.FeatureNotEnabledError("opening an attached message needs release 0.7.0")
        return response

    async def get_display_thread(
        self,
        account_id: str,
        thread_id: str,
        *,
        trash: common_pb2.TrashFilter.ValueType = common_pb2.TRASH_FILTER_UNSPECIFIED,
        newest_first: bool = False,
        page_size: int = 0,
        page_token: str = "",
        max_text_bytes: int = 0,
        header_names: Sequence[str] = (),
        convert_html: bool = False,
        **args: Unpack[ReadArgs],
    ) -> display_pb2.GetDisplayThreadResponse:
        """Return a page of a thread's messages, each decoded as by get_display_message.

        Messages in the Trash are left out unless `trash` selects them or the thread has no others.
        A message whose body cannot be read has an `error`. Continue with `next_page_token` until it
        is empty. Raises MessageNotFoundError if there is no such thread.
        """
        request = display_pb2.GetDisplayThreadRequest(
            account_id=account_id,
            thread_id=thread_id,
            trash=trash,
            newest_first=newest_first,
            page_size=page_size,
            page_token=page_token,
            max_text_bytes=max_text_bytes,
            header_names=header_names,
            convert_html=convert_html,
        )
        response: display_pb2.GetDisplayThreadResponse = await self._read(request, args)
        return response

    async def download_part(
        self,
        account_id: str,
        message_id: str,
        part_id: str,
        *,
        offset: int = 0,
        **args: Unpack[ReadArgs],
    ) -> AsyncGenerator[bytes]:
        """Yield the decoded bytes of an attachment or another part, in chunks of at most 256 KiB.

        `part_id` comes from get_display_message, and `offset` counts decoded bytes. Each chunk is
        verified with its CRC-32C. An interrupted download resumes where it stopped. `deadline_s`
        applies to the whole download and defaults to 300 seconds. Raises MessageNotFoundError, or
        BlobNotFoundError if the message has no such part.
        """
        request = display_pb2.DownloadPartRequest(
            account_id=account_id, message_id=message_id, part_id=part_id, offset_bytes=offset
        )
        async with aclosing(self._run_download(PartDownload(request), args)) as chunks:
            async for chunk in chunks:
                yield chunk
