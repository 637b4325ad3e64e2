"""Validates requests. Raises BAD_FIELD with the path of the field.

The state machine checks the same bounds again. Here they are checked early, so that nothing is
proposed, and the error has the path of the field.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Mapping, Sequence

from mailraft.internal.v1 import command_pb2
from mailraft.node.mailstore import uid_sets
from mailraft.v1 import common_pb2, message_pb2
from mailraft.wire import errors, limits, tokens

RECIPIENTS_PER_CALL_MAX = limits.RECIPIENTS_PER_CALL_MAX
TARGETS_PER_CALL_MAX = limits.TARGETS_PER_CALL_MAX
UID_RANGES_MAX = 20_000  # pairs
INTERNAL_TIME_MAX_MS = (1 << 48) - 1  # about the year 10889; as much before 1970
UINT32_MAX = 2**32 - 1

# RFC 8621 section 4.1.1
_KEYWORD = re.compile(r"[!#$&'+-\[^-z|}~]+")
_ROLES = frozenset(common_pb2.MailboxRole.values())
_VIEWS = frozenset(message_pb2.MessageView.values())
_CONTROL = re.compile("[\x00-\x1f\x7f-\x9f]")


def bad(field: str, what: str) -> errors.BadFieldError:
    return errors.BadFieldError(f"{field}: {what}", fields={field: what})


def account_id(asked: str) -> None:
    """1 to 255 bytes, any characters: opaque (gRPC has seen to it that it is UTF-8)."""
    if not 1 <= len(asked.encode()) <= limits.ACCOUNT_ID_MAX_BYTES:
        raise bad("account_id", f"1 to {limits.ACCOUNT_ID_MAX_BYTES} bytes")


def request_id(asked: bytes) -> None:
    """A UUIDv7 (RFC 9562 section 5.7). The shard checks its time by its own clock."""
    if len(asked) != 16 or asked[6] >> 4 != 7 or asked[8] >> 6 != 2:
        raise bad("request_id", "a UUIDv7 of 16 bytes")


def keywords(asked: Sequence[str], field: str) -> list[str]:
    """In lower case, sorted, each once."""
    if not asked:
        return []
    folded = {
        _keyword(keyword) if len(keyword) <= limits.KEYWORD_MAX_BYTES else None for keyword in asked
    }
    if None in folded:
        what = '1 to 255 printable ASCII characters, none of ( ) { ] % * " \\'
        raise bad(field, what)
    if len(folded) > limits.KEYWORDS_PER_MESSAGE_MAX:
        raise errors.LimitReachedError(
            f"{field}: at most {limits.KEYWORDS_PER_MESSAGE_MAX}",
            metadata={"limit": "keywords_per_message", "max": str(limits.KEYWORDS_PER_MESSAGE_MAX)},
        )
    return sorted(keyword for keyword in folded if keyword is not None)


@functools.lru_cache(maxsize=4096)  # never of a long one: it would be kept
def _keyword(keyword: str) -> str | None:
    return keyword.lower() if _KEYWORD.fullmatch(keyword) else None


def targets(asked: Sequence[message_pb2.MailboxTarget], field: str) -> list[command_pb2.Target]:
    """Where to put a message; an id that this store never gives is MAILBOX_NOT_FOUND."""
    if not asked:
        return []
    if len(asked) > limits.TARGETS_PER_MESSAGE_MAX:
        raise bad(field, f"at most {limits.TARGETS_PER_MESSAGE_MAX}")
    found = []
    for each in asked:
        match each.WhichOneof("target"):
            case "mailbox_id":
                found.append(command_pb2.Target(mailbox=mailbox_id(each.mailbox_id)))
            case "role":
                found.append(command_pb2.Target(role=role(each.role, field)))
            case _:
                raise bad(field, "each is a mailbox_id or a role")
    if len({(each.mailbox, each.role) for each in found}) != len(found):
        raise bad(field, "each at most once")
    return found


def role(asked: int, field: str) -> int:
    if not asked or asked not in _ROLES:
        raise bad(field, f"{asked} is no role")
    return asked


def view(
    asked: message_pb2.MessageView.ValueType, *, with_bytes: bool = False
) -> message_pb2.MessageView.ValueType:
    if asked not in _VIEWS:
        raise bad("view", f"{asked} is no view")
    if asked == message_pb2.MESSAGE_VIEW_HEADER and not with_bytes:
        raise bad("view", "HEADER is of GetMessage and BatchGetMessages")
    return asked or message_pb2.MESSAGE_VIEW_BASIC


def page_size(
    asked: int, default: int = limits.PAGE_SIZE_DEFAULT, cap: int = limits.PAGE_SIZE_MAX
) -> int:
    """0 is the default, above the cap is the cap."""
    return min(asked or default, cap)


def internal_time(asked: int, field: str) -> int:
    if abs(asked) > INTERNAL_TIME_MAX_MS:
        raise bad(field, "out of range")
    return asked


def mailbox_name(asked: str, field: str) -> None:
    if not 1 <= len(asked.encode()) <= limits.MAILBOX_NAME_MAX_BYTES:
        raise bad(field, f"1 to {limits.MAILBOX_NAME_MAX_BYTES} bytes")
    if _CONTROL.search(asked):
        raise bad(field, "no control characters")


def size(asked: str, field: str, maximum: int, *, least: int = 1) -> None:
    """In bytes."""
    if not least <= len(asked.encode()) <= maximum:
        raise bad(field, f"{least} to {maximum} bytes")


def attributes(asked: Mapping[str, str], field: str) -> None:
    if len(asked) > limits.ATTRIBUTES_MAX:
        raise errors.LimitReachedError(
            f"{field}: at most {limits.ATTRIBUTES_MAX}",
            metadata={"limit": "attributes", "max": str(limits.ATTRIBUTES_MAX)},
        )
    for key, value in asked.items():
        if not key or max(len(key.encode()), len(value.encode())) > limits.ATTRIBUTE_MAX_BYTES:
            raise bad(field, f"keys 1 to {limits.ATTRIBUTE_MAX_BYTES} bytes, values no longer")


def state(asked: str, field: str) -> tokens.State:
    try:
        return tokens.decode_state(asked)
    except ValueError:
        raise bad(field, "is not a state") from None


def incarnation(asked: str) -> command_pb2.Incarnation:
    """Parses an Account.incarnation that a caller has given as a precondition."""
    try:
        restore_epoch, creation_index = tokens.decode_incarnation(asked)
        return command_pb2.Incarnation(restore_epoch=restore_epoch, creation_index=creation_index)
    except ValueError:
        raise bad("incarnation", "is not the incarnation of an account") from None


# ---- ids: one that is not of this store names nothing --------------------------------------------


def mailbox_id(asked: str) -> int:
    try:
        number = tokens.parse_mailbox_id(asked)
    except ValueError:
        raise errors.MailboxNotFoundError from None
    if not 1 <= number <= UINT32_MAX:
        raise errors.MailboxNotFoundError
    return number


def message_id(asked: str) -> int:
    try:
        return tokens.parse_message_id(asked)
    except ValueError:
        raise errors.MessageNotFoundError from None


def blob_id(asked: str) -> tuple[int, int]:
    try:
        index, ordinal = tokens.parse_blob_id(asked)
    except ValueError:
        raise errors.BlobNotFoundError from None
    if ordinal > UINT32_MAX:
        raise errors.BlobNotFoundError
    return index, ordinal


def uid_set(asked: common_pb2.UidSet, field: str) -> list[tuple[int, int]]:
    """Its ranges, as pairs. 4294967295 as the last means all above."""
    if not asked.uid_validity:
        raise bad(f"{field}.uid_validity", "must not be 0")
    return uid_ranges(asked.ranges, f"{field}.ranges")


def uid_ranges(numbers: Sequence[int], field: str) -> list[tuple[int, int]]:
    """Ranges of UIDs, as pairs."""
    try:
        return uid_sets.parse_range_list(numbers, UID_RANGES_MAX)
    except ValueError as error:
        raise bad(field, str(error)) from None


def unique(asked: Iterable[str], field: str) -> None:
    seen: set[str] = set()
    for each in asked:
        if each in seen:
            raise bad(field, "without repetition")
        seen.add(each)
