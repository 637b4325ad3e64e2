"""Determines which mailboxes and messages an undelete restores, without changing anything."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from mailraft.accounts.restored_expiry import describe_expiry, withhold_expiry
from mailraft.accounts.undelete.tree import MailboxPath, RecoverableTree, format_path
from mailraft.client import AsyncClient, Consistency
from mailraft.common.errors import SettingsError
from mailraft.v1 import account_pb2, common_pb2, mailbox_pb2, message_pb2, message_service_pb2
from mailraft.wire import errors, expiry, feature_levels, tokens

# All planned messages are in memory, so only the beginning of each subject is kept.
SUBJECT_MAX_CHARS: Final = 200
PAGE_SIZE: Final = 250
SELECTION_PAGES_MAX: Final = 40
# A page waits until the store has emptied a large mailbox that was deleted a moment ago.
PAGE_DEADLINE_S: Final = 300.0


class PlannedMessage(NamedTuple):
    """An expunged message, and the mailboxes to which it returns.

    `position` is the number of its former mailbox and its UID there. With `is_redirected`, a
    destination replaces a deleted mailbox, so the store cannot find it by itself.
    """

    position: tuple[int, int]
    id: str
    destinations: tuple[MailboxPath, ...]
    is_redirected: bool
    subject: str
    size_bytes: int
    internal_time_ms: int


@dataclass(slots=True)
class UndeletePlan:
    """The mailboxes that an undelete creates, and its messages in their original order.

    `missing` holds the properties of each mailbox to create, parents first. `existing` holds the
    ids of the account's current mailboxes. `substitutes` are those of them that receive the mail of
    a deleted mailbox.
    """

    account: account_pb2.Account
    existing: dict[MailboxPath, str]
    missing: dict[MailboxPath, mailbox_pb2.Mailbox] = field(default_factory=dict)
    messages: list[PlannedMessage] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    ignores_quota: bool = False
    substitutes: set[MailboxPath] = field(default_factory=set)

    def count_messages(self) -> dict[MailboxPath, int]:
        """Return the number of messages for each mailbox that is created or filled, by path."""
        counts = Counter(path for each in self.messages for path in each.destinations)
        return {path: counts[path] for path in sorted({*self.missing, *counts})}


async def plan_undelete(
    client: AsyncClient,
    account_id: str,
    *,
    mailbox: str = "",
    since_ms: int | None = None,
    ignore_quota: bool = False,
    max_messages: int | None = None,
    within: Collection[str] | None = None,
) -> UndeletePlan:
    """Plan the undelete of a mailbox with its descendants, or of all mailboxes.

    With `since_ms`, all messages that were expunged at or after that time are restored. Without it,
    deleted mailboxes get the messages that they had when they were deleted. Raises OverQuotaError
    if the messages do not fit, unless `ignore_quota` is set and the cluster supports that. Raises
    UnimplementedError if a server is older than 0.6.0, and LimitReachedError if there are more
    than `max_messages`. `within` restricts the undelete to the messages of some existing mailboxes.
    """
    if since_ms is None and not mailbox:
        raise SettingsError(
            "neither a time nor a mailbox was specified", "add --since or --mailbox"
        )
    plan, tree = await _begin_plan(client, account_id)
    plan.ignores_quota = ignore_quota
    client = client.for_incarnation(account_id, plan.account.incarnation)
    selected = tree.select(mailbox, since_ms or 0) if mailbox else set()
    planner = _Planner(plan, tree, selected)
    async for expunged in _list_messages(client, account_id, tree, selected, since_ms):
        if is_within(expunged.message, within):
            planner.add_message(expunged)
        if max_messages is not None and len(planner) > max_messages:
            raise errors.LimitReachedError(
                f"nothing was restored, because there are more than {max_messages:,} messages; "
                "choose fewer, or ask an administrator to restore them"
            )
    planner.finish()
    planner.report_absent_messages()
    planner.limit_expiry(expiry.get_default_ages((await client.cluster_map()).policy))
    if mailbox and not plan.messages and not plan.missing:
        others = {format_path(tree.paths[key]) for key in tree.list_namesakes(mailbox)}
        others -= {format_path(tree.paths[key]) for key in selected & tree.paths.keys()}
        plan.warnings += [
            f"a deleted mailbox has a similar name: {each}" for each in sorted(others)
        ]
        if since_ms is None and not selected & tree.deleted.keys():
            plan.warnings.append(f"{mailbox} was not deleted; to restore its messages, add --since")
    await _check_quota(client, plan, ignore_quota=ignore_quota)
    return plan


async def plan_undelete_by_id(
    client: AsyncClient,
    account_id: str,
    message_ids: Sequence[str],
    *,
    cursor: str = "",
    within: Collection[str] | None = None,
) -> UndeletePlan:
    """Plan the undelete of some messages, and of their deleted mailboxes without other messages.

    Only a listing names the former mailboxes of a message, so `cursor` must be that of the page
    from which the messages were chosen. Raises LimitReachedError if they are far from that page.
    """
    plan, tree = await _begin_plan(client, account_id)
    client = client.for_incarnation(account_id, plan.account.incarnation)
    planner = _Planner(plan, tree, set())
    preview = await client.undelete_messages(account_id, message_ids, validate_only=True)
    wanted = {each.id for each in preview.messages}
    for _ in range(SELECTION_PAGES_MAX):
        page = await client.list_expunged_page(account_id, page_size=PAGE_SIZE, page_token=cursor)
        for expunged in page.messages:
            if expunged.message.id in wanted and is_within(expunged.message, within):
                planner.add_message(expunged)
            wanted.discard(expunged.message.id)
        cursor = page.next_page_token
        if not wanted or not cursor:
            break
    if wanted:
        raise errors.LimitReachedError(
            "nothing was restored, because the list has changed; find and select the messages again"
        )
    planner.finish()
    planner.limit_expiry(expiry.get_default_ages((await client.cluster_map()).policy))
    if len(plan.messages) < len(set(message_ids)):
        plan.warnings.append("the others were already restored or have expired")
    await _check_quota(client, plan, ignore_quota=False)
    return plan


def is_within(message: message_pb2.Message, mailbox_ids: Collection[str] | None) -> bool:
    """Return whether an expunged message was only in these mailboxes. None stands for all."""
    return mailbox_ids is None or all(
        each.mailbox_id in mailbox_ids for each in message.memberships
    )


async def _begin_plan(client: AsyncClient, account_id: str) -> tuple[UndeletePlan, RecoverableTree]:
    account = await client.get_account(account_id, consistency=Consistency.LINEARIZABLE)
    client = client.for_incarnation(account_id, account.incarnation)
    existing = await client.list_mailboxes(account_id)
    tree = RecoverableTree(existing, await client.list_deleted_mailboxes(account_id))
    return UndeletePlan(account, {tree.paths[key]: key for key in tree.existing}), tree


async def _list_messages(
    client: AsyncClient,
    account_id: str,
    tree: RecoverableTree,
    selected: Collection[str],
    since_ms: int | None,
) -> AsyncIterator[message_service_pb2.ExpungedMessage]:
    """Yield the messages of the selected mailboxes, or of all. A message can occur repeatedly."""
    for mailbox_id in sorted(selected) or [""]:
        first_modseq = 0
        if since_ms is None:
            if mailbox_id in tree.existing:
                continue
            if mailbox_id in tree.deleted:
                first_modseq = tree.deleted[mailbox_id].deleted_modseq
        selector = message_service_pb2.ExpungedSince(mailbox_id=mailbox_id, from_ms=since_ms or 0)
        listing = client.list_expunged_messages(
            account_id, selector, page_size=PAGE_SIZE, deadline_s=PAGE_DEADLINE_S
        )
        async for expunged in listing:
            if expunged.expunged_modseq >= first_modseq:
                yield expunged


class _Planner:
    """Fills in a plan. If `selected` is empty, all mailboxes are restored."""

    def __init__(self, plan: UndeletePlan, tree: RecoverableTree, selected: set[str]) -> None:
        self._plan, self._tree, self._selected = plan, tree, selected
        self._messages: dict[str, PlannedMessage] = {}
        self._restored_ids = selected & tree.deleted.keys()
        self._found_at_deletion: Counter[str] = Counter()
        self._without_mailbox = 0
        self._inbox = next(
            tree.paths[key]
            for key, each in tree.existing.items()
            if each.role == common_pb2.MAILBOX_ROLE_INBOX
        )

    def __len__(self) -> int:
        return len(self._messages)

    def add_message(self, expunged: message_service_pb2.ExpungedMessage) -> None:
        message, tree = expunged.message, self._tree
        if message.id in self._messages:
            return
        chosen = [each for each in message.memberships if self._is_selected(each.mailbox_id)]
        replaced = [each.mailbox_id for each in chosen if each.mailbox_id in tree.deleted]
        for key in replaced:
            self._restored_ids.add(key)
            was_present = expunged.expunged_modseq >= tree.deleted[key].deleted_modseq
            self._found_at_deletion[key] += was_present
        kept = [each.mailbox_id for each in message.memberships if each.mailbox_id in tree.existing]
        destinations = tuple(dict.fromkeys(tree.paths[key] for key in (*replaced, *kept)))
        self._without_mailbox += not destinations
        substitutes = [tree.paths[key] for key in replaced] if destinations else [self._inbox]
        self._plan.substitutes.update(each for each in substitutes if each in self._plan.existing)
        first = min(chosen, key=lambda each: each.mailbox_id not in replaced)
        self._messages[message.id] = PlannedMessage(
            (tokens.parse_mailbox_id(first.mailbox_id), first.uid),
            message.id,
            destinations or (self._inbox,),
            bool(replaced),
            message.derived.envelope.subject[:SUBJECT_MAX_CHARS],
            message.size_bytes,
            message.internal_time_ms,
        )

    def finish(self) -> None:
        plan, tree = self._plan, self._tree
        plan.messages = sorted(self._messages.values())
        # Of several deleted mailboxes with one path, the last one provides the properties.
        properties = {tree.paths[key]: each.mailbox for key, each in reversed(tree.deleted.items())}
        needed = {
            tree.paths[key][:length]
            for key in self._restored_ids
            for length in range(1, len(tree.paths[key]) + 1)
        }
        for path in sorted(needed - plan.existing.keys()):
            plan.missing[path] = properties.get(path, mailbox_pb2.Mailbox(subscribed=True))
        if self._without_mailbox:
            plan.warnings.append(
                f"{self._without_mailbox} messages go to {format_path(self._inbox)}, because the "
                "name of their deleted mailbox was not recorded"
            )

    def report_absent_messages(self) -> None:
        plan = self._plan
        tree = self._tree
        for key in sorted(self._restored_ids, key=tree.paths.__getitem__):
            total = tree.deleted[key].mailbox.total_messages
            if (absent := total - self._found_at_deletion[key]) > 0:
                plan.warnings.append(
                    f"{absent} of the {total} messages of {format_path(tree.paths[key])} cannot be "
                    "undeleted: they were already restored, remained in another mailbox, or were "
                    "purged because the account's expunged mail exceeded its quota"
                )

    def limit_expiry(self, default_ages: Mapping[int, int]) -> None:
        """Leave the new mailboxes without an age, and warn of the existing ones that have one."""
        plan = self._plan
        used_roles = {each.role for each in self._tree.existing.values()}
        for path, added in plan.count_messages().items():
            messages = added
            if (mailbox := plan.missing.get(path)) is None:
                mailbox = self._tree.existing[plan.existing[path]]
                messages += mailbox.total_messages
            else:
                if mailbox.role in used_roles:
                    mailbox.ClearField("role")
                plan.warnings += withhold_expiry(mailbox, None, default_ages)
            plan.warnings += describe_expiry(mailbox, default_ages, messages)

    def _is_selected(self, mailbox_id: str) -> bool:
        return not self._selected or mailbox_id in self._selected


async def _check_quota(client: AsyncClient, plan: UndeletePlan, *, ignore_quota: bool) -> None:
    """Check the quota for all messages together, so that no mailbox is restored in part."""
    quota, usage = plan.account.quota, plan.account.usage
    size_bytes = usage.bytes + sum(each.size_bytes for each in plan.messages)
    messages = usage.messages + len(plan.messages)
    if plan.messages and 0 < quota.max_bytes < size_bytes:
        excess = f"{size_bytes} bytes, and its quota is {quota.max_bytes}"
    elif plan.messages and 0 < quota.max_messages < messages:
        excess = f"{messages} messages, and its quota is {quota.max_messages}"
    else:
        return
    problem = f"with the restored messages, {plan.account.account_id} has {excess}"
    if (
        not ignore_quota
        or (await client.capabilities()).feature_level < feature_levels.IGNORE_QUOTA
    ):
        raise errors.OverQuotaError(f"nothing was restored: {problem}")
    plan.warnings.append(f"{problem}; it receives no new mail until it is below the quota")
