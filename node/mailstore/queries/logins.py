"""Queries of the stored passwords, last logins and aliases."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.accounts.logins import alias_key
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.splits import ownership
from mailraft.v1 import error_pb2


def list_passwords(view: View, account_id: str) -> list[tuple[str, record_pb2.PasswordRecord]]:
    """Return an account's passwords sorted by name, or an empty list if it does not exist."""
    prefix = account_key_prefix(account_id)
    if view.get(keys.account_record(prefix)) is None:
        return []
    start = keys.password(prefix)
    return [
        (key[len(start) :].decode(), record_pb2.PasswordRecord.FromString(value))
        for key, value in view.scan(start, keys.prefix_end(start))
    ]


def get_last_login_ms(view: View, account_id: str) -> int:
    """Return the time of an account's last recorded login, or 0 if there is none."""
    stored = view.get(keys.last_login(account_key_prefix(account_id)))
    return record_pb2.LastLoginRecord.FromString(stored).time_ms if stored else 0


def get_disabled_modseq(view: View, account_id: str) -> int:
    """Return the MODSEQ at which an account was last disabled or enabled, or 0."""
    stored = view.get(keys.last_login(account_key_prefix(account_id)))
    return record_pb2.LastLoginRecord.FromString(stored or b"").disabled_modseq


def has_alias(view: View, name: str) -> bool:
    return view.get(alias_key(name)) is not None


def get_alias(view: View, name: str) -> record_pb2.AliasRecord:
    stored = view.get(alias_key(name))
    if stored is None:
        raise MailstoreError(error_pb2.ERROR_REASON_ALIAS_NOT_FOUND, "no such alias")
    return record_pb2.AliasRecord.FromString(stored)


def scan_aliases(
    view: View, after: bytes, count: int | None = None, slots: range = ownership.ALL_SLOTS
) -> Iterator[tuple[bytes, str, record_pb2.AliasRecord]]:
    """Yield the key, name and record of each alias in the shard whose key follows `after`.

    An empty `after` starts at the first alias.
    """
    start, end = max(after + b"\0", keys.alias(slots.start)), keys.alias(slots.stop)
    for key, value in islice(view.scan(min(start, end), end), count):
        yield key, keys.alias_name(key), record_pb2.AliasRecord.FromString(value)


def has_more_aliases(view: View, after: bytes, slots: range = ownership.ALL_SLOTS) -> bool:
    return any(scan_aliases(view, after, 1, slots))
