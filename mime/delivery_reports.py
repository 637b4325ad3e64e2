"""Parses bounces, other delivery status notifications (RFC 3464 and RFC 6533) and complaints.

The recipients of a bounce come from its delivery-status part, or from the fields of such a part in
its text, and from the field X-Failed-Recipients. The explanation is read only if those name nobody.
"""

from __future__ import annotations

import re
from itertools import islice
from typing import Final, NamedTuple

from mailraft.mime import report_text
from mailraft.mime.encoded_words import decode_words
from mailraft.mime.message_ids import parse_ids, parse_in_reply_to
from mailraft.mime.raw_fields import find_empty_line, locate_fields
from mailraft.mime.report_parts import HEADER_MAX_BYTES, split_report
from mailraft.mime.report_senders import ReportSender, classify_sender
from mailraft.mime.status_codes import select_status_code

RECIPIENTS_MAX: Final = 1_000
_VALUE_MAX_BYTES: Final = 2_048
_FIELDS_MAX: Final = 20 * RECIPIENTS_MAX
# The other types, such as not-spam and auth-failure, do not say that the mail was unwanted.
_COMPLAINT_TYPES: Final = ("abuse", "fraud", "virus", "other", "opt-out")
_RECIPIENT_FIELDS: Final = (
    "original-recipient",
    "final-recipient",
    "action",
    "status",
    "diagnostic-code",
)
_EMPTY_LINE: Final = re.compile(rb"^\r?\n", re.MULTILINE)
_LIST_SEPARATOR: Final = re.compile(r"[\s,<>]+")
_MESSAGE_ID_FIELD: Final = re.compile(
    rb"^[ \t]{0,8}message-id:\s*+(\S{1,1000})", re.IGNORECASE | re.MULTILINE
)
_ACTION: Final = re.compile(r"[a-z]+")
_MESSAGE_ID: Final = re.compile(r"<[^<>]+>")
_STATUS_CODE: Final = re.compile(r"[245]\.[0-9]{1,3}\.[0-9]{1,3}")
_UNICODE_ESCAPE: Final = re.compile(r"\\x\{(10[0-9A-Fa-f]{4}|[0-9A-Fa-f]{2,5})\}")

_FieldList = list[tuple[str, str]]


class ReportedRecipient(NamedTuple):
    """The fields of a report for one recipient. `action` is a word such as "failed"."""

    original_address: str
    final_address: str
    action: str
    status_code: str
    diagnostic: str


class StatusNotification(NamedTuple):
    """A report. `envelope_id` and `message_id` belong to the original message, and may be empty.

    The recipients of a complaint (RFC 5965) have no action, and a complaint may name none.
    """

    envelope_id: str
    message_id: str
    recipients: list[ReportedRecipient]
    is_complaint: bool = False


def parse_status_notification(
    raw: bytes, *, has_null_sender: bool = False
) -> StatusNotification | None:
    """Return the report in a message or in its beginning, or None if the message is no report.

    Attached messages are not searched, because a forwarded or returned report concerns other mail.
    """
    header = _cut_header(raw)
    sender = classify_sender(b"\n" + header.lower(), has_null_sender=has_null_sender)
    if sender is None:
        return None
    own_fields = _list_fields(header)
    parts = split_report(raw)
    if parts.is_disposition:
        return None
    message_id = _find_returned_id(parts.returned)
    if parts.feedback:
        return _parse_feedback(_list_fields(parts.feedback), message_id)
    status_fields = _list_fields(parts.status or parts.explanation.encode(errors="replace"))
    recipients = _parse_status(status_fields)
    if failed := _list_failed_addresses(own_fields, recipients):
        recipients += _describe_recipients(failed, "failed", parts.explanation)
    # An automatic reply refers to a message as well, but it does not return the header.
    if not recipients and (message_id or sender is ReportSender.MAIL_SYSTEM):
        recipients = _parse_explanation(own_fields, parts.explanation)
    if not recipients:
        return None
    message_id = message_id or _find_referenced_id([*status_fields, *own_fields])
    envelope_id = _get_value(status_fields, "original-envelope-id")
    return StatusNotification(envelope_id, message_id, recipients[:RECIPIENTS_MAX])


def unescape_utf8_address(address: str) -> str:
    """Decode the 7-bit form of an international address (RFC 6533 section 3)."""
    return _UNICODE_ESCAPE.sub(lambda match: chr(int(match[1], 16)), address)


def _cut_header(data: bytes) -> bytes:
    return data[: find_empty_line(data, 0, HEADER_MAX_BYTES) or HEADER_MAX_BYTES]


def _list_fields(data: bytes) -> _FieldList:
    """Return the lower-case name and the unfolded value of each field.

    Empty lines between two fields appear as a field without a name.
    """
    found = []
    previous_end = 0
    for name, start, end in islice(locate_fields(data), _FIELDS_MAX):
        if _EMPTY_LINE.search(data, previous_end, start):
            found.append(("", ""))
        previous_end = end
        value = data[start:end].partition(b":")[2]
        if name != b"x-failed-recipients":
            value = value[:_VALUE_MAX_BYTES]
        found.append((name.decode(), " ".join(value.decode(errors="replace").split())))
    return found


def _list_values(fields: _FieldList, name: str) -> list[str]:
    return [value for each, value in fields if each == name]


def _get_value(fields: _FieldList, name: str) -> str:
    return next(iter(_list_values(fields, name)), "")


def _find_returned_id(returned: bytes) -> str:
    # Some servers insert empty lines into the header, so the search does not end at the first.
    match = _MESSAGE_ID_FIELD.search(returned)
    value = match[1].decode(errors="replace") if match else ""
    return _search(_MESSAGE_ID, value) or value


def _find_referenced_id(fields: _FieldList) -> str:
    """Return the Message-ID to which a report refers if it does not return the header."""
    ids = parse_ids(_get_value(fields, "x-original-message-id"))
    ids = ids or parse_in_reply_to(_get_value(fields, "in-reply-to"))
    ids = ids or parse_ids(_get_value(fields, "references"))
    return f"<{ids[-1]}>" if ids else ""


def _parse_feedback(fields: _FieldList, message_id: str) -> StatusNotification | None:
    if _get_value(fields, "feedback-type").lower() not in _COMPLAINT_TYPES:
        return None
    addresses = _list_values(fields, "original-rcpt-to")[:RECIPIENTS_MAX]
    recipients = [ReportedRecipient("", _parse_address(each), "", "", "") for each in addresses]
    envelope_id = _get_value(fields, "original-envelope-id")
    return StatusNotification(envelope_id, message_id, recipients, is_complaint=True)


def _parse_status(fields: _FieldList) -> list[ReportedRecipient]:
    """Return the results in the fields of a delivery-status part."""
    groups: list[dict[str, str]] = [{}]
    for name, value in fields:
        # Some servers omit the empty line between two recipients.
        if not name or name in groups[-1]:
            groups.append({})
        if name in _RECIPIENT_FIELDS:
            groups[-1][name] = value
    results = islice(filter(_is_result, groups), RECIPIENTS_MAX)
    return [_parse_recipient(each) for each in results]


def _is_result(group: dict[str, str]) -> bool:
    return "action" in group and ("final-recipient" in group or "original-recipient" in group)


def _parse_recipient(fields: dict[str, str]) -> ReportedRecipient:
    action = _search(_ACTION, fields["action"].lower())
    if action in ("failure", "expired"):  # RFC 3464 does not have these words.
        action = "failed"
    status_code = _search(_STATUS_CODE, fields.get("status", ""))
    diagnostic = _remove_type(fields.get("diagnostic-code", ""))
    if action in ("failed", "delayed"):
        status_code = select_status_code(status_code, diagnostic)
    return ReportedRecipient(
        _parse_address(fields.get("original-recipient", "")),
        _parse_address(fields.get("final-recipient", "")),
        action,
        status_code,
        diagnostic,
    )


def _list_failed_addresses(own_fields: _FieldList, known: list[ReportedRecipient]) -> list[str]:
    """Return the addresses in X-Failed-Recipients that have no result yet.

    The status part of Exim names the pipe or the file to which an address has led.
    """
    named = {each.original_address.lower() for each in known}
    named.update(each.final_address.lower() for each in known)
    value = " ".join(_list_values(own_fields, "x-failed-recipients"))
    addresses = _LIST_SEPARATOR.split(value.lower())
    return [each for each in addresses if "@" in each and each not in named]


def _parse_explanation(own_fields: _FieldList, explanation: str) -> list[ReportedRecipient]:
    subject = decode_words(_get_value(own_fields, "subject"))
    action = report_text.find_action(subject, explanation)
    if not action:
        return []
    addresses = list(report_text.find_diagnostics(explanation))
    # An address from which a reply comes has received the message.
    authors = set(_LIST_SEPARATOR.split(_get_value(own_fields, "from").lower()))
    addresses = [each for each in addresses if each not in authors]
    return _describe_recipients(addresses, action, explanation)


def _describe_recipients(
    addresses: list[str], action: str, explanation: str
) -> list[ReportedRecipient]:
    """Return a result for each address, with the reason that the explanation gives for it."""
    diagnostics = report_text.find_diagnostics(explanation)
    # The reason for a single recipient can also precede its address.
    general = report_text.shorten(explanation) if len(addresses) == 1 else ""
    recipients = []
    for address in addresses[:RECIPIENTS_MAX]:
        diagnostic = diagnostics.get(address) or general
        status_code = select_status_code("", diagnostic) or select_status_code("", general)
        recipients.append(ReportedRecipient("", address, action, status_code, diagnostic))
    return recipients


def _parse_address(value: str) -> str:
    address = _remove_type(value).strip("<>")
    if value.lower().startswith("utf-8"):
        address = unescape_utf8_address(address)
    return address.encode(errors="replace").decode()  # An escape can denote a surrogate.


def _remove_type(value: str) -> str:
    return value.split(";", 1)[-1].strip()


def _search(pattern: re.Pattern[str], text: str) -> str:
    match = pattern.search(text)
    return match[0] if match else ""
