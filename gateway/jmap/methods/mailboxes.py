"""Reads and queries the data type Mailbox (RFC 8621 sections 2.1 to 2.4)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from itertools import repeat
from operator import itemgetter
from types import MappingProxyType
from typing import Final

from mailraft.accounts.shares.received import SharedAccount
from mailraft.client.paths import SEPARATOR
from mailraft.gateway.jmap.core.errors import MethodError
from mailraft.gateway.jmap.core.history import PAGES_MAX, ChangedIds, TypeHistory
from mailraft.gateway.jmap.core.queries import ListedType, ObjectTest, unsupported_condition
from mailraft.gateway.jmap.core.reading import LoggedType
from mailraft.gateway.jmap.core.values import JsonMembers, JsonObject, hash_json
from mailraft.gateway.jmap.methods.email_ids import list_mailbox_ids, read_messages
from mailraft.gateway.jmap.methods.threads import ThreadType
from mailraft.mime.collation import collation_key
from mailraft.v1 import change_pb2, common_pb2, mailbox_pb2
from mailraft.wire.limits import PAGE_SIZE_MAX

ROLES: Final = {
    name.removeprefix("MAILBOX_ROLE_").lower(): role
    for name, role in common_pb2.MailboxRole.items()
    if role
}
_ROLE_NAMES: Final = {role: name for name, role in ROLES.items()}
_COUNTS: Final = ("totalEmails", "unreadEmails", "totalThreads", "unreadThreads")
_RIGHTS: Final = {
    "mayReadItems": "lr",
    "mayAddItems": "i",
    "mayRemoveItems": "te",
    "maySetSeen": "s",
    "maySetKeywords": "w",
    "mayCreateChild": "k",
    "mayRename": "x",
    "mayDelete": "x",
    "maySubmit": "p",
}
_TRACED_THREADS_MAX: Final = 100


class MailboxType(LoggedType, ListedType):
    """The Mailboxes of an account."""

    query_properties = ("id", "name", "parentId", "role", "sortOrder", "isSubscribed")
    properties = (*query_properties, *_COUNTS, "myRights")
    ignored_properties = ("namespace", "rights")  # Twake Mail expects Apache James.
    sort_keys = MappingProxyType(
        {"sortOrder": itemgetter("sortOrder"), "name": lambda each: collation_key(each["name"])}
    )
    share: SharedAccount | None = None  # A delegate's subscriptions are in the own account.

    async def open_history(self) -> TypeHistory:
        digest = ""
        if (delegate := self.account.delegate) is not None:
            self.share = await self.call.context.user.shares.find_owner(self.account.name)
            unsubscribed = sorted(self.share.view.unsubscribed) if self.share else []
            groups = [each.name for each in delegate.groups]
            digest = hash_json([self.account.entry.rights, groups, unsubscribed])
        return TypeHistory(self.account, common_pb2.OBJECT_TYPE_MAILBOX, digest=digest)

    async def read(
        self, ids: Sequence[str] | None, properties: Sequence[str]
    ) -> tuple[str, list[JsonObject]]:
        history = await self.open_history()
        needs_index = not set(_COUNTS[1:]).isdisjoint(properties)
        request = mailbox_pb2.ListMailboxesRequest(
            page_size=PAGE_SIZE_MAX, thread_counts=needs_index, hide_deleted=needs_index
        )
        token = ""
        mailboxes: list[JsonObject] = []
        async for page in self.account.read_pages(request):
            token = token or page.state
            counts = page.unread_messages or repeat(0)
            for mailbox, unread_messages in zip(page.mailboxes, counts, strict=False):
                await self.call.pacer.checkpoint()
                mailboxes.append(self.describe(mailbox, unread_messages))
        return history.format_state(token), mailboxes

    def describe(self, mailbox: mailbox_pb2.Mailbox, unread_messages: int = 0) -> JsonObject:
        """Return all properties of a mailbox."""
        rights = self.account.get_rights(mailbox)
        if mailbox.role == common_pb2.MAILBOX_ROLE_INBOX:
            rights -= {"x"}  # IMAP requires its name.
        is_subscribed = mailbox.subscribed
        if self.share is not None:
            is_subscribed = self.share.is_subscribed(get_shared_path(mailbox))
        return {
            "id": mailbox.id,
            "name": mailbox.name,
            "parentId": mailbox.parent_id or None,
            "role": _ROLE_NAMES.get(mailbox.role),
            "sortOrder": mailbox.sort_order,
            "isSubscribed": is_subscribed,
            "totalEmails": mailbox.total_messages - mailbox.deleted_messages,
            "unreadEmails": unread_messages,
            "totalThreads": mailbox.total_threads,
            "unreadThreads": mailbox.unread_threads,
            "myRights": {name: rights.issuperset(needed) for name, needed in _RIGHTS.items()},
        }

    async def list_changes(self, state: str, page_size: int) -> ChangedIds:
        page, threads = await self._read_changes(state, page_size, include_threads=True)
        # The log omits the mailboxes whose unreadThreads has changed through a message elsewhere.
        if len(threads) > _TRACED_THREADS_MAX or await self._may_have_moved_trash(page):
            related = await self._list_nonempty()
        else:
            related = await self._find_mailboxes_of(threads)
        if unlisted := related.difference(page.ids):
            page.updated += await self._omit_later_changes(unlisted, page.new_state)
        return page

    async def list_query_changes(self, state: str) -> ChangedIds:
        page, _ = await self._read_changes(state, PAGE_SIZE_MAX, include_threads=False)
        if page.extras["updatedProperties"]:
            page.updated.clear()
        return page

    def compile_condition(self, condition: JsonMembers, name: str) -> ObjectTest:
        match name:
            case "parentId" | "role":
                given = condition.get(name, str)
                wanted = given and self.call.context.resolve_id(given)
                return lambda each: each[name] == wanted
            case "name":
                text = condition.require(name, str).casefold()
                return lambda each: text in each[name].casefold()
            case "hasAnyRole" | "isSubscribed":
                flag = condition.require(name, bool)
                return lambda each: bool(each["role" if name == "hasAnyRole" else name]) == flag
            case _:
                raise unsupported_condition(name)

    def arrange(self, ordered: list[JsonObject], matches: set[str]) -> list[str]:
        tree = sort_as_tree(ordered)
        if self.call.arguments.get_flag("filterAsTree"):
            excluded = {each["id"] for each in tree} - matches
            matches = matches - self.find_dependents(tree, excluded)
        is_tree = self.call.arguments.get_flag("sortAsTree")
        return super().arrange(tree if is_tree else ordered, matches)

    def find_dependents(self, objects: list[JsonObject], changed: set[str]) -> set[str]:
        descendants: set[str] = set()
        for each in sort_as_tree(objects):
            if each["parentId"] in changed or each["parentId"] in descendants:
                descendants.add(each["id"])
        return descendants

    async def _read_changes(
        self, state: str, page_size: int, *, include_threads: bool
    ) -> tuple[ChangedIds, set[str]]:
        """Return the logged changes, and the threads whose messages have changed with them."""
        history = await self.open_history()
        request = change_pb2.ListChangesRequest(
            since_state=await history.parse_state(state),
            types=[common_pb2.OBJECT_TYPE_MAILBOX],
            page_size=page_size,
            include_threads=include_threads,
            hide_deleted=True,
        )
        if include_threads:
            request.types.extend((common_pb2.OBJECT_TYPE_MESSAGE, common_pb2.OBJECT_TYPE_THREAD))
        response = await self.account.read(request)
        page = history.convert_page(response)
        # The store does not tell a change of rights from a change of counts.
        has_only_counts = not self.account.delegate and any(e.only_counts for e in response.changes)
        page.extras["updatedProperties"] = list(_COUNTS) if has_only_counts else None
        threads = {each.new_thread_id or each.old_thread_id for each in response.message_threads}
        # A message that has come and gone is not listed, but it can have merged threads, and the
        # client can have read counts that include it.
        for changes in response.changes:
            if changes.type == common_pb2.OBJECT_TYPE_THREAD:
                threads.update(changes.updated)
        return page, threads

    async def _omit_later_changes(self, ids: set[str], state: str) -> list[str]:
        """Return the IDs that no page after a state lists, so that none precedes its creation."""
        for _ in range(PAGES_MAX):
            later, _threads = await self._read_changes(state, PAGE_SIZE_MAX, include_threads=False)
            ids = ids.difference(later.ids)
            if not ids or not later.has_more:
                return sorted(ids)
            state = later.new_state
        raise MethodError("cannotCalculateChanges", "the account has changed too much")

    async def _may_have_moved_trash(self, page: ChangedIds) -> bool:
        has_new_properties = page.updated and not page.extras["updatedProperties"]
        if not (page.created or page.destroyed or has_new_properties):
            return False
        _, mailboxes = await self.read(None, ())
        changed = page.ids
        return all(each["id"] in changed for each in mailboxes if each["role"] == "trash")

    async def _list_nonempty(self) -> set[str]:
        _, mailboxes = await self.read(None, ())
        return {each["id"] for each in mailboxes if each["totalEmails"]}

    async def _find_mailboxes_of(self, thread_ids: set[str]) -> set[str]:
        if not thread_ids:
            return set()
        _, threads = await ThreadType(self.call).read(sorted(thread_ids), ())
        email_ids = [each for thread in threads for each in thread["emailIds"]]
        if len(email_ids) > PAGE_SIZE_MAX:
            return await self._list_nonempty()
        _, messages = await read_messages(self.account, email_ids)
        return {each for message in messages.values() for each in list_mailbox_ids(message)}


def get_shared_path(mailbox: mailbox_pb2.Mailbox) -> str:
    """Return the path of a mailbox that a delegate has read."""
    return SEPARATOR.join([*mailbox.parent_path, mailbox.name])


def sort_as_tree(mailboxes: list[JsonObject]) -> list[JsonObject]:
    """Return mailboxes with each one before its descendants. Siblings keep their order."""
    children = defaultdict(list)
    for each in reversed(mailboxes):
        children[each["parentId"]].append(each)
    pending = children[None]
    ordered = []
    while pending:
        ordered.append(pending.pop())
        pending += children[ordered[-1]["id"]]
    return ordered
