"""The reference model of an account's uploads, until a message refers to the blob."""

from __future__ import annotations

from dataclasses import dataclass, field

import mailbox_driver as d

WINDOW_MS = d.DAY_MS
PART_MIN_BYTES = 64 * 1024

UploadCall = d.BeginUpload | d.UploadPart | d.DropUpload | d.Upload


class ModelRejectionError(Exception):
    """Raised when the model rejects a call. The first argument is the error reason."""


@dataclass
class ModelUpload:
    raw: bytes
    expires_ms: int
    received: int = 0

    def is_complete(self) -> bool:
        return self.received == len(self.raw)

    def add(self, data: bytes) -> None:
        left = len(self.raw) - self.received
        if len(data) > left or len(data) < min(left, PART_MIN_BYTES):
            raise ModelRejectionError("BAD_FIELD")
        self.received += len(data)


@dataclass
class ModelUploads:
    by_request: dict[bytes, ModelUpload] = field(default_factory=dict)
    # The request ID of each completed upload, by blob.
    by_blob: dict[str, bytes] = field(default_factory=dict)

    def run(self, call: UploadCall, free_bytes: int, now_ms: int) -> dict[str, object]:
        """Run an upload call and return the expected fields.

        `free_bytes` is the remaining quota.
        """
        upload = self.by_request.get(call.request)
        match call:
            case d.DropUpload():
                if upload is not None and not upload.is_complete():
                    del self.by_request[call.request]
                return {}
            case d.UploadPart():
                if upload is None or call.offset != upload.received:
                    raise ModelRejectionError("UPLOAD_OFFSET_MISMATCH")
                upload.add(call.data)
                upload.expires_ms = (
                    now_ms + WINDOW_MS if upload.is_complete() else upload.expires_ms
                )
            case d.BeginUpload() | d.Upload():
                if upload is None:
                    if len(call.raw) > free_bytes:
                        raise ModelRejectionError("OVER_QUOTA")
                    upload = self.by_request[call.request] = ModelUpload(
                        call.raw, now_ms + WINDOW_MS
                    )
                if upload.raw != call.raw:
                    raise ModelRejectionError("REQUEST_ID_REUSED")
                if isinstance(call, d.Upload):
                    upload.received = len(call.raw)
        return {"offset": upload.received}

    def record_blob(self, request: bytes, blob: str) -> None:
        """Record the blob that the store returned; the upload must be complete and own the blob."""
        assert self.by_request[request].is_complete()
        assert self.by_blob.setdefault(blob, request) == request

    def get_content(self, blob: str) -> bytes | None:
        """Return the content of an uploaded blob that no message uses yet, otherwise None."""
        request = self.by_blob.get(blob)
        return None if request is None else self.by_request[request].raw

    def release(self, blob: str) -> None:
        """Forget the upload of a blob, because a message now refers to it."""
        request = self.by_blob.pop(blob, None)
        if request is not None:
            del self.by_request[request]

    def expire(self, now_ms: int) -> None:
        for request, upload in list(self.by_request.items()):  # tidy: a plain dict
            if upload.expires_ms <= now_ms:
                del self.by_request[request]
        for blob, request in list(self.by_blob.items()):  # tidy: a plain dict
            if request not in self.by_request:
                del self.by_blob[blob]
