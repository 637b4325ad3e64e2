"""Per-account IMAP state that is kept in the attributes of INBOX, since gateways store nothing."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

from mailraft.accounts import keywords
from mailraft.accounts.retry import write_once
from mailraft.client import AsyncClient, Consistency, MailboxRole, errors
from mailraft.gateway.mailboxes import names
from mailraft.gateway.mailboxes.imap_errors import NoError
from mailraft.v1 import mailbox_pb2
from mailraft.wire import feature_levels, limits, reserved_attributes

DEFAULTS_CREATED = reserved_attributes.DEFAULT_MAILBOXES
# A subscription outlives its mailbox (RFC 9051 section 6.3.7), so it is stored separately.
_SUBSCRIBED_PREFIX = reserved_attributes.SUBSCRIBED_PREFIX
# The remaining reserved attributes are for keyword spellings and for DEFAULTS_CREATED.
SUBSCRIPTIONS_MAX = limits.ATTRIBUTES_MAX - keywords.ATTRIBUTES_MAX - 1
_ATTEMPTS_MAX = 10


async def find_level(mail: AsyncClient) -> int:
    """Return the feature level that decides whether applications share the limit on attributes."""
    return await mail._find_feature_level(feature_levels.RESERVED_ATTRIBUTES, {})


def has_space(keys: Iterable[str], new_key: str, level: int) -> bool:
    """Return whether a mailbox can store a further attribute at a feature level."""
    table = reserved_attributes.MAILBOX_KINDS
    count = reserved_attributes.count_towards_limit(table, {*keys, new_key}, level)
    return count <= limits.ATTRIBUTES_MAX


def list_subscriptions(inbox: mailbox_pb2.Mailbox) -> list[str]:
    """Return the names that are subscribed independently of a mailbox."""
    return [
        key.removeprefix(_SUBSCRIBED_PREFIX)
        for key in inbox.attributes
        if key.startswith(_SUBSCRIBED_PREFIX) and names.is_text(key)
    ]


async def add_subscriptions(mail: AsyncClient, account: str, paths: Sequence[str]) -> None:
    """Subscribe to names that have no mailbox.

    If the attributes of INBOX cannot hold all names, store those that fit and raise NoError.
    """
    keys = [_SUBSCRIBED_PREFIX + path for path in paths[: limits.ATTRIBUTES_MAX]]
    level = await find_level(mail)

    def add(attributes: dict[str, str]) -> None:
        for key in keys:
            used = sum(each.startswith(_SUBSCRIBED_PREFIX) for each in attributes)
            fits = used < SUBSCRIPTIONS_MAX and has_space(attributes, key, level)
            if fits and len(key.encode()) <= limits.ATTRIBUTE_MAX_BYTES:
                attributes[key] = ""

    if not (await update(mail, account, add)).keys() >= set(keys):
        raise NoError("Subscriptions to nonexistent mailboxes are too many or too long", "LIMIT")


async def remove_subscription(mail: AsyncClient, account: str, path: str) -> None:
    """Remove the subscription to a name that is stored independently of a mailbox."""
    subscription_key = _SUBSCRIBED_PREFIX + names.normalize(path)

    def remove(attributes: dict[str, str]) -> None:
        for key in list(attributes):
            if names.normalize(key) == subscription_key:
                del attributes[key]

    await update(mail, account, remove)


async def update(
    mail: AsyncClient, account: str, change: Callable[[dict[str, str]], None]
) -> dict[str, str]:
    """Apply `change` to the attributes of INBOX with compare-and-swap, and return the result.

    Raises NoError if concurrent writers make all attempts fail.
    """
    for _ in range(_ATTEMPTS_MAX):
        inbox = await mail.get_mailbox(account, MailboxRole.INBOX, consistency=Consistency.LEASE)
        attributes = dict(inbox.attributes)
        change(attributes)
        with suppress(errors.EtagMismatchError):
            if attributes != dict(inbox.attributes):
                await write_once(
                    mail.update_mailbox,
                    account,
                    inbox.id,
                    attributes=attributes,
                    keep_reserved_attributes=False,
                    etag=inbox.etag,
                )
            return attributes
    raise NoError("Another connection is changing the subscriptions; try again", "INUSE")
