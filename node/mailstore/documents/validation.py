"""Validates document names and changes, and derives the collection of a name.

Handlers call these functions before they propose a command, and the state machine calls them again
when it applies the command.
"""

from __future__ import annotations

from collections.abc import Sequence

from mailraft.internal.v1 import command_pb2
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.errors import bad_field_error


def get_collection(name: str) -> str:
    """Return the collection of a document: its name without the last segment, at most two long."""
    return "/".join(name.split("/", 2)[:-1])


def check_name(name: str, field: str) -> None:
    """Raise BAD_FIELD unless `name` is a valid name for a document."""
    if len(name.encode()) > rules.DOCUMENT_NAME_MAX_BYTES:
        raise bad_field_error(
            f"{field}: must be at most {rules.DOCUMENT_NAME_MAX_BYTES} bytes long"
        )
    segments = name.split("/")
    if len(segments) < 2 or not all(segments):
        raise bad_field_error(
            f'{field}: must consist of at least two non-empty segments that are separated by "/"'
        )
    if rules.has_control_characters(name):
        raise bad_field_error(f"{field}: must not contain control characters")
    check_collection(get_collection(name), field)


def check_collection(collection: str, field: str) -> None:
    """Raise BAD_FIELD unless `collection` is a valid name for a collection."""
    segments = collection.split("/", 2)
    if len(segments) > 2 or not all(segments):
        raise bad_field_error(f"{field}: a collection must have one or two non-empty segments")
    if len(collection.encode()) > rules.COLLECTION_NAME_MAX_BYTES:
        raise bad_field_error(
            f"{field}: the name of a collection must be at most "
            f"{rules.COLLECTION_NAME_MAX_BYTES} bytes long"
        )


def check_time(time_ms: int, field: str) -> None:
    """Raise BAD_FIELD unless `time_ms` is a valid expiry time or due time, or 0."""
    if not 0 <= time_ms <= rules.TIME_MAX_MS:
        raise bad_field_error(f"{field}: must be between 0 and {rules.TIME_MAX_MS}")


def check_change_count(count: int, field: str) -> None:
    """Raise BAD_FIELD if one call names too many documents."""
    if count > rules.DOCUMENTS_PER_CALL_MAX:
        raise bad_field_error(
            f"{field}: must name at most {rules.DOCUMENTS_PER_CALL_MAX} documents"
        )


def check_changes(changes: Sequence[command_pb2.DocumentChange], field: str) -> None:
    """Raise BAD_FIELD unless the changes of one command are valid, whatever the stored state."""
    check_change_count(len(changes), field)
    names: set[str] = set()
    total_bytes = 0
    for number, change in enumerate(changes):
        path = f"{field}[{number}]"
        check_name(change.name, f"{path}.name")
        if change.name in names:
            raise bad_field_error(f"{path}.name: the same document is named twice")
        names.add(change.name)
        if change.operation not in _OPERATIONS:
            raise bad_field_error(f"{path}: one of put, update, delete and check must be set")
        if change.if_absent and change.operation == command_pb2.DOCUMENT_OPERATION_UPDATE:
            raise bad_field_error(f"{path}.if_absent: an absent document cannot be updated")
        check_time(change.expire_ms, f"{path}.expire_time_ms")
        check_time(change.due_ms, f"{path}.due_time_ms")
        size_bytes = len(change.content)
        if size_bytes > rules.DOCUMENT_MAX_BYTES:
            raise bad_field_error(
                f"{path}.content: must be at most {rules.DOCUMENT_MAX_BYTES} bytes long, "
                f"not {size_bytes}"
            )
        total_bytes += size_bytes
    if total_bytes > rules.DOCUMENTS_PER_CALL_MAX_BYTES:
        raise bad_field_error(
            f"{field}: must contain at most {rules.DOCUMENTS_PER_CALL_MAX_BYTES} bytes of content "
            f"in total, not {total_bytes}"
        )


_OPERATIONS = frozenset(
    {
        command_pb2.DOCUMENT_OPERATION_PUT,
        command_pb2.DOCUMENT_OPERATION_UPDATE,
        command_pb2.DOCUMENT_OPERATION_DELETE,
        command_pb2.DOCUMENT_OPERATION_CHECK,
    }
)
