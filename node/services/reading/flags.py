"""The ListFlags RPC, which returns the flags of many messages in packed form."""

from __future__ import annotations

from mailraft.node.mailstore.queries import queries
from mailraft.node.mailstore.queries.flags import FlagListing
from mailraft.node.services import read_levels, validate
from mailraft.node.services.base import HandlerCall
from mailraft.v1 import message_service_pb2 as pb


async def ListFlags(request: pb.ListFlagsRequest, call: HandlerCall) -> pb.ListFlagsResponse:
    """Return a page of the UIDs, MODSEQs and flags of the selected messages of a mailbox."""
    validate.check_account_id(request.account_id)
    ranges = validate.parse_uid_set(request.uid_set, "uid_set")
    number = validate.parse_mailbox_id(request.uid_set.mailbox_id)
    snapshot = await read_levels.read_account(request.account_id, request.read_options, call)
    mailbox = queries.get_mailbox(snapshot.view, request.account_id, number)
    queries.check_uid_validity(mailbox, request.uid_set.uid_validity)
    listing = FlagListing(snapshot.view, request.account_id, mailbox, ranges)
    while listing.read_step():
        await call.step.yield_if_expired()
    return pb.ListFlagsResponse(
        state=snapshot.state,
        served=snapshot.served,
        uids=listing.uids,
        modseqs=listing.modseqs,
        flag_set_indexes=listing.flag_set_indexes,
        flag_sets=[
            pb.FlagSet(keywords=keywords, deleted=deleted)
            for keywords, deleted in listing.flag_sets
        ],
        next_uid=listing.next_uid,
    )
