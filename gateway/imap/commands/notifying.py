"""The NOTIFY command, which sends events of any mailbox between commands (RFC 5465)."""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial
from itertools import accumulate
from typing import TYPE_CHECKING

from mailraft.client.paths import SEPARATOR
from mailraft.common.pacing import iterate_paced
from mailraft.gateway.imap.commands.fetching import send_new_message_data
from mailraft.gateway.imap.commands.mailboxes import send_list, send_status
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.sharing.monitor import MailboxMonitor
from mailraft.gateway.imap.sharing.tree import VisibleMailboxes
from mailraft.gateway.mailboxes import folders, uids
from mailraft.v1 import mailbox_pb2

if TYPE_CHECKING:
    from mailraft.gateway.imap.connection import Handler, ImapConnection


async def _handle_notify(connection: ImapConnection, command: c.NotifyCommand) -> str:
    if not command.groups:
        connection.set_notifier(None)
        return "Notifications disabled"
    monitor = MailboxMonitor(connection, partial(_concerns_prefix, command.groups))
    with ExitStack() as on_failure:
        on_failure.callback(monitor.close)
        notifier = _MailboxNotifier(connection, command.groups, monitor, await monitor.read())
        await notifier.send_initial_state(command.status)
        on_failure.pop_all()
    connection.set_notifier(notifier)
    return "Notifications enabled"


def _concerns_prefix(groups: tuple[c.EventGroup, ...], prefix: str) -> bool:
    """Return whether events may be requested for the shared mailboxes that have a name prefix."""
    return any(
        group.kind == "SUBSCRIBED"
        or any(
            each.startswith(prefix) or prefix.startswith(each + SEPARATOR) for each in group.names
        )
        for group in groups
    )


class _EventFilter:
    """Determines which events the client has requested for a mailbox that is not selected."""

    def __init__(self, groups: tuple[c.EventGroup, ...], current: folders.MailboxTree) -> None:
        self._groups = [(group, frozenset(map(current.resolve, group.names))) for group in groups]

    def events(self, path: str, subscribed: bool, is_shared: bool) -> frozenset[str]:
        """Return the events requested for a mailbox by all matching event groups.

        Groups after the first matching one that specifies NONE are ignored.
        """
        lineage = list(accumulate(path.split(SEPARATOR), lambda a, b: a + SEPARATOR + b))
        requested: frozenset[str] = frozenset()
        for group, names in self._groups:
            if (
                # Mail can be delivered to any personal mailbox.
                (group.kind in ("PERSONAL", "INBOXES") and not is_shared)
                or (group.kind == "SUBSCRIBED" and subscribed)
                or path in names
                or (group.kind == "SUBTREE" and not names.isdisjoint(lineage))
            ):
                if not group.events:
                    break
                requested |= group.events
        return requested


class _MailboxNotifier:
    """Sends NOTIFY events by comparing all mailboxes of a user with their previous state."""

    def __init__(
        self,
        connection: ImapConnection,
        groups: tuple[c.EventGroup, ...],
        monitor: MailboxMonitor,
        current: VisibleMailboxes,
    ) -> None:
        self._connection, self._monitor = connection, monitor
        self._filter = _EventFilter(groups, current.tree)
        self._visible = self._previous = current
        self._selected_group = next(
            (group for group in groups if group.kind.startswith("SELECTED")), None
        )

    @property
    def _folders(self) -> folders.MailboxTree:
        return self._visible.tree

    def close(self) -> None:
        self._monitor.close()

    async def send_initial_state(self, with_status: bool) -> None:
        """Report the monitored mailboxes that are not readable, and on request all others."""
        async for path, mailbox in iterate_paced(self._folders.by_path.items()):
            if not _is_readable(mailbox) and self._get_events(path, mailbox.subscribed):
                await self._send_list(path)
            elif with_status:
                await self._send_status(path, self._get_events(path, mailbox.subscribed))

    async def send_events(self, idling: bool) -> None:
        connection, group = self._connection, self._selected_group
        if connection.selected is not None and group is not None and group.events:
            await connection.send_updates(
                expunges=idling or group.kind == "SELECTED",
                flag_changes="FLAGCHANGE" in group.events,
            )
        self._previous, self._visible = self._visible, await self._monitor.read()
        before = self._previous.tree
        await self._send_name_events(before)
        await self._send_subscription_events(before)
        await self._send_message_events(before)
        self._previous = self._visible  # This frees the old state.

    async def send_new_messages(self, arrived: uids.Ranges) -> None:
        if self._selected_group is not None and self._selected_group.items:
            await send_new_message_data(self._connection, self._selected_group.items, arrived)

    async def _send_name_events(self, before: folders.MailboxTree) -> None:
        """Send LIST responses for created, deleted and renamed mailboxes (RFC 5465 section 5.4)."""
        old_paths = {
            old_mailbox.id: path
            async for path, old_mailbox in iterate_paced(before.by_path.items())
        }
        new_paths = {
            old_mailbox.id: path
            async for path, old_mailbox in iterate_paced(self._folders.by_path.items())
        }
        parents: dict[str, None] = {}
        async for mailbox_id in iterate_paced(old_paths | new_paths):
            old, new = old_paths.get(mailbox_id, ""), new_paths.get(mailbox_id, "")
            if old == new or not (
                self._is_requested("MAILBOXNAME", old, before)
                or self._is_requested("MAILBOXNAME", new)
            ):
                continue
            if not (old and new):
                await self._send_list(old or new)
                parents[(old or new).rpartition(SEPARATOR)[0]] = None
                continue
            old_mailbox, new_mailbox = before.by_path[old], self._folders.by_path[new]
            parent = old.rpartition(SEPARATOR)[0]
            follows_parent = (old_mailbox.name, old_mailbox.parent_id) == (
                new_mailbox.name,
                new_mailbox.parent_id,
            )
            if not (follows_parent and self._is_requested("MAILBOXNAME", parent, before)):
                await self._send_list(new, old_path=old)
        async for parent in iterate_paced(parents):
            if parent in before.by_path and (mailbox := self._folders.by_path.get(parent)):
                has_children = mailbox.id in self._folders.parent_ids
                await self._send_list(
                    parent, "\\HasChildren" if has_children else "\\HasNoChildren"
                )

    async def _send_subscription_events(self, before: folders.MailboxTree) -> None:
        """Send LIST responses for names whose subscription has changed (RFC 5465 section 5.5)."""
        async for path in iterate_paced(sorted(before.subscribed ^ self._folders.subscribed)):
            if "SUBSCRIPTIONCHANGE" in self._get_events(path, subscribed=True):
                await self._send_list(path)

    async def _send_message_events(self, before: folders.MailboxTree) -> None:
        """Send STATUS for the changed mailboxes that are not selected (RFC 5465 sections
        5.1-5.3).
        """
        previous = {
            old_mailbox.id: old_mailbox
            async for old_mailbox in iterate_paced(before.by_path.values())
        }
        async for path, new_mailbox in iterate_paced(self._folders.by_path.items()):
            empty = mailbox_pb2.Mailbox(
                uid_next=1,
                uid_validity=new_mailbox.uid_validity,
                highest_modseq=new_mailbox.highest_modseq,
            )
            old = previous.get(new_mailbox.id, empty)
            # A listed mailbox has lost or regained the right r (RFC 5465 section 5.9).
            has_new_access = old is not empty and _is_readable(old) != _is_readable(new_mailbox)
            if has_new_access and self._get_events(path, new_mailbox.subscribed):
                await self._send_list(path)
            arrived = new_mailbox.uid_next - old.uid_next
            occurred = {
                "MESSAGENEW": arrived > 0,
                "MESSAGEEXPUNGE": new_mailbox.total_messages < old.total_messages + arrived,
                "FLAGCHANGE": new_mailbox.highest_modseq != old.highest_modseq
                or new_mailbox.uid_validity != old.uid_validity,
            }
            if events := frozenset(event for event, holds in occurred.items() if holds):
                requested = self._get_events(path, new_mailbox.subscribed)
                await self._send_status(path, events & requested)

    def _get_events(self, path: str, subscribed: bool) -> frozenset[str]:
        is_shared = self._visible.is_shared(path) or self._previous.is_shared(path)
        return self._filter.events(path, subscribed, is_shared)

    def _is_requested(
        self, event: str, path: str, snapshot: folders.MailboxTree | None = None
    ) -> bool:
        mailbox = (snapshot or self._folders).by_path.get(path)
        return mailbox is not None and event in self._get_events(path, mailbox.subscribed)

    async def _send_list(self, path: str, *attributes: str, old_path: str = "") -> None:
        mailbox = self._folders.by_path.get(path)
        if mailbox is None:
            attributes += ("\\NonExistent",)
        elif not _is_readable(mailbox):
            attributes += ("\\NoAccess",)
        if path in self._folders.subscribed:
            attributes += ("\\Subscribed",)
        if mailbox is not None and (use := folders.get_special_use(mailbox)):
            attributes += (use,)
        send_list(self._connection, path, attributes, old_path=old_path)
        await self._connection.out.drain()

    async def _send_status(self, path: str, events: frozenset[str]) -> None:
        connection, (owner, mailbox) = self._connection, self._visible.get_source(path)
        items: tuple[str, ...] = ()
        if events & {"MESSAGENEW", "MESSAGEEXPUNGE"}:
            items += ("MESSAGES", "UIDNEXT", "UIDVALIDITY")
            if "CONDSTORE" in connection.enabled:
                items += ("HIGHESTMODSEQ",)
        if "FLAGCHANGE" in events:
            items += ("UIDVALIDITY", "UNSEEN", "HIGHESTMODSEQ")
        if items and _is_readable(mailbox) and not connection.has_selected(owner, mailbox.id):
            await send_status(connection, owner, path, mailbox, items)
            await connection.out.drain()


def _is_readable(mailbox: mailbox_pb2.Mailbox) -> bool:
    return not mailbox.my_rights or "r" in mailbox.my_rights  # An owner's rights are not reported.


HANDLERS: dict[type, Handler] = {c.NotifyCommand: _handle_notify}
