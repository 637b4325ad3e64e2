"""Formats messages for CLI output, as JSON and as table rows."""

from __future__ import annotations

import datetime as dt
from collections.abc import Mapping, Sequence

from mailraft.cluster.cli.mail.query import FLAGS
from mailraft.v1 import message_pb2, query_pb2, search_pb2

SUBJECT_CHARS = 60
FROM_CHARS = 32

HEADERS = ("UID", "MESSAGE", "BYTES", "RECEIVED", "FLAGS", "FROM", "SUBJECT")
THREAD_HEADERS = ("THREAD", "MESSAGE", "TOTAL", "UNREAD", "RECEIVED", "PARTICIPANTS", "SUBJECT")


def to_json(message: message_pb2.Message, mailbox_id: str = "") -> dict[str, object]:
    """Return a message as JSON. The UID is that in `mailbox_id`, or else in its first mailbox."""
    envelope = message.derived.envelope
    return {
        "id": message.id,
        "uid": _find_uid(message, mailbox_id),
        "size_bytes": message.size_bytes,
        "internal_time_ms": message.internal_time_ms,
        "keywords": list(message.keywords),
        "from": [format_address(each) for each in envelope.from_addrs],
        "subject": envelope.subject,
        "header_message_id": envelope.message_id,
    }


def format_row(message: message_pb2.Message, mailbox_id: str = "") -> Sequence[object]:
    """Return a message as a table row with the columns of HEADERS."""
    envelope = message.derived.envelope
    sender = format_address(envelope.from_addrs[0]) if envelope.from_addrs else ""
    return (
        _find_uid(message, mailbox_id),
        message.id,
        message.size_bytes,
        _format_received(message),
        format_flags(message, mailbox_id),
        _truncate(sender, FROM_CHARS),
        _truncate(envelope.subject, SUBJECT_CHARS),
    )


def thread_to_json(row: query_pb2.QueryRow, mailbox_id: str) -> dict[str, object]:
    """Return a thread as JSON, with the message that represents it in a mailbox."""
    return {
        "id": row.thread.id,
        "messages": row.thread.total_messages,
        "unread": row.thread.unread_messages,
        "participants": [format_address(each) for each in row.thread.participants],
        "preview": row.thread.preview,
        "message": to_json(row.message, mailbox_id),
    }


def format_thread_row(row: query_pb2.QueryRow) -> Sequence[object]:
    """Return a thread as a table row with the columns of THREAD_HEADERS."""
    names = ", ".join(each.name or format_address(each) for each in row.thread.participants)
    return (
        row.thread.id,
        row.message.id,
        row.thread.total_messages,
        row.thread.unread_messages,
        _format_received(row.message),
        _truncate(names, FROM_CHARS),
        _truncate(row.message.derived.envelope.subject, SUBJECT_CHARS),
    )


def format_flags(message: message_pb2.Message, mailbox_id: str = "") -> str:
    """Format a message's flags as `mail flag` accepts them, for example "seen,flagged"."""
    words = [each[1:] if each in FLAGS.values() else each for each in message.keywords]
    if any(each.deleted for each in message.memberships if mailbox_id in ("", each.mailbox_id)):
        words.append("deleted")
    return ",".join(words) or "-"


def list_mailbox_paths(message: message_pb2.Message, paths: Mapping[str, str]) -> list[str]:
    """Return the paths of the mailboxes that contain the message.

    A mailbox that is too new to be in `paths` is represented by its ID.
    """
    return [paths.get(each.mailbox_id, each.mailbox_id) for each in message.memberships]


def format_address(address: message_pb2.Address) -> str:
    return f"{address.mailbox}@{address.host}" if address.host else address.mailbox or address.name


def snippet_to_json(snippet: search_pb2.SearchSnippet | None) -> dict[str, object] | None:
    if snippet is None:
        return None
    return {"subject": _excerpt_to_json(snippet.subject), "body": _excerpt_to_json(snippet.body)}


def format_snippet(snippet: search_pb2.SearchSnippet | None) -> str:
    """Format the excerpt of the body, or else that of the subject, with each match in «»."""
    if snippet is None:
        return "-"
    excerpt = snippet.body if snippet.HasField("body") else snippet.subject
    text = excerpt.text
    for each in reversed(excerpt.matches):
        text = f"{text[: each.start]}«{text[each.start : each.end]}»{text[each.end :]}"
    return f"{'…' * excerpt.has_text_before}{text}{'…' * excerpt.has_text_after}" or "-"


def _excerpt_to_json(excerpt: search_pb2.Excerpt) -> dict[str, object] | None:
    if not excerpt.text:
        return None
    return {
        "text": excerpt.text,
        "matches": [[each.start, each.end] for each in excerpt.matches],
        "has_text_before": excerpt.has_text_before,
        "has_text_after": excerpt.has_text_after,
    }


def _format_received(message: message_pb2.Message) -> str:
    return f"{dt.datetime.fromtimestamp(message.internal_time_ms / 1000, dt.UTC):%Y-%m-%d %H:%M:%S}"


def _find_uid(message: message_pb2.Message, mailbox_id: str) -> int:
    memberships = [each for each in message.memberships if mailbox_id in ("", each.mailbox_id)]
    return memberships[0].uid if memberships else 0


def _truncate(text: str, chars: int) -> str:
    return text if len(text) <= chars else text[: chars - 1] + "…"
