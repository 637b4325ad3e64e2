"""Makes the mailboxes of a target match those of a source: names, parents, roles and properties.

If the target's contents are to be kept, its mailboxes are left unchanged and only the missing ones
are created.
"""

from __future__ import annotations

import itertools
from collections.abc import Container, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from mailraft.accounts.copy.policy import CopyPolicy
from mailraft.accounts.copy.target import CopyTarget
from mailraft.accounts.queue.entries import now_ms
from mailraft.accounts.restored_expiry import describe_expiry, withhold_expiry
from mailraft.accounts.shares.private_mailboxes import create_private_mailbox
from mailraft.client import MailboxRole
from mailraft.client.calls import INBOX_ID
from mailraft.client.paths import split_paths
from mailraft.v1 import common_pb2
from mailraft.v1.mailbox_pb2 import Mailbox
from mailraft.wire import errors, limits, tokens
from mailraft.wire.data_kinds import Operation

# A UIDVALIDITY this far in the future came from another server, and no copy will reach it.
UID_VALIDITY_LEAD_MAX = 1_000_000
# A live source keeps creating mailboxes, whose values must not catch up with those of the copies.
UID_VALIDITY_LEAD = 3_600
_NO_ROLE = common_pb2.MAILBOX_ROLE_UNSPECIFIED


@dataclass(slots=True)
class MailboxPlan:
    """The changes to the mailboxes of a target."""

    # The id of the copy for each original that has one.
    ids: dict[str, str] = field(default_factory=dict)
    # The mailboxes of the target that are not an original in a later state.
    newer: set[str] = field(default_factory=set)
    # The originals whose copies are created or updated, as they are to be. Parents come first.
    write: list[Mailbox] = field(default_factory=list)
    # Those of them whose existing copies keep their name, parent and role.
    in_place: set[str] = field(default_factory=set)
    # Mailboxes of the target that are first moved to the top level, each with an unused name.
    displace: dict[str, str] = field(default_factory=dict)
    clear_roles: list[str] = field(default_factory=list)  # These first give up their roles.
    surplus: list[str] = field(default_factory=list)  # Children come first.
    # New copies get a UIDVALIDITY above this value. Both derive from the clock in seconds, and with
    # an equal value, a client would apply its cache to different UIDs.
    uid_validity_floor: int = 0
    notes: list[str] = field(default_factory=list)  # How the result differs from the source.


class MailboxPlanner:
    """Plans the changes that turn the `current` mailboxes into copies of the `originals`."""

    def __init__(
        self, originals: Sequence[Mailbox], current: Sequence[Mailbox], policy: CopyPolicy
    ) -> None:
        self._originals, self._policy = _sort_parents_first(originals), policy
        self._current = {each.id: each for each in current}
        self._by_path = {(each.parent_id, each.name): each for each in current}
        self._plan = MailboxPlan()
        self._matched: set[str] = set()
        self._matched_by_path: set[str] = set()
        self._withheld: set[str] = set()  # The originals that the policy has kept from a merge.
        # The parent id, in the source, and the name of each mailbox that is to be created.
        self._created: set[tuple[str, str]] = set()

    def plan(self, earlier_ids: Mapping[str, str], start_modseq: int | None) -> MailboxPlan:
        """Return the plan.

        `earlier_ids` are those of the last plan. Mailboxes that were created in the target after
        `start_modseq` are never removed.
        """
        plan, policy = self._plan, self._policy
        if policy.operation is not Operation.RESTORE_INTO and not policy.same_account:
            horizon = self._current[INBOX_ID].uid_validity + UID_VALIDITY_LEAD_MAX
            plan.uid_validity_floor = max(
                (each.uid_validity for each in self._originals if each.uid_validity < horizon),
                default=0,
            )
        if policy.is_mirror:
            now_s = now_ms() // 1000
            plan.uid_validity_floor = max(plan.uid_validity_floor, now_s) + UID_VALIDITY_LEAD
        self._match_by_id(earlier_ids)
        wanted = [self._avoid_inbox_name(each) for each in self._originals]
        for original in wanted:
            if original.id not in plan.ids:
                self._match_by_path(original)
            if original.id not in plan.ids:
                new = self._avoid_conflicts(original) if policy.keep else _clone(original)
                plan.notes += limit_expiry(new, None, policy)
                plan.write.append(new)
            elif policy.keep:
                self._plan_keep(original, self._current[plan.ids[original.id]])
            else:
                self._plan_update(original, self._current[plan.ids[original.id]])
        if not policy.keep:
            self._make_way(wanted)
            plan.surplus = [
                each.id
                for each in reversed(_sort_parents_first(list(self._current.values())))
                if each.id not in self._matched
                and (start_modseq is None or each.created_modseq <= start_modseq)
            ]
        return plan

    def _match(self, original: Mailbox, copy_id: str) -> None:
        self._plan.ids[original.id] = copy_id
        self._matched.add(copy_id)

    def _match_by_id(self, earlier_ids: Mapping[str, str]) -> None:
        for original in self._originals:
            same = self._current.get(original.id) if self._policy.same_account else None
            # The id of a mailbox that a forced recovery has lost may have been used again.
            if original.id == INBOX_ID or (same and same.uid_validity == original.uid_validity):
                self._match(original, original.id)
        self._plan.newer = self._current.keys() - self._matched
        for original in self._originals:
            if (copy_id := earlier_ids.get(original.id, "")) in self._plan.newer:
                self._match(original, copy_id)

    def _get_parent_id(self, original: Mailbox) -> str | None:
        """Return the id of the copy of the parent, or None if that has yet to be created."""
        return self._plan.ids.get(original.parent_id) if original.parent_id else ""

    def _match_by_path(self, original: Mailbox) -> None:
        """Match an original with a mailbox at its path, which an earlier run may have created."""
        parent_id, policy = self._get_parent_id(original), self._policy
        for name in _generate_names(original.name) if policy.keep else (original.name,):
            found = None if parent_id is None else self._by_path.get((parent_id, name))
            if found is None:
                return
            if policy.may_merge is not None and not policy.may_merge(original.id, found.id):
                self._withheld.add(original.id)
            elif found.id not in self._matched:
                is_too_old = found.uid_validity <= original.uid_validity
                is_comparable = original.uid_validity <= self._plan.uid_validity_floor
                if not (policy.is_mirror and is_too_old and is_comparable and found.uid_next > 1):
                    self._match(original, found.id)
                    self._matched_by_path.add(found.id)
                return

    def _avoid_inbox_name(self, original: Mailbox) -> Mailbox:
        """Rename a second top-level mailbox called Inbox, which only old releases could create."""
        if original.id == INBOX_ID or not _has_inbox_name(original):
            return original
        inboxes = [self._current[INBOX_ID]] if self._policy.keep else self._originals
        copy = self._current.get(self._plan.ids.get(original.id, ""))
        if (copy is not None and (copy.parent_id, copy.name) == ("", original.name)) or not any(
            each.id == INBOX_ID and _has_inbox_name(each) for each in inboxes
        ):
            return original
        renamed = _clone(original)
        taken = {each.name for each in self._originals if not each.parent_id}
        renamed.name = next(each for each in _generate_names(original.name) if each not in taken)
        self._plan.notes.append(
            f"{original.name!r} was restored as {renamed.name!r}: the INBOX has that name"
        )
        return renamed

    def _avoid_conflicts(self, original: Mailbox) -> Mailbox:
        """Return the original with a name and a role that no mailbox of the target has."""
        wanted, parent_id, notes = _clone(original), self._get_parent_id(original), self._plan.notes
        wanted.name = next(
            each
            for each in _generate_names(original.name)
            if (parent_id, each) not in self._by_path
            and (original.parent_id, each) not in self._created
        )
        self._created.add((original.parent_id, wanted.name))
        if wanted.name != original.name:
            reason = "the name is in use"
            if original.id in self._withheld:
                reason = "the mailbox of that name is shared with others"
            notes.append(f"{original.name!r} was restored as {wanted.name!r}: {reason}")
        holders = (each for each in self._current.values() if each.role == original.role)
        if original.role and (holder := next(holders, None)):
            wanted.role = _NO_ROLE
            role = MailboxRole(original.role).name.lower()
            notes.append(
                f"{wanted.name!r} was restored without its role {role}: {holder.name!r} has it"
            )
        return wanted

    def _plan_keep(self, original: Mailbox, copy: Mailbox) -> None:
        plan = self._plan
        if self._policy.same_account:
            if copy.id in self._matched_by_path and original.total_messages:
                plan.notes.append(
                    f"the messages of {original.name!r} were restored into the newer mailbox "
                    + ("of that name" if copy.name == original.name else repr(copy.name))
                )
            elif self._policy.is_partial and copy.name != original.name:
                plan.notes.append(f"{original.name!r} has been renamed to {copy.name!r} since")
        # A mailbox that is unmodified since its creation may be the work of an interrupted run.
        elif (
            tokens.decode_etag(copy.etag).modseq == copy.created_modseq
            and not (self._policy.is_partial and copy.uid_next > 1)
            and (not _has_same_properties(original, copy) or _needs_uid_validity(plan, copy))
        ):
            wanted = _clone(original)
            wanted.role = copy.role
            if copy.attributes:  # An application may have created the mailbox with them.
                wanted.attributes.clear()
                wanted.attributes.update(copy.attributes)
            plan.notes += limit_expiry(wanted, copy if copy.uid_next > 1 else None, self._policy)
            plan.write.append(wanted)
            plan.in_place.add(original.id)

    def _plan_update(self, original: Mailbox, copy: Mailbox) -> None:
        original = _clone(original)
        self._plan.notes += limit_expiry(original, copy, self._policy)
        place = self._get_parent_id(original), original.name, original.role
        # The floor rises with the clock, which is no reason to change a value that has a lead.
        has_lead = copy.uid_validity > self._plan.uid_validity_floor - UID_VALIDITY_LEAD // 2
        if place != (copy.parent_id, copy.name, copy.role):
            self._plan.write.append(original)
        elif not _has_same_properties(original, copy) or (
            not has_lead and _needs_uid_validity(self._plan, copy)
        ):
            self._plan.write.append(original)
            self._plan.in_place.add(original.id)

    def _make_way(self, wanted: Sequence[Mailbox]) -> None:
        """Free the names and roles that other mailboxes need.

        A mailbox that is going to move also starts from the top level, which rules out cycles.
        """
        plan = self._plan
        places = {_get_place(self._get_parent_id(each), each.name) for each in wanted}
        roles = {each.role: plan.ids.get(each.id) for each in wanted if each.role}
        originals = {plan.ids.get(each.id): each for each in wanted}
        names = {each.name for each in (*wanted, *self._current.values()) if not each.parent_id}
        for copy in _sort_parents_first(list(self._current.values())):
            if original := originals.get(copy.id):
                place = self._get_parent_id(original), original.name
                must_move = place != (copy.parent_id, copy.name)
            else:
                is_in_the_way = _get_place(copy.parent_id, copy.name) in places
                # Its parent might otherwise take it beyond the maximum depth.
                must_move = is_in_the_way or copy.parent_id in plan.displace
            if must_move:
                plan.displace[copy.id] = _choose_spare_name(copy.name, names)
                names.add(plan.displace[copy.id])
            if roles.get(copy.role, copy.id) != copy.id:
                plan.clear_roles.append(copy.id)


def limit_expiry(wanted: Mailbox, copy: Mailbox | None, policy: CopyPolicy) -> list[str]:
    """Remove from `wanted` the expiry that a restore must not turn on, and return notes."""
    if policy.is_mirror:
        return []
    if policy.recreates_account and copy is None:
        return describe_expiry(wanted, policy.default_ages, wanted.total_messages)
    return withhold_expiry(wanted, copy, policy.default_ages)


async def apply_plan(target: CopyTarget, plan: MailboxPlan, current: Sequence[Mailbox]) -> None:
    """Apply a plan, except for removing surplus mailboxes, and add the new ids to `plan.ids`."""
    client, copies = target.client, {each.id: each for each in current}
    # Only a mirror is fenced, and it receives its grants when its mailboxes are complete.
    create = client.create_mailbox if target.is_fenced else partial(create_private_mailbox, client)
    for copy_id, name in plan.displace.items():
        await target.write(client.update_mailbox, copy_id, name=name, parent_id="")
    for copy_id in plan.clear_roles:
        await target.write(client.update_mailbox, copy_id, role=MailboxRole.NONE)
    for original in plan.write:
        parent_id, role = plan.ids.get(original.parent_id, ""), MailboxRole(original.role)
        changes: dict[str, Any] = {
            "subscribed": original.subscribed,
            "sort_order": original.sort_order,
            "attributes": original.attributes,
        }
        if original.id in plan.ids:
            copy = copies[plan.ids[original.id]]
            changes["keep_reserved_attributes"] = False
            if original.id not in plan.in_place:
                changes |= {"name": original.name, "parent_id": parent_id}
                changes["role"] = None if copy.id == INBOX_ID else role
        else:
            copy = await target.write(
                create, original.name, parent_id=parent_id, role=role, **changes
            )
            plan.ids[original.id], changes = copy.id, {}
        if original.retention != copy.retention:
            changes["retention"] = original.retention
        if _needs_uid_validity(plan, copy):
            # The store numbers all later mailboxes from this value. It rejects the change below
            # feature level 3, and once mail has arrived.
            plan.uid_validity_floor += 1
            with suppress(errors.FeatureNotEnabledError, errors.MailboxNotEmptyError):
                await target.write(
                    client.update_mailbox, copy.id, uid_validity=plan.uid_validity_floor, **changes
                )
                continue
        if changes:
            await _update(target, copy.id, changes)


async def _update(target: CopyTarget, mailbox_id: str, changes: Mapping[str, Any]) -> None:
    try:
        await target.write(target.client.update_mailbox, mailbox_id, **changes)
    except errors.BadFieldError as error:
        if not changes.get("parent_id"):
            raise
        # The user has just moved the parent below this mailbox, so a new plan is needed.
        raise errors.MailboxNotFoundError(f"the parent mailbox has been moved: {error}") from error


async def remove_surplus(target: CopyTarget, plan: MailboxPlan) -> list[str]:
    """Delete the surplus mailboxes, and return the ids of those that hold other mail."""
    kept = []
    for mailbox_id in plan.surplus:
        try:
            with suppress(errors.MailboxNotFoundError):
                await target.write(target.client.delete_mailbox, mailbox_id)
        except errors.MailboxNotEmptyError, errors.MailboxHasChildrenError:
            kept.append(mailbox_id)
    return kept


def _needs_uid_validity(plan: MailboxPlan, copy: Mailbox) -> bool:
    return copy.uid_next == 1 and copy.uid_validity <= plan.uid_validity_floor


def _has_same_properties(original: Mailbox, copy: Mailbox) -> bool:
    """Return whether two mailboxes have the same properties, apart from name, parent and role."""
    return (
        (original.subscribed, original.sort_order) == (copy.subscribed, copy.sort_order)
        and dict(original.attributes) == dict(copy.attributes)
        and original.retention == copy.retention
    )


def _has_inbox_name(mailbox: Mailbox) -> bool:
    return _get_place(mailbox.parent_id, mailbox.name) == ("", "INBOX")


def _get_place(parent_id: str | None, name: str) -> tuple[str | None, str]:
    """Return a key that is equal for two mailboxes that cannot exist together."""
    return parent_id, "INBOX" if parent_id == "" and name.upper() == "INBOX" else name


def _generate_names(name: str, word: str = "restored") -> Iterator[str]:
    """Yield the name, followed by an endless series of alternatives for when it is in use."""
    yield name
    for number in itertools.count(1):
        suffix = f" ({word})" if number == 1 else f" ({word} {number})"
        max_bytes = limits.MAILBOX_NAME_MAX_BYTES - len(suffix)
        yield name.encode()[:max_bytes].decode(errors="ignore") + suffix


def format_restored_name(name: str) -> str:
    """Return the name under which a mailbox is restored if it must not have its own."""
    return next(itertools.islice(_generate_names(name), 1, None))


def _choose_spare_name(name: str, taken: Container[str]) -> str:
    alternatives = itertools.islice(_generate_names(name, "replaced"), 1, None)
    return next(each for each in alternatives if each not in taken)


def _clone(mailbox: Mailbox) -> Mailbox:
    return Mailbox.FromString(mailbox.SerializeToString())


def _sort_parents_first(mailboxes: Sequence[Mailbox]) -> list[Mailbox]:
    paths = split_paths(mailboxes)
    return sorted(mailboxes, key=lambda each: len(paths[each.id]))
