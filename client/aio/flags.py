"""The methods of AsyncClient that list only the flags or the parsed metadata of many messages."""

from __future__ import annotations

from typing import Unpack

from mailraft.client.aio.base import ClientBase
from mailraft.client.options import ReadArgs
from mailraft.v1 import common_pb2, message_pb2
from mailraft.v1 import message_service_pb2 as pb
from mailraft.wire import errors


class FlagCalls(ClientBase):
    """The part of the client API that lists one property of the messages of a mailbox."""

    async def list_flags(
        self, account_id: str, uid_set: common_pb2.UidSet, **args: Unpack[ReadArgs]
    ) -> pb.ListFlagsResponse:
        """Return one page of the UIDs, MODSEQs and flags of messages, in UID order.

        The message `uids[n]` has the MODSEQ `modseqs[n]` and the flags
        `flag_sets[flag_set_indexes[n]]`. Unknown UIDs are skipped. Unless `next_uid` is 0, call
        again for the UIDs from `next_uid` on.

        Raises MailboxNotFoundError or UidValidityMismatchError.
        """
        request = pb.ListFlagsRequest(account_id=account_id, uid_set=uid_set)
        try:
            response: pb.ListFlagsResponse = await self._read(request, args)
        except errors.UnimplementedError:
            # The node or the router is older than 0.5.0.
            fallback = pb.BatchGetMessagesRequest(
                account_id=account_id,
                messages=common_pb2.MessageSelector(uid_set=uid_set),
                view=message_pb2.MESSAGE_VIEW_BASIC,
            )
            return _pack_flags(await self._read(fallback, args), uid_set.mailbox_id)
        return response

    async def list_derived(
        self, account_id: str, uid_set: common_pb2.UidSet, **args: Unpack[ReadArgs]
    ) -> pb.ListDerivedResponse:
        """Return one page of the UIDs and the parsed metadata of messages, in UID order.

        The message `uids[n]` has the envelope and the preview in `derived[n]`. Unknown UIDs are
        skipped. Unless `next_uid` is 0, call again for the UIDs from `next_uid` on.

        Raises MailboxNotFoundError or UidValidityMismatchError.
        """
        request = pb.ListDerivedRequest(account_id=account_id, uid_set=uid_set)
        try:
            response: pb.ListDerivedResponse = await self._read(request, args)
        except errors.UnimplementedError:
            # The node or the router is older than 0.6.0.
            fallback = pb.BatchGetMessagesRequest(
                account_id=account_id,
                messages=common_pb2.MessageSelector(uid_set=uid_set),
                view=message_pb2.MESSAGE_VIEW_FULL,
            )
            return _pack_derived(await self._read(fallback, args), uid_set.mailbox_id)
        return response


def _pack_derived(page: pb.BatchGetMessagesResponse, mailbox_id: str) -> pb.ListDerivedResponse:
    packed = pb.ListDerivedResponse(state=page.state, served=page.served)
    for message in page.messages:
        packed.uids.extend(
            each.uid for each in message.memberships if each.mailbox_id == mailbox_id
        )
        packed.derived.append(message.derived)
    if page.next_page_token:
        packed.next_uid = packed.uids[-1] + 1
    return packed


def _pack_flags(page: pb.BatchGetMessagesResponse, mailbox_id: str) -> pb.ListFlagsResponse:
    packed = pb.ListFlagsResponse(state=page.state, served=page.served)
    indexes: dict[tuple[tuple[str, ...], bool], int] = {}
    for message in page.messages:
        [membership] = [each for each in message.memberships if each.mailbox_id == mailbox_id]
        packed.uids.append(membership.uid)
        packed.modseqs.append(membership.modseq)
        flag_set = tuple(message.keywords), membership.deleted
        packed.flag_set_indexes.append(indexes.setdefault(flag_set, len(indexes)))
    for keywords, deleted in indexes:
        packed.flag_sets.add(keywords=keywords, deleted=deleted)
    if page.next_page_token:
        packed.next_uid = packed.uids[-1] + 1
    return packed
