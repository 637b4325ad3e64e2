"""The methods of AsyncClient that create, read, update and delete mailboxes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Unpack

from mailraft.client import calls, paths
from mailraft.client.aio.base import ClientBase
from mailraft.client.calls import Mailbox
from mailraft.client.options import MailboxRole, ReadArgs, WriteArgs
from mailraft.v1 import common_pb2, mailbox_pb2
from mailraft.wire import feature_levels


class MailboxCalls(ClientBase):
    """The part of the client API that manages the mailboxes of an account."""

    async def create_mailbox(
        self,
        account_id: str,
        name: str,
        *,
        parent_id: str = "",
        role: MailboxRole = MailboxRole.NONE,
        subscribed: bool = False,
        sort_order: int = 0,
        attributes: Mapping[str, str] | None = None,
        **args: Unpack[WriteArgs],
    ) -> mailbox_pb2.Mailbox:
        """Create a mailbox under `parent_id`, or at the top level, and return it.

        Raises MailboxExistsError if a sibling has the same name, MailboxNotFoundError if the parent
        does not exist, MailboxRoleExistsError, or LimitReachedError.
        """
        mailbox = mailbox_pb2.Mailbox(
            parent_id=parent_id,
            name=name,
            role=common_pb2.MailboxRole.ValueType(role),
            subscribed=subscribed,
            sort_order=sort_order,
            attributes=attributes,
        )
        request = mailbox_pb2.CreateMailboxRequest(account_id=account_id, mailbox=mailbox)
        response: mailbox_pb2.CreateMailboxResponse = await self._write(request, args)
        return calls.require_level_met(response.served, response.mailbox)

    async def get_mailbox(
        self,
        account_id: str,
        mailbox: Mailbox,
        *,
        thread_counts: bool = False,
        **args: Unpack[ReadArgs],
    ) -> mailbox_pb2.Mailbox:
        """Return a mailbox with its message counts, and on request its `thread_counts`.

        Raises MailboxNotFoundError.
        """
        request = mailbox_pb2.GetMailboxRequest(account_id=account_id, thread_counts=thread_counts)
        calls.set_mailbox(request, mailbox)
        response: mailbox_pb2.GetMailboxResponse = await self._read(request, args)
        return response.mailbox

    async def get_mailbox_by_path(
        self, account_id: str, names: Sequence[str], **args: Unpack[ReadArgs]
    ) -> mailbox_pb2.Mailbox:
        """Return the mailbox with an exact path, given as a list such as ["Archive", "2026"].

        This takes one call, regardless of the number of mailboxes. Raises MailboxNotFoundError.
        """
        path = mailbox_pb2.MailboxPath(names=calls.require_list(names, "names"))
        request = mailbox_pb2.GetMailboxRequest(
            account_id=account_id, mailbox_path=path, thread_counts=False
        )
        response: mailbox_pb2.GetMailboxResponse = await self._read(request, args)
        return response.mailbox

    async def list_mailboxes(
        self,
        account_id: str,
        *,
        descendants_of: str = "",
        thread_counts: bool = False,
        **args: Unpack[ReadArgs],
    ) -> list[mailbox_pb2.Mailbox]:
        """Return all mailboxes of an account with their message counts, ordered by id.

        With the id of a mailbox in `descendants_of`, return only the mailboxes below it. A node
        before 0.6.0 returns all mailboxes even then. `thread_counts` sets total_threads and
        unread_threads, which are otherwise 0.
        """
        mailboxes: list[mailbox_pb2.Mailbox] = []
        page_token = ""
        while True:
            request = mailbox_pb2.ListMailboxesRequest(
                account_id=account_id,
                descendants_of=descendants_of,
                thread_counts=thread_counts,
                page_size=calls.MAILBOXES_PAGE,
                page_token=page_token,
            )
            response: mailbox_pb2.ListMailboxesResponse = await self._read(request, args)
            mailboxes += response.mailboxes
            page_token = response.next_page_token
            if not page_token:
                return mailboxes

    async def list_deleted_mailboxes(
        self, account_id: str, **args: Unpack[ReadArgs]
    ) -> list[mailbox_pb2.DeletedMailbox]:
        """Return the mailboxes that were deleted within their undelete window, ordered by id.

        Deletions are recorded from feature level 5.
        """
        mailboxes: list[mailbox_pb2.DeletedMailbox] = []
        page_token = ""
        while True:
            request = mailbox_pb2.ListDeletedMailboxesRequest(
                account_id=account_id, page_size=calls.MAILBOXES_PAGE, page_token=page_token
            )
            response: mailbox_pb2.ListDeletedMailboxesResponse = await self._read(request, args)
            mailboxes += response.mailboxes
            page_token = response.next_page_token
            if not page_token:
                return mailboxes

    async def find_mailbox(
        self, account_id: str, path: str, **args: Unpack[ReadArgs]
    ) -> mailbox_pb2.Mailbox:
        """Return the mailbox that a user means by a path (`Archive/2026`), an id or a role
        (`trash`).

        Case is ignored if the match is unambiguous. This method lists all mailboxes of the account.
        Raises MailboxNotFoundError, or BadFieldError if several mailboxes match.
        """
        if calls.parse_role(path) is not None:
            return await self.get_mailbox(account_id, path, **args)
        return paths.find(await self.list_mailboxes(account_id, **args), path)

    async def update_mailbox(
        self,
        account_id: str,
        mailbox_id: Mailbox,
        *,
        name: str | None = None,
        parent_id: str | None = None,
        role: MailboxRole | None = None,
        subscribed: bool | None = None,
        sort_order: int | None = None,
        retention: mailbox_pb2.Retention | None = None,
        attributes: Mapping[str, str] | None = None,
        uid_validity: int | None = None,
        uid_next: int | None = None,
        highest_modseq: int | None = None,
        etag: str = "",
        keep_reserved_attributes: bool | None = None,
        **args: Unpack[WriteArgs],
    ) -> mailbox_pb2.Mailbox:
        """Update the mailbox fields whose arguments are not None, and return the mailbox.

        `name` renames the mailbox, and `parent_id` moves it with its children ("" means the top
        level). Ids, UIDs and UIDVALIDITY are preserved. `attributes` and
        `keep_reserved_attributes` work as in `update_account`. If `etag` is given and the mailbox
        has a different etag, EtagMismatchError is raised.

        Three arguments support migration from another server. `uid_validity` can be set only before
        the mailbox has assigned a UID; otherwise MailboxNotEmptyError is raised. `uid_next` is
        never lowered. `highest_modseq` (feature level 4) makes the mailbox continue above that
        value, and mail clients with a lower MODSEQ then resynchronize in full.

        Raises MailboxNotFoundError, MailboxExistsError, MailboxRoleExistsError or
        LimitReachedError.
        """
        values = {
            "name": name,
            "parent_id": parent_id,
            "role": None if role is None else int(role),
            "subscribed": subscribed,
            "sort_order": sort_order,
            "retention": retention,
            "attributes": attributes,
            "uid_validity": uid_validity,
            "uid_next": uid_next,
            "highest_modseq": highest_modseq,
        }
        if retention is not None and retention.ignore_default:
            await self._require_feature_level(feature_levels.EXPIRY, args)
        if attributes is not None:
            keep_reserved_attributes = await self._choose_attribute_protection(
                args, etag, requested=keep_reserved_attributes
            )
        resolved_id = await self._resolve_mailbox_id(account_id, mailbox_id, args)
        request = calls.build_update_mailbox_request(account_id, resolved_id, values, etag)
        if keep_reserved_attributes is not None:
            request.keep_reserved_attributes = keep_reserved_attributes
        response: mailbox_pb2.UpdateMailboxResponse = await self._write(request, args)
        return calls.require_level_met(response.served, response.mailbox)

    async def delete_mailbox(
        self,
        account_id: str,
        mailbox_id: Mailbox,
        *,
        force: bool = False,
        etag: str = "",
        **args: Unpack[WriteArgs],
    ) -> None:
        """Delete a mailbox.

        A mailbox that contains messages requires `force`.

        With `force`, the messages are expunged unless they are also in another mailbox. Raises
        MailboxNotFoundError, MailboxNotEmptyError, MailboxHasChildrenError or EtagMismatchError.
        """
        request = mailbox_pb2.DeleteMailboxRequest(
            account_id=account_id,
            mailbox_id=await self._resolve_mailbox_id(account_id, mailbox_id, args),
            force=force,
            etag=etag,
        )
        response: mailbox_pb2.DeleteMailboxResponse = await self._write(request, args)
        calls.require_level_met(response.served, None)
