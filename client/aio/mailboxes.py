"""The methods of AsyncClient for mailboxes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Unpack

from mailraft.client import calls, paths
from mailraft.client.aio.base import Base
from mailraft.client.calls import Mailbox
from mailraft.client.options import (
    MailboxRole,
    ReadArgs,
    WriteArgs,
)
from mailraft.v1 import (
    common_pb2,
    mailbox_pb2,
)


class MailboxCalls(Base):
    """The client methods for mailboxes."""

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
        """Creates a mailbox below `parent_id`, or at the top.

        Raises MailboxExistsError (a sibling of that name), MailboxRoleExistsError,
        MailboxNotFoundError (the parent), LimitReachedError.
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
        reply: mailbox_pb2.CreateMailboxResponse = await self._write(request, args)
        return calls.met(reply.served, reply.mailbox)

    async def get_mailbox(
        self, account_id: str, mailbox: Mailbox, **args: Unpack[ReadArgs]
    ) -> mailbox_pb2.Mailbox:
        """The mailbox with its counts. Raises MailboxNotFoundError."""
        request = mailbox_pb2.GetMailboxRequest(account_id=account_id)
        calls.name_mailbox(request, mailbox)
        reply: mailbox_pb2.GetMailboxResponse = await self._read(request, args)
        return reply.mailbox

    async def get_mailbox_by_path(
        self, account_id: str, names: Sequence[str], **args: Unpack[ReadArgs]
    ) -> mailbox_pb2.Mailbox:
        """The same by its exact names from the top, ["Archive", "2026"], in one call however many
        mailboxes there are. Raises MailboxNotFoundError.
        """
        path = mailbox_pb2.MailboxPath(names=calls.listed(names, "names"))
        request = mailbox_pb2.GetMailboxRequest(account_id=account_id, mailbox_path=path)
        reply: mailbox_pb2.GetMailboxResponse = await self._read(request, args)
        return reply.mailbox

    async def list_mailboxes(
        self, account_id: str, **args: Unpack[ReadArgs]
    ) -> list[mailbox_pb2.Mailbox]:
        """All mailboxes of the account with their counts, by id."""
        found: list[mailbox_pb2.Mailbox] = []
        page_token = ""
        while True:
            request = mailbox_pb2.ListMailboxesRequest(
                account_id=account_id, page_size=calls.MAILBOXES_PAGE, page_token=page_token
            )
            reply: mailbox_pb2.ListMailboxesResponse = await self._read(request, args)
            found += reply.mailboxes
            page_token = reply.next_page_token
            if not page_token:
                return found

    async def find_mailbox(
        self, account_id: str, path: str, **args: Unpack[ReadArgs]
    ) -> mailbox_pb2.Mailbox:
        """The mailbox that people call so: by its path (`Archive/2026`), its id, or its role
        (`trash`), in any case where that leaves no doubt. Reads the list of all mailboxes.

        Raises MailboxNotFoundError; BadFieldError where two would do.
        """
        if calls.role_of(path) is not None:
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
        **args: Unpack[WriteArgs],
    ) -> mailbox_pb2.Mailbox:
        """Renames a mailbox, moves it with its children (parent_id "": to the top), or changes what
        else is given; the rest stays, and so do ids, UIDs and UIDVALIDITY.

        attributes are replaced as a whole. etag: do it only if the mailbox still has this one, else
        EtagMismatchError. Raises MailboxNotFoundError, MailboxExistsError, MailboxRoleExistsError,
        LimitReachedError.

        To take over from another server: uid_validity, while the mailbox has given no UID (else
        MailboxNotEmptyError), and uid_next, which is never lowered. highest_modseq (feature level
        4): the mailbox continues above it, and clients with a lower MODSEQ resynchronize in full.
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
        found_id = await self._mailbox_id(account_id, mailbox_id, args)
        request = calls.update_mailbox(account_id, found_id, values, etag)
        reply: mailbox_pb2.UpdateMailboxResponse = await self._write(request, args)
        return calls.met(reply.served, reply.mailbox)

    async def delete_mailbox(
        self,
        account_id: str,
        mailbox_id: Mailbox,
        *,
        force: bool = False,
        etag: str = "",
        **args: Unpack[WriteArgs],
    ) -> None:
        """Deletes a mailbox; with `force` also one that holds messages, which are expunged unless
        another mailbox has them.

        Raises MailboxNotFoundError, MailboxNotEmptyError, MailboxHasChildrenError,
        EtagMismatchError.
        """
        request = mailbox_pb2.DeleteMailboxRequest(
            account_id=account_id,
            mailbox_id=await self._mailbox_id(account_id, mailbox_id, args),
            force=force,
            etag=etag,
        )
        reply: mailbox_pb2.DeleteMailboxResponse = await self._write(request, args)
        calls.met(reply.served, None)
