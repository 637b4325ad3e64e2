"""Parses bounces, other delivery status notifications (RFC 3464 and RFC 6533) and complaints.

The recipients of a bounce come from its delivery-status part, or from the fields of such a part in
its text, and from the field X-Failed-Recipients. The explanation supplies recipients only if those
name nobody. Otherwise it adds missing reasons, and tells which addresses are aliases.
"""

from __future__ import annotations

import re
from itertools import islice
from typing import Final, NamedTuple

from mailraft.mime import report_text, returned_header
from mailraft.mime.encoded_words import decode_words
from mailraft.mime.message_ids import parse_ids, parse_in_reply_to
from mailraft.mime.raw_fields import find_empty_line, locate_fields
from mailraft.mime.report_parts import HEADER_MAX_BYTES, ReportParts, split_report
from mailraft.mime.report_senders import ReportSender, classify_sender
from mailraft.mime.report_text import ListedRecipients
from mailraft.mime.status_codes import select_status_code

RECIPIENTS_MAX: Final = 1_000
_VALUE_MAX_BYTES: Final = 2_048
_FIELDS_MAX: Final = 20 * RECIPIENTS_MAX
# The other types, such as not-spam and auth-failure, do not say that the mail was unwanted.
_COMPLAINT_TYPES: Final = ("abuse", "fraud", "virus", "other", "opt-out")
_RECIPIENT_FIELDS: Final = (
    "original-recipient",
    "final-recipient",
    "x-actual-recipient",
    "action",
    "status",
    "diagnostic-code",
)
_HOTMAIL_RECIPIENT_FIELD: Final = "x-hmxmroriginalrecipient"
# The final delivery adds one of these fields, which names the mailbox that has received the mail.
_DELIVERY_FIELDS: Final = (_HOTMAIL_RECIPIENT_FIELD, "delivered-to", "x-apparently-to")
_EMPTY_LINE: Final = re.compile(rb"^\r?\n", re.MULTILINE)
_LIST_SEPARATOR: Final = re.compile(r"[\s,;<>]+")
_TYPE: Final = re.compile(r"\A[\w./-]*+ ?(?:\([^()]*+\) ?)?;")
_ACTION: Final = re.compile(r"[a-z]+")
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
    is_expanded: bool = False  # The result is that of an address to which this one has led.


class StatusNotification(NamedTuple):
    """A report. `envelope_id` and `message_id` belong to the original message, and may be empty.

    The recipients of a complaint (RFC 5965) have no action, and a complaint may name none.
    """

    envelope_id: str
    message_id: str
    recipients: list[ReportedRecipient]
    is_complaint: bool = False
    is_presumed: bool = False  # The header does not rule out that a person wrote the message.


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
    if parts.is_disposition and not report_text.is_rejection(parts.explanation):
        return None
    is_presumed = sender is ReportSender.PRESUMED_MAIL_SYSTEM and not has_null_sender
    if is_presumed and report_text.quotes_bounce(parts.explanation):
        return None
    message_id = returned_header.find_message_id(parts.returned)
    if parts.feedback or sender is ReportSender.FEEDBACK_LOOP:
        return _parse_complaint(parts, message_id)
    status_fields = _list_fields(parts.status or parts.explanation.encode(errors="replace"))
    listed = report_text.find_recipients(parts.explanation)
    recipients = _parse_status(status_fields, listed)
    if failed := _list_failed_addresses(own_fields, recipients):
        recipients += _describe_recipients(failed, "failed", listed)
    # An automatic reply can repeat a subject such as "Delivery failed", so the text has to agree.
    is_unconfirmed = sender is ReportSender.PRESUMED_MAIL_SYSTEM and has_null_sender
    if is_unconfirmed and not report_text.find_action("", parts.explanation):
        sender = ReportSender.AUTOMATIC
    # An automatic reply refers to a message as well, but it does not return the header.
    if not recipients and (message_id or sender is not ReportSender.AUTOMATIC):
        recipients = _parse_explanation(own_fields, parts.explanation, listed)
    if not recipients:
        return None
    recipients = _add_aliases(recipients, listed.aliases)[:RECIPIENTS_MAX]
    message_id = message_id or _find_referenced_id([*status_fields, *own_fields])
    envelope_id = _get_value(status_fields, "original-envelope-id")
    return StatusNotification(envelope_id, message_id, recipients, is_presumed=is_presumed)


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


def _find_referenced_id(fields: _FieldList) -> str:
    """Return the Message-ID to which a report refers if it does not return the header."""
    ids = parse_ids(_get_value(fields, "x-original-message-id"))
    ids = ids or parse_in_reply_to(_get_value(fields, "in-reply-to"))
    ids = ids or parse_ids(_get_value(fields, "references"))
    return f"<{ids[-1]}>" if ids else ""


def _parse_complaint(parts: ReportParts, message_id: str) -> StatusNotification | None:
    fields = _list_fields(parts.feedback)
    if parts.feedback:
        is_complaint = _get_value(fields, "feedback-type").lower() in _COMPLAINT_TYPES
    else:
        has_field = bool(returned_header.find_value(parts.returned, _HOTMAIL_RECIPIENT_FIELD))
        # A person who forwards such a complaint adds a text.
        is_complaint = has_field and not parts.explanation.strip()
    if not is_complaint:
        return None
    addresses = _list_values(fields, "original-rcpt-to")[:RECIPIENTS_MAX]
    if not addresses:
        value = returned_header.find_value(parts.returned, *_DELIVERY_FIELDS)
        words = _LIST_SEPARATOR.split(value[:_VALUE_MAX_BYTES])
        addresses = [each for each in words if "@" in each]
    recipients = [ReportedRecipient("", _parse_address(each), "", "", "") for each in addresses]
    envelope_id = _get_value(fields, "original-envelope-id")
    return StatusNotification(envelope_id, message_id, recipients, is_complaint=True)


def _parse_status(fields: _FieldList, listed: ListedRecipients) -> list[ReportedRecipient]:
    """Return the results in the fields of a delivery-status part."""
    groups: list[dict[str, str]] = [{}]
    for name, value in fields:
        # Some servers omit the empty line between two recipients.
        if not name or name in groups[-1]:
            groups.append({})
        if name in _RECIPIENT_FIELDS:
            groups[-1][name] = value
    results = islice(filter(_is_result, groups), RECIPIENTS_MAX)
    return [_parse_recipient(each, listed) for each in results]


def _is_result(group: dict[str, str]) -> bool:
    return "action" in group and ("final-recipient" in group or "original-recipient" in group)


def _parse_recipient(fields: dict[str, str], listed: ListedRecipients) -> ReportedRecipient:
    action = _search(_ACTION, fields["action"].lower())
    if action in ("failure", "expired", "error"):  # RFC 3464 does not have these words.
        action = "failed"
    original = _parse_address(fields.get("original-recipient", ""))
    final = _parse_address(fields.get("final-recipient", ""))
    # Sendmail reports an alias as the final recipient, and its member in this field.
    actual = _parse_address(fields.get("x-actual-recipient", "")) or final
    status = fields.get("status", "")
    status_code = _search(_STATUS_CODE, status)
    diagnostic = _remove_type(fields.get("diagnostic-code", ""))
    if action in ("failed", "delayed"):
        # Some servers give the reason only in the explanation, or in a comment on the status.
        diagnostic = diagnostic or listed.diagnostics.get(final.lower(), "")
        status_code = select_status_code(status_code, f"{diagnostic} {status}")
    is_expanded = actual.lower() != final.lower()
    return ReportedRecipient(original, final, action, status_code, diagnostic, is_expanded)


def _add_aliases(
    recipients: list[ReportedRecipient], aliases: dict[str, str]
) -> list[ReportedRecipient]:
    """Mark the results of aliases, and give an alias without a result that of its target."""
    by_address = {each.original_address.lower(): each for each in recipients}
    by_address.update((each.final_address.lower(), each) for each in recipients)
    results = [
        each._replace(is_expanded=True) if each.final_address.lower() in aliases else each
        for each in recipients
    ]
    for alias, target in aliases.items():
        if target and target in by_address and alias not in by_address:
            results.append(by_address[target]._replace(original_address=alias))
    return results


def _list_failed_addresses(own_fields: _FieldList, known: list[ReportedRecipient]) -> list[str]:
    """Return the addresses in X-Failed-Recipients that have no result yet.

    The status part of Exim names the pipe or the file to which an address has led.
    """
    named = {each.original_address.lower() for each in known}
    named.update(each.final_address.lower() for each in known)
    value = " ".join(_list_values(own_fields, "x-failed-recipients"))
    addresses = _LIST_SEPARATOR.split(value.lower())
    return [each for each in addresses if "@" in each and each not in named]


def _parse_explanation(
    own_fields: _FieldList, explanation: str, listed: ListedRecipients
) -> list[ReportedRecipient]:
    subject = decode_words(_get_value(own_fields, "subject"))
    action = report_text.find_action(subject, explanation)
    if not action:
        return []
    # An address from which a reply comes has received the message.
    authors = set(_LIST_SEPARATOR.split(_get_value(own_fields, "from").lower()))
    addresses = [each for each in listed.diagnostics if each not in authors]
    return _describe_recipients(addresses, action, listed)


def _describe_recipients(
    addresses: list[str], action: str, listed: ListedRecipients
) -> list[ReportedRecipient]:
    """Return a result for each address, with the reason that the explanation gives for it."""
    # The reason for a single recipient can also precede its address.
    general = listed.beginning if len(addresses) == 1 else ""
    recipients = []
    for address in addresses[:RECIPIENTS_MAX]:
        diagnostic = listed.diagnostics.get(address) or general
        status_code = select_status_code("", diagnostic) or select_status_code("", general)
        recipients.append(ReportedRecipient("", address, action, status_code, diagnostic))
    return recipients


def _parse_address(value: str) -> str:
    address = _remove_type(value).strip("<> ")
    if value.lower().startswith("utf-8"):
        address = unescape_utf8_address(address)
    return address.encode(errors="replace").decode()  # An escape can denote a surrogate.


def _remove_type(value: str) -> str:
    # Without a type, a semicolon is a part of the text.
    return _TYPE.sub("", value).strip()


def _search(pattern: re.Pattern[str], text: str) -> str:
    match = pattern.search(text)
    return match[0] if match else ""
