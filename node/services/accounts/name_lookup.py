"""The handler of LookUpName, which tells a gateway in one read what an address can match."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from mailraft.node.mailstore.accounts.name_pointers import list_spellings
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.queries import logins, queries
from mailraft.node.services import validate
from mailraft.node.services.accounts.accounts import AccountHandler
from mailraft.node.services.accounts.logins import read_shard_for_name, to_alias
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.names.pointers import find_pointers
from mailraft.node.services.names.service import FOLDED_NAME_MAX_BYTES
from mailraft.v1 import login_pb2 as pb

SPELLINGS_MAX: Final = 32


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
        pointers = find_pointers(call.node)
        if pointers is not None and max(len(of_name), len(of_address)) <= SPELLINGS_MAX:
            response.complete = pointers.is_complete(replica)
        return response
