"""Validates the fields of requests, raising BAD_FIELD with the path of the invalid field.

The state machine checks the same limits again. Checking them here avoids proposing an invalid
command and lets the error name the request's field.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Mapping, Sequence

from mailraft.internal.v1 import command_pb2
from mailraft.node.mailstore import uid_sets
from mailraft.v1 import common_pb2, message_pb2
from mailraft.wire import errors, limits, request_ids, tokens
from mailraft.wire.reserved_attributes import AttributeTable, count_towards_limit

RECIPIENTS_PER_CALL_MAX = limits.RECIPIENTS_PER_CALL_MAX
TARGETS_PER_CALL_MAX = limits.TARGETS_PER_CALL_MAX
UID_RANGES_MAX = 20_000  # The maximum number of (first, last) pairs in a UID set.
INTERNAL_TIME_MAX_MS = (1 << 48) - 1  # About the year 10889. The same limit applies before 1970.
UINT32_MAX = 2**32 - 1

# RFC 8621 section 4.1.1
_KEYWORD = re.compile(r"[!#$&'+-\[^-z|}~]+")
_ROLES = frozenset(common_pb2.MailboxRole.values())
_VIEWS = frozenset(message_pb2.MessageView.values())
_CONTROL = re.compile("[\x00-\x1f\x7f-\x9f]")

check_request_id = request_ids.check_request_id


def bad_field_error(field: str, description: str) -> errors.BadFieldError:
    return errors.BadFieldError(f"{field}: {description}", fields={field: description})


def check_account_id(value: str) -> None:
    """Raise BAD_FIELD unless an account id is 1 to 255 bytes long. Any characters are allowed."""
    if not 1 <= len(value.encode()) <= limits.ACCOUNT_ID_MAX_BYTES:
        raise bad_field_error(
            "account_id", f"must be 1 to {limits.ACCOUNT_ID_MAX_BYTES} bytes long"
        )


def normalize_keywords(value: Sequence[str], field: str) -> list[str]:
    """Validate keywords and return them in lower case, sorted and without duplicates."""
    if not value:
        return []
    folded = {
        _normalize_keyword(keyword) if len(keyword) <= limits.KEYWORD_MAX_BYTES else None
        for keyword in value
    }
    if None in folded:
        description = (
            'each keyword must be 1 to 255 printable ASCII characters, except ( ) { ] % * " \\'
        )
        raise bad_field_error(field, description)
    if len(folded) > limits.KEYWORDS_PER_MESSAGE_MAX:
        raise errors.LimitReachedError(
            f"{field}: must contain at most {limits.KEYWORDS_PER_MESSAGE_MAX} keywords",
            metadata={"limit": "keywords_per_message", "max": str(limits.KEYWORDS_PER_MESSAGE_MAX)},
        )
    return sorted(keyword for keyword in folded if keyword is not None)


# Callers check the length first, so that long strings are not cached.
@functools.lru_cache(maxsize=4096)
def _normalize_keyword(keyword: str) -> str | None:
    return keyword.lower() if _KEYWORD.fullmatch(keyword) else None


def parse_targets(
    value: Sequence[message_pb2.MailboxTarget], field: str
) -> list[command_pb2.Target]:
    """Validate the target mailboxes of a message and convert them for a command.

    Raises MAILBOX_NOT_FOUND for a malformed mailbox id.
    """
    if not value:
        return []
    if len(value) > limits.TARGETS_PER_MESSAGE_MAX:
        raise bad_field_error(
            field, f"must contain at most {limits.TARGETS_PER_MESSAGE_MAX} mailboxes"
        )
    parsed = []
    for each in value:
        match each.WhichOneof("target"):
            case "mailbox_id":
                parsed.append(command_pb2.Target(mailbox=parse_mailbox_id(each.mailbox_id)))
            case "role":
                parsed.append(command_pb2.Target(role=check_role(each.role, field)))
            case _:
                raise bad_field_error(field, "each target must have a mailbox_id or a role")
    if len({(each.mailbox, each.role) for each in parsed}) != len(parsed):
        raise bad_field_error(field, "must not contain duplicates")
    return parsed


def check_role(value: int, field: str) -> int:
    if not value or value not in _ROLES:
        raise bad_field_error(field, f"{value} is not a valid mailbox role")
    return value


def resolve_view(
    value: message_pb2.MessageView.ValueType, *, with_bytes: bool = False
) -> message_pb2.MessageView.ValueType:
    if value not in _VIEWS:
        raise bad_field_error("view", f"{value} is not a valid message view")
    if value == message_pb2.MESSAGE_VIEW_HEADER and not with_bytes:
        raise bad_field_error("view", "HEADER is supported only by GetMessage and BatchGetMessages")
    return value or message_pb2.MESSAGE_VIEW_BASIC


def resolve_page_size(
    value: int, default: int = limits.PAGE_SIZE_DEFAULT, cap: int = limits.PAGE_SIZE_MAX
) -> int:
    """Return the effective page size: `default` if the request has 0, and at most `cap`."""
    return min(value or default, cap)


def check_internal_time(value: int, field: str) -> int:
    if abs(value) > INTERNAL_TIME_MAX_MS:
        raise bad_field_error(field, "the time is out of range")
    return value


def check_mailbox_name(value: str, field: str) -> None:
    if not 1 <= len(value.encode()) <= limits.MAILBOX_NAME_MAX_BYTES:
        raise bad_field_error(field, f"must be 1 to {limits.MAILBOX_NAME_MAX_BYTES} bytes long")
    if _CONTROL.search(value):
        raise bad_field_error(field, "must not contain control characters")


def check_size(value: str, field: str, maximum: int, *, minimum: int = 1) -> None:
    """Raise BAD_FIELD unless a string is `minimum` to `maximum` bytes long in UTF-8."""
    if not minimum <= len(value.encode()) <= maximum:
        raise bad_field_error(field, f"must be {minimum} to {maximum} bytes long")


def check_attributes(attributes: Mapping[str, str], field: str, table: AttributeTable) -> None:
    if count_towards_limit(table, attributes) > limits.ATTRIBUTES_MAX:
        raise errors.LimitReachedError(
            f"{field}: must contain at most {limits.ATTRIBUTES_MAX} attributes",
            metadata={"limit": "attributes", "max": str(limits.ATTRIBUTES_MAX)},
        )
    for key, value in attributes.items():
        if not key or max(len(key.encode()), len(value.encode())) > limits.ATTRIBUTE_MAX_BYTES:
            raise bad_field_error(
                field,
                "keys must not be empty, and keys and values must be at most "
                f"{limits.ATTRIBUTE_MAX_BYTES} bytes long",
            )


def parse_state(value: str, field: str) -> tokens.StateToken:
    try:
        return tokens.decode_delegate_state(value)[0]
    except ValueError:
        raise bad_field_error(field, "is not a valid state token") from None


def parse_incarnation(value: str) -> command_pb2.Incarnation:
    """Parse an Account.incarnation that a client sent as a precondition, or raise BAD_FIELD."""
    try:
        restore_epoch, creation_index = tokens.decode_incarnation(value)
        return command_pb2.Incarnation(restore_epoch=restore_epoch, creation_index=creation_index)
    except ValueError:
        raise bad_field_error("incarnation", "is not a valid account incarnation") from None


# ---- Object ids: a malformed id is reported as not found -----------------------------------------


def parse_mailbox_id(value: str) -> int:
    try:
        number = tokens.parse_mailbox_id(value)
    except ValueError:
        raise errors.MailboxNotFoundError from None
    if not 1 <= number <= UINT32_MAX:
        raise errors.MailboxNotFoundError
    return number


def parse_message_id(value: str) -> int:
    try:
        return tokens.parse_message_id(value)
    except ValueError:
        raise errors.MessageNotFoundError from None


def parse_blob_id(value: str) -> tuple[int, int]:
    try:
        index, ordinal = tokens.parse_blob_id(value)
    except ValueError:
        raise errors.BlobNotFoundError from None
    if ordinal > UINT32_MAX:
        raise errors.BlobNotFoundError
    return index, ordinal


def parse_uid_set(value: common_pb2.UidSet, field: str) -> list[tuple[int, int]]:
    """Validate a UID set and return its (first, last) pairs. A last UID of 4294967295 means `*`."""
    if not value.uid_validity:
        raise bad_field_error(f"{field}.uid_validity", "must not be 0")
    return parse_uid_ranges(value.ranges, f"{field}.ranges")


def parse_uid_ranges(numbers: Sequence[int], field: str) -> list[tuple[int, int]]:
    """Validate a flat list of UID range bounds and return its (first, last) pairs."""
    try:
        return uid_sets.parse_range_list(numbers, UID_RANGES_MAX)
    except ValueError as error:
        raise bad_field_error(field, str(error)) from None


def check_unique(value: Iterable[str], field: str) -> None:
    seen: set[str] = set()
    for each in value:
        if each in seen:
            raise bad_field_error(field, "must not contain duplicates")
        seen.add(each)
