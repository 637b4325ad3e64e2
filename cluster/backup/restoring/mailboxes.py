"""Restores an account's mailboxes: their names, parents, roles and other properties.

If later changes are to be kept, existing mailboxes are left unchanged and only the missing ones are
created.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from mailraft.client import AsyncClient
from mailraft.client.options import MailboxRole
from mailraft.internal.v1 import record_pb2
from mailraft.node.services.convert import parse_etag
from mailraft.v1 import common_pb2, mailbox_pb2
from mailraft.wire import errors, limits, tokens

_INBOX, _NO_ROLE = common_pb2.MAILBOX_ROLE_INBOX, common_pb2.MAILBOX_ROLE_UNSPECIFIED


@dataclass(slots=True)
class MailboxPlan:
    """The mailbox changes of a restore.

    Numbers refer to the snapshot, and IDs to the live account.
    """

    # The live ID for each mailbox number that has one.
    ids: dict[int, str] = field(default_factory=dict)
    newer: set[str] = field(default_factory=set)  # Live mailboxes that are not in the snapshot.
    create: list[record_pb2.MailboxRecord] = field(default_factory=list)  # Parents come first.
    update: list[record_pb2.MailboxRecord] = field(default_factory=list)
    # Mailboxes that are unmodified since their creation and still lack some of their saved
    # properties.
    complete: list[record_pb2.MailboxRecord] = field(default_factory=list)
    # Mailboxes whose name, parent or role will change or may be needed by another mailbox. They are
    # first moved to the top level under a unique name and without a role.
    displaced: list[mailbox_pb2.Mailbox] = field(default_factory=list)
    surplus: list[str] = field(default_factory=list)  # Children come first.
    # How the result differs from the snapshot, in words.
    notes: list[str] = field(default_factory=list)

    @property
    def changes(self) -> int:
        changed = len(self.create) + len(self.update) + len(self.complete)
        return changed + len(self.surplus)


def plan(
    desired: Iterable[record_pb2.MailboxRecord],
    current: Iterable[mailbox_pb2.Mailbox],
    *,
    same_account: bool,
    keep: bool,
) -> MailboxPlan:
    """Plan the changes that turn the `current` mailboxes into the `desired` ones.

    With `same_account`, mailboxes are matched by ID if their UIDVALIDITY matches too, since the
    number of a lost mailbox may have been reused. Other mailboxes are matched by path, and the
    INBOX by role. With `keep`, existing mailboxes are left unchanged.
    """
    existing = {each.id: each for each in current}
    result = MailboxPlan()
    numbered = {each.mailbox: _avoid_inbox_name(result, each, existing) for each in desired}
    for number, record in numbered.items():
        live = existing.get(tokens.format_mailbox_id(number))
        if record.role == _INBOX:  # Every account has an INBOX, and none can be created.
            result.ids[number] = next(each.id for each in existing.values() if each.role == _INBOX)
        elif same_account and live is not None and live.uid_validity == record.uid_validity:
            result.ids[number] = live.id
    result.newer = existing.keys() - result.ids.values()
    ids_by_path = {(each.parent_id, each.name): each.id for each in existing.values()}
    for number in _sort_parents_first(numbered):
        record = numbered[number]
        parent = result.ids.get(record.parent) if record.parent else ""
        if number not in result.ids and parent is not None:
            _match_by_path(result, record, parent, ids_by_path, keep=keep)
        if number not in result.ids:
            result.create.append(
                _resolve_conflicts(result, record, existing, parent, ids_by_path)
                if keep
                else record
            )
        elif keep:
            _plan_keep(result, record, existing[result.ids[number]], same_account=same_account)
        else:
            _plan_update(result, record, existing[result.ids[number]], parent)
    if not keep:
        surplus = sorted(existing.values(), key=lambda each: -_compute_depth(existing, each.id))
        result.surplus = [each.id for each in surplus if each.id not in result.ids.values()]
        result.displaced += [existing[each] for each in result.surplus]
    return result


def _avoid_inbox_name(
    result: MailboxPlan,
    desired: record_pb2.MailboxRecord,
    existing: Mapping[str, mailbox_pb2.Mailbox],
) -> record_pb2.MailboxRecord:
    """Rename a second top-level mailbox called Inbox, which an old backup may contain but which can
    no longer be created.
    """
    live = existing.get(tokens.format_mailbox_id(desired.mailbox))
    if (
        desired.parent
        or desired.role == _INBOX
        or desired.name.upper() != "INBOX"
        or (live is not None and (live.parent_id, live.name) == ("", desired.name))
    ):
        return desired
    record = record_pb2.MailboxRecord()
    record.CopyFrom(desired)
    record.name = f"{desired.name} (restored)"
    result.notes.append(
        f"{desired.name!r} was restored as {record.name!r}: the INBOX has that name"
    )
    return record


def _match_by_path(
    result: MailboxPlan,
    record: record_pb2.MailboxRecord,
    parent: str,
    ids_by_path: Mapping[tuple[str, str], str],
    *,
    keep: bool,
) -> None:
    """Match the record with an unmatched live mailbox at its path, which an earlier attempt may
    have created.
    """
    for name in _generate_names(record.name) if keep else (record.name,):
        mailbox_id = ids_by_path.get((parent, name))
        if mailbox_id is None:
            return
        if mailbox_id not in result.ids.values():
            result.ids[record.mailbox] = mailbox_id
            return


def _generate_names(name: str) -> Iterator[str]:
    """Yield the name, followed by an endless series of alternatives for when it is in use."""
    yield name
    number = 1
    while True:
        suffix = " (restored)" if number == 1 else f" (restored {number})"
        max_bytes = limits.MAILBOX_NAME_MAX_BYTES - len(suffix)
        yield name.encode()[:max_bytes].decode(errors="ignore") + suffix
        number += 1


def _resolve_conflicts(
    result: MailboxPlan,
    desired: record_pb2.MailboxRecord,
    existing: Mapping[str, mailbox_pb2.Mailbox],
    parent: str | None,
    ids_by_path: Mapping[tuple[str, str], str],
) -> record_pb2.MailboxRecord:
    """Return a copy of the record with a name and role that do not conflict with any kept
    mailbox.
    """
    record = record_pb2.MailboxRecord()
    record.CopyFrom(desired)
    planned_names = {each.name for each in result.create if each.parent == desired.parent}
    free = (each for each in _generate_names(desired.name) if (parent, each) not in ids_by_path)
    record.name = next(each for each in free if each not in planned_names)
    if record.name != desired.name:
        result.notes.append(f"{desired.name!r} was restored as {record.name!r}: the name is in use")
    holder = next((each for each in existing.values() if each.role == desired.role), None)
    if desired.role and holder is not None:
        record.role = _NO_ROLE
        role = MailboxRole(desired.role).name.lower()
        result.notes.append(
            f"{record.name!r} was restored without its role {role}: {holder.name!r} has it"
        )
    return record


def _plan_keep(
    result: MailboxPlan,
    record: record_pb2.MailboxRecord,
    live: mailbox_pb2.Mailbox,
    *,
    same_account: bool,
) -> None:
    if same_account:
        if live.id in result.newer:
            result.notes.append(
                f"the messages of {record.name!r} were restored into the newer mailbox of that name"
            )
    elif parse_etag(live.etag).modseq == live.created_modseq and not _has_same_properties(
        record, live
    ):
        result.complete.append(record)


def _plan_update(
    result: MailboxPlan,
    record: record_pb2.MailboxRecord,
    live: mailbox_pb2.Mailbox,
    parent: str | None,
) -> None:
    is_placed = (parent, record.name, record.role) == (live.parent_id, live.name, live.role)
    if not is_placed or not _has_same_properties(record, live):
        result.update.append(record)
    if not is_placed:
        result.displaced.append(live)


async def apply_plan(
    client: AsyncClient,
    account_id: str,
    planned: MailboxPlan,
    desired: Iterable[record_pb2.MailboxRecord],
    suffix: str,
) -> None:
    """Apply the plan, except for removing surplus mailboxes.

    Afterwards `planned.ids` has an ID for every wanted mailbox.
    """
    for number, mailbox in enumerate(planned.displaced):
        await client.update_mailbox(
            account_id,
            mailbox.id,
            name=f"before-restore-{suffix}-{number}",
            parent_id="",
            role=None if mailbox.role == _INBOX else MailboxRole.NONE,
        )
    for record in planned.create:
        created = await client.create_mailbox(
            account_id,
            record.name,
            parent_id=planned.ids.get(record.parent, ""),
            role=MailboxRole(record.role),
            subscribed=record.subscribed,
            sort_order=record.sort_order,
            attributes=_get_attributes(record),
        )
        planned.ids[record.mailbox] = created.id
        if record.HasField("retention"):
            await client.update_mailbox(account_id, created.id, retention=_get_retention(record))
    for record in planned.complete:
        await client.update_mailbox(
            account_id,
            planned.ids[record.mailbox],
            subscribed=record.subscribed,
            sort_order=record.sort_order,
            attributes=_get_attributes(record),
            retention=_get_retention(record),
        )
    order = _sort_parents_first({each.mailbox: each for each in desired})
    for record in sorted(planned.update, key=lambda each: order.index(each.mailbox)):
        await client.update_mailbox(
            account_id,
            planned.ids[record.mailbox],
            name=record.name,
            parent_id=planned.ids.get(record.parent, ""),
            role=None if record.role == _INBOX else MailboxRole(record.role),
            subscribed=record.subscribed,
            sort_order=record.sort_order,
            attributes=_get_attributes(record),
            retention=_get_retention(record),
        )


async def remove_surplus(client: AsyncClient, account_id: str, planned: MailboxPlan) -> list[str]:
    """Delete the mailboxes that are not in the snapshot, and return the IDs of those that had to be
    kept because they received mail in the meantime.
    """
    kept = []
    for mailbox_id in planned.surplus:
        with contextlib.suppress(errors.MailboxNotFoundError):
            try:
                await client.delete_mailbox(account_id, mailbox_id)
            except (errors.MailboxNotEmptyError, errors.MailboxHasChildrenError):
                kept.append(mailbox_id)
    return kept


def _has_same_properties(record: record_pb2.MailboxRecord, live: mailbox_pb2.Mailbox) -> bool:
    """Return whether a live mailbox has the record's properties, ignoring name, parent and role."""
    return (
        (record.subscribed, record.sort_order) == (live.subscribed, live.sort_order)
        and _get_attributes(record) == dict(live.attributes)
        and _get_retention(record) == live.retention
    )


def _get_attributes(record: record_pb2.MailboxRecord) -> dict[str, str]:
    return {each.key: each.value for each in record.attributes}


def _get_retention(record: record_pb2.MailboxRecord) -> mailbox_pb2.Retention:
    rule = record.retention
    retention = mailbox_pb2.Retention(
        expunge_after_ms=rule.expunge_after_ms, max_messages=rule.messages_max
    )
    if rule.HasField("undelete_window_ms"):
        retention.undelete_window_ms = rule.undelete_window_ms
    return retention


def _sort_parents_first(numbered: Mapping[int, record_pb2.MailboxRecord]) -> list[int]:
    def depth(number: int) -> int:
        record = numbered.get(number)
        return 0 if record is None or not record.parent else 1 + depth(record.parent)

    return sorted(numbered, key=lambda number: (depth(number), number))


def _compute_depth(existing: Mapping[str, mailbox_pb2.Mailbox], mailbox_id: str) -> int:
    depth = 0
    while mailbox_id in existing and existing[mailbox_id].parent_id:
        mailbox_id, depth = existing[mailbox_id].parent_id, depth + 1
    return depth
