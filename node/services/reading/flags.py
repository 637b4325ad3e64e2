"""The ListFlags RPC, which returns the flags of many messages in packed form."""

from __future__ import annotations

from mailraft.internal.v1.record_pb2 import MailboxRecord
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.queries import queries
from mailraft.node.mailstore.queries.flags import FlagListing
from mailraft.node.services import read_levels, validate
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.reading.flag_cache import FlagCache, is_cacheable
from mailraft.node.services.reading.pages import identify_history
from mailraft.v1 import message_service_pb2 as pb


class FlagHandler:
    """The handler of ListFlags, with its cache of large mailboxes."""

    def __init__(self) -> None:
        self._cache = FlagCache()

    async def ListFlags(
        self, request: pb.ListFlagsRequest, call: HandlerCall
    ) -> pb.ListFlagsResponse:
        """Return a page of the UIDs, MODSEQs and flags of the selected messages of a mailbox."""
        account_id = request.account_id
        validate.check_account_id(account_id)
        ranges = validate.parse_uid_set(request.uid_set, "uid_set")
        number = validate.parse_mailbox_id(request.uid_set.mailbox_id)
        snapshot = await read_levels.read_account(account_id, request.read_options, call)
        mailbox = queries.get_mailbox(snapshot.view, account_id, number)
        queries.check_uid_validity(mailbox, request.uid_set.uid_validity)
        if len(ranges) == 1 and is_cacheable(mailbox):
            page = await self._read_with_cache(snapshot, account_id, mailbox, ranges[0], call)
        else:
            page = await _read_page(FlagListing(snapshot.view, account_id, mailbox, ranges), call)
        page.state = snapshot.state
        page.served.CopyFrom(snapshot.served)
        return page

    async def _read_with_cache(
        self,
        snapshot: read_levels.AccountReadView,
        account_id: str,
        mailbox: MailboxRecord,
        span: tuple[int, int],
        call: HandlerCall,
    ) -> pb.ListFlagsResponse:
        view, (first, last) = snapshot.view, span
        key = account_id, mailbox.mailbox, identify_history(snapshot, mailbox)
        cached = self._cache.take(key, view, account_id, mailbox)
        if last <= cached.last_uid:
            page = cached.build_page(first, last)
        else:
            prefix = account_key_prefix(account_id)
            leaves_gap = any(
                queries.scan_uids(view, prefix, mailbox.mailbox, cached.last_uid + 1, first - 1)
            )
            listing = FlagListing(view, account_id, mailbox, [span])
            page = await _read_page(listing, call)
            if not leaves_gap:
                cached.extend(listing, mailbox)
        self._cache.put(key, cached)
        return page


async def _read_page(listing: FlagListing, call: HandlerCall) -> pb.ListFlagsResponse:
    while listing.read_step():
        await call.step.checkpoint()
    return pb.ListFlagsResponse(
        uids=listing.uids,
        modseqs=listing.modseqs,
        flag_set_indexes=listing.flag_set_indexes,
        flag_sets=[
            pb.FlagSet(keywords=keywords, deleted=deleted)
            for keywords, deleted in listing.flag_sets
        ],
        next_uid=listing.next_uid,
    )
