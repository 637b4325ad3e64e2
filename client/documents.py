"""The changes to documents that write_documents and append accept.

Times are milliseconds since the Unix epoch. A change with `if_etag` requires that the document
exists and has that etag, and one with `if_absent` requires that it does not exist.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass

from mailraft.v1 import document_pb2


@dataclass(frozen=True, slots=True)
class PutDocument:
    """A change that creates a document, or replaces its content and times. 0 means never."""

    name: str
    content: bytes = b""
    _: KW_ONLY
    expire_time_ms: int = 0
    due_time_ms: int = 0
    if_etag: str | None = None
    if_absent: bool = False
    submission_changes: document_pb2.SubmissionChanges | None = None  # Only gateways need this.


@dataclass(frozen=True, slots=True)
class UpdateDocument:
    """A change to the times of an existing document. None keeps a time, and 0 removes it."""

    name: str
    _: KW_ONLY
    expire_time_ms: int | None = None
    due_time_ms: int | None = None
    if_etag: str | None = None
    submission_changes: document_pb2.SubmissionChanges | None = None  # See PutDocument.


@dataclass(frozen=True, slots=True)
class DeleteDocument:
    """A change that deletes a document. Without `if_etag`, the document may be absent."""

    name: str
    _: KW_ONLY
    if_etag: str | None = None


@dataclass(frozen=True, slots=True)
class CheckDocument:
    """A precondition on a document that is not changed. By default, the document must exist."""

    name: str
    _: KW_ONLY
    if_etag: str | None = None
    if_absent: bool = False


# Unlike an alias of the `type` statement, this union also works with isinstance.
DocumentChange = PutDocument | UpdateDocument | DeleteDocument | CheckDocument


def build_changes(changes: Sequence[DocumentChange]) -> list[document_pb2.DocumentChange]:
    """Convert changes to their protobuf form."""
    return [_build_change(change) for change in changes]


def _build_change(change: DocumentChange) -> document_pb2.DocumentChange:
    built = document_pb2.DocumentChange()
    match change:
        case PutDocument():
            built.put.content = change.content
            built.put.expire_time_ms = change.expire_time_ms
            built.put.due_time_ms = change.due_time_ms
        case UpdateDocument():
            built.update.CopyFrom(
                document_pb2.DocumentUpdate(
                    expire_time_ms=change.expire_time_ms, due_time_ms=change.due_time_ms
                )
            )
        case DeleteDocument():
            built.delete.SetInParent()
        case CheckDocument():
            built.check.SetInParent()
        case _:
            raise TypeError(
                "a document change must be a PutDocument, UpdateDocument, DeleteDocument or "
                f"CheckDocument, not {type(change).__name__}"
            )
    built.name = change.name
    if change.if_etag is not None:
        built.if_etag = change.if_etag
    if isinstance(change, PutDocument | CheckDocument) and change.if_absent:
        if change.if_etag is not None:
            raise ValueError(f"the change to {change.name!r} has both if_etag and if_absent")
        built.if_absent = True
    if isinstance(change, PutDocument | UpdateDocument) and change.submission_changes is not None:
        built.submission_changes.CopyFrom(change.submission_changes)
    return built
