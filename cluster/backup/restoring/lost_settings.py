"""Names the lost changes of an account's record and of its passwords."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from copy import deepcopy
from typing import Final

from mailraft.accounts.addresses.directory import forwarding_targets
from mailraft.accounts.copy.quota import put_back_quota
from mailraft.cluster.backup.restoring.lost_changes import (
    AccountVersions,
    ChangeStatus,
    Evidence,
    LostChange,
    describe_change,
)
from mailraft.internal.v1.recovery_service_pb2 import CopiedPassword
from mailraft.node.services.convert import to_account
from mailraft.v1.account_pb2 import Account
from mailraft.v1.login_pb2 import Password
from mailraft.wire import reserved_attributes, tokens

# These attributes describe an operation or an incarnation, and are not settings.
_IGNORED_ATTRIBUTES: Final = frozenset(
    {
        reserved_attributes.CREATION,
        reserved_attributes.FORWARD_TIME,
        reserved_attributes.UNFINISHED_RESTORE,
        *reserved_attributes.RENAME_MARKS.patterns,
    }
)


def describe_creation(versions: AccountVersions) -> Iterator[LostChange]:
    """Name an account that a restore creates or has created, and the forwarding that it gets."""
    name = versions.name
    live = versions.live
    if live is not None and (versions.is_same or not versions.old.is_continued_by(live)):
        return
    text = "the account was created in the lost changes, and is restored with its passwords"
    yield LostChange(name, ChangeStatus.SETTLED if live else ChangeStatus.REPEATABLE, text)
    targets = forwarding_targets(to_account(name, versions.saved.record))
    if targets and (live is None or forwarding_targets(live) == targets):
        text = f"the restored account forwards its mail to {', '.join(targets)}"
        yield LostChange(name, ChangeStatus.SETTLED, text)


def compare_record(versions: AccountVersions, live: Account) -> Iterator[LostChange]:
    """Name the lost changes of the disabled flag, the limits and the attributes."""
    record = versions.saved.record
    saved = to_account(versions.name, record)
    evidence = versions.weigh(record.object_modseq, tokens.decode_etag(live.etag).modseq)
    # The flag has a MODSEQ of its own, so a lost change of the quota casts no doubt on it.
    is_switched = versions.saved.disabled_modseq > versions.base_modseq or not versions.base_modseq
    if saved.disabled != live.disabled and (is_switched or evidence is Evidence.LOST):
        event = f"the account was {'disabled' if saved.disabled else 'enabled'}"
        yield from describe_change(versions.name, event, evidence)
    current = deepcopy(live)
    put_back_quota(saved)
    put_back_quota(current)
    for event in _list_differences(saved, current):
        yield from describe_change(versions.name, event, evidence)


def _list_differences(saved: Account, live: Account) -> Iterator[str]:
    limits = (
        ("the quota", saved.quota.max_bytes, live.quota.max_bytes, "bytes"),
        ("the message quota", saved.quota.max_messages, live.quota.max_messages, "messages"),
        ("the undelete window", saved.undelete_window_ms, live.undelete_window_ms, "ms"),
    )
    for subject, value, current, unit in limits:
        if value != current:
            yield f"{subject} was set to {value} {unit}" if value else f"{subject} was removed"
    for key in sorted({*saved.attributes, *live.attributes} - _IGNORED_ATTRIBUTES):
        text = saved.attributes.get(key)
        if text == live.attributes.get(key):
            continue
        if key == reserved_attributes.FORWARD:
            targets = ", ".join(forwarding_targets(saved))
            yield f"forwarding was set to {targets}" if targets else "forwarding was removed"
        elif text is None:
            yield f"the attribute {key!r} was removed"
        else:
            yield f"the attribute {key!r} was set to {text!r}"


def compare_passwords(
    versions: AccountVersions, live: Account, passwords: Sequence[Password]
) -> Iterator[LostChange]:
    """Name the passwords that the lost changes have set or revoked."""
    current = {each.name: each for each in passwords}
    for saved in versions.saved.passwords:
        yield from _compare_password(versions, live, saved, current.pop(saved.name, None))
    if not versions.has_lost_account_change:
        return
    for each in current.values():
        # The live account knows only the time of its last recovery, which may be a later one.
        is_unknown = each.created_time_ms >= versions.saved.clock_ms or _is_set_since(live, each)
        if versions.is_same and is_unknown:
            continue
        is_certain = versions.is_same and live.recovered_time_ms > 0
        evidence = Evidence.LOST if is_certain else Evidence.UNCERTAIN
        yield from describe_change(versions.name, f"{_describe(each.name)} was revoked", evidence)


def _compare_password(
    versions: AccountVersions, live: Account, saved: CopiedPassword, current: Password | None
) -> list[LostChange]:
    if saved.modseq < versions.base_modseq:
        return []
    if current is not None and current.created_time_ms == saved.created_ms:
        return []
    # A new password takes no MODSEQ, so it has that of the account's previous change.
    may_have_survived = saved.modseq == versions.base_modseq
    event = f"{_describe(saved.name)} was set"
    if current is not None and versions.is_same and _is_set_since(live, current):
        text = f"{event} in the lost changes, and has been set again since"
        return [] if may_have_survived else [LostChange(versions.name, ChangeStatus.SETTLED, text)]
    if current is not None and not versions.is_same:
        # A rename or a restore gives the passwords that it copies a new time.
        evidence = Evidence.NOT_LOST if may_have_survived else Evidence.UNCERTAIN
        return describe_change(versions.name, event, evidence)
    if current is not None and current.created_time_ms > saved.created_ms:
        return []  # The source is behind the replica that has survived.
    may_be_revoked_since = current is None and versions.has_later_account_change
    if may_be_revoked_since and (may_have_survived or not versions.base_modseq):
        return describe_change(versions.name, event, Evidence.UNCERTAIN)
    text = f"{event} in the lost changes, and is not restored"
    return [LostChange(versions.name, ChangeStatus.MANUAL, text)]


def _is_set_since(live: Account, password: Password) -> bool:
    return 0 < live.recovered_time_ms <= password.created_time_ms


def _describe(password_name: str) -> str:
    return f"the password {password_name!r}" if password_name else "the primary password"
