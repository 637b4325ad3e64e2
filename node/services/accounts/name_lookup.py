"""The handler of LookUpName, which tells a gateway in one read what an address can match."""

from __future__ import annotations

from collections.abc import Iterable, MutableSequence
from contextlib import suppress
from typing import Final

from mailraft.node.mailstore.accounts.name_pointers import list_spellings
from mailraft.node.mailstore.accounts.pointer_expiry import list_archived_spellings
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.queries import logins, queries
from mailraft.node.services import validate
from mailraft.node.services.accounts.accounts import AccountHandler
from mailraft.node.services.accounts.logins import read_shard_for_name, to_alias
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.names.pointers import find_pointers
from mailraft.node.services.names.service import FOLDED_NAME_MAX_BYTES
from mailraft.v1 import login_pb2 as pb
from mailraft.wire import limits, target_pointers
from mailraft.wire.name_search import get_sort_key
from mailraft.wire.slots import compute_slot

SPELLINGS_MAX: Final = 32
HOLDERS_MAX: Final = 1_000


class NameLookupHandler:
    """Serves LookUpName, and describes an account exactly as GetAccount does."""

    def __init__(self, accounts: AccountHandler) -> None:
        self._accounts = accounts

    async def LookUpName(
        self, request: pb.LookUpNameRequest, call: HandlerCall
    ) -> pb.LookUpNameResponse:
        name, address = request.account_id, request.address
        validate.check_account_id(name)
        validate.check_size(address, "address", FOLDED_NAME_MAX_BYTES, minimum=0)
        if request.HasField("holders"):
            return await _look_up_holders(request, call)
        replica = call.node.replica_for_account(name)
        _, served = await read_shard_for_name(request, call)
        account, state = None, ""
        with suppress(MailstoreError):  # No account has this name.
            account, state = await self._accounts.describe(replica, name, call)
        view, served.index = replica.view, replica.applied_index
        response = pb.LookUpNameResponse(state=state, served=served, account=account)
        if account is not None:
            response.deleted_time_ms = account.predecessor_deleted_time_ms
        else:
            response.deleted_time_ms = queries.deletion_time_ms(view, name)
            if logins.has_alias(view, name):
                response.alias.CopyFrom(to_alias(name, logins.get_alias(view, name), call))
        of_name = list_spellings(view, name, name, SPELLINGS_MAX + 1)
        of_address = list_spellings(view, name, address, SPELLINGS_MAX + 1) if address else []
        response.name_spellings.extend(of_name[:SPELLINGS_MAX])
        response.address_spellings.extend(of_address[:SPELLINGS_MAX])
        slot = compute_slot(name)
        _add_missing(response.name_spellings, list_archived_spellings(view, slot, name))
        if address:
            _add_missing(response.address_spellings, list_archived_spellings(view, slot, address))
        pointers = find_pointers(call.node)
        if pointers is not None and max(len(of_name), len(of_address)) <= SPELLINGS_MAX:
            response.complete = pointers.is_complete(replica)
        return response


def _add_missing(spellings: MutableSequence[str], archived: Iterable[str]) -> None:
    spellings.extend([each for each in archived if each not in spellings])


async def _look_up_holders(
    request: pb.LookUpNameRequest, call: HandlerCall
) -> pb.LookUpNameResponse:
    name = request.account_id
    query = request.holders
    _validate_query(query)
    replica = call.node.replica_for_account(name)
    _, served = await read_shard_for_name(request, call)
    served.index = replica.applied_index
    response = pb.LookUpNameResponse(served=served)
    pointers = find_pointers(call.node)
    if pointers is None or not pointers.has_all_targets(replica):
        return response
    holders: list[str] = []
    for key in target_pointers.list_queried_keys(name, query.delimiters, query.domains):
        holders += list_spellings(replica.view, name, key, HOLDERS_MAX + 1)
        if len(holders) > HOLDERS_MAX:
            return response
    # A router of 0.8.0 would not remove the names outside the caller's scope from a new field.
    response.address_spellings.extend(sorted(set(holders), key=get_sort_key))
    response.holders_complete = True
    return response


def _validate_query(query: pb.HolderQuery) -> None:
    if len(query.domains) > target_pointers.QUERY_DOMAINS_MAX:
        raise validate.bad_field_error(
            "holders.domains", f"must contain at most {target_pointers.QUERY_DOMAINS_MAX} domains"
        )
    for each in query.domains:
        validate.check_size(each, "holders.domains", limits.ALIAS_TARGET_MAX_BYTES, minimum=0)
    if query.delimiters.strip(target_pointers.DELIMITERS):
        raise validate.bad_field_error(
            "holders.delimiters", f"must consist of the characters {target_pointers.DELIMITERS}"
        )
