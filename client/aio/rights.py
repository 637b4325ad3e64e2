"""The methods of AsyncClient that change and list access rights."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Unpack

from mailraft.client import calls
from mailraft.client.aio.base import ClientBase
from mailraft.client.calls import Mailbox
from mailraft.client.options import ReadArgs, WriteArgs
from mailraft.v1 import common_pb2
from mailraft.v1 import rights_pb2 as pb
from mailraft.wire import feature_levels, limits


class RightsCalls(ClientBase):
    """The part of the client API that decides who may use the mailboxes of an account."""

    async def set_rights(
        self,
        account_id: str,
        changes: Sequence[pb.Grant | pb.RightsChange],
        **args: Unpack[WriteArgs],
    ) -> str:
        """Apply up to 1,000 changes of rights atomically, and return the account's new state.

        A Grant replaces the grantee's rights in its mailbox, so an empty one revokes them. A
        RightsChange can also add or remove single rights.

        Raises MailboxNotFoundError, RightsMissingError, LimitReachedError or
        FeatureNotEnabledError.
        """
        await self._require_feature_level(feature_levels.SHARING, args)
        request = pb.SetRightsRequest(account_id=account_id)
        for each in changes:
            request.changes.append(
                pb.RightsChange(grant=each) if isinstance(each, pb.Grant) else each
            )
        response: pb.SetRightsResponse = await self._write(request, args)
        return calls.require_level_met(response.served, response.state)

    async def list_rights(
        self,
        account_id: str,
        mailbox: Mailbox = "",
        *,
        grantee: common_pb2.Grantee | None = None,
        account_wide_only: bool = False,
        **args: Unpack[ReadArgs],
    ) -> list[pb.Grant]:
        """Return all grants of an account, or those for one mailbox and for the whole account.

        `grantee` selects the grants to one kind and name, of any incarnation. There are no grants
        below feature level 5. Raises MailboxNotFoundError or RightsMissingError.
        """
        if await self._find_feature_level(feature_levels.SHARING, args) < feature_levels.SHARING:
            return []
        mailbox_id = await self._resolve_mailbox_id(account_id, mailbox, args)
        grants: list[pb.Grant] = []
        page_token = ""
        while True:
            request = pb.ListRightsRequest(
                account_id=account_id,
                mailbox_id=mailbox_id,
                grantee=grantee,
                account_wide_only=account_wide_only,
                page_size=limits.PAGE_SIZE_MAX,
                page_token=page_token,
            )
            response: pb.ListRightsResponse = await self._read(request, args)
            grants += response.grants
            page_token = response.next_page_token
            if not page_token:
                return grants

    async def get_my_rights(
        self, account_id: str, mailbox: Mailbox = "", **args: Unpack[ReadArgs]
    ) -> pb.GetMyRightsResponse:
        """Return the rights of this view's principal in a mailbox, or in the whole account.

        Raises MailboxNotFoundError if the mailbox is missing or hidden.
        """
        mailbox_id = await self._resolve_mailbox_id(account_id, mailbox, args)
        request = pb.GetMyRightsRequest(account_id=account_id, mailbox_id=mailbox_id)
        response: pb.GetMyRightsResponse = await self._read(request, args)
        return response
