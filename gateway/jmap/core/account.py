"""An account as one user sees it, and the calls to the store on behalf of that user."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final, Unpack

from mailraft.accounts.retry import write_once
from mailraft.client import Ack, AsyncClient, Consistency
from mailraft.client.options import WriteArgs
from mailraft.gateway.jmap.core import limits
from mailraft.gateway.jmap.core.values import hash_json
from mailraft.v1 import common_pb2, mailbox_pb2, rights_pb2
from mailraft.wire.rights import LETTERS

_READ_DEADLINE_S: Final = 60.0  # The first query of a large account builds its index.


@dataclass(frozen=True)
class SessionAccount:
    """An entry of the session. `rights` are those of the user in the whole account."""

    name: str
    incarnation: str
    is_personal: bool = True
    rights: str = LETTERS
    send_as: bool = True
    is_read_only: bool = False

    @cached_property
    def id(self) -> str:
        """The accountId. A new incarnation reuses object IDs, so it is another JMAP account."""
        return "A" + hash_json([self.name, self.incarnation])

    @property
    def capabilities(self) -> list[str]:
        """The capabilities whose methods the user may call in the account."""
        allowed = [limits.CORE, limits.MAIL]
        if self.send_as:
            allowed.append(limits.SUBMISSION)
        if "a" in self.rights:
            allowed += [limits.VACATION, limits.QUOTA]
        return allowed


class JmapAccount:
    """An account during one request. `mail` has the rights of the user, and `store` has all."""

    def __init__(
        self,
        client: AsyncClient,
        entry: SessionAccount,
        delegate: common_pb2.Principal | None,
        ack: Ack | None,
    ) -> None:
        self.entry = entry
        self.name = entry.name
        self.delegate = delegate
        self.store = client.for_incarnation(entry.name, entry.incarnation)
        self.mail = self.store if delegate is None else self.store.for_principal(delegate)
        self._ack = ack

    async def read(self, request: Any, *, as_owner: bool = False) -> Any:
        """Return the whole response to a read, which reflects the writes of all gateways."""
        request.account_id = self.name
        client = self.store if as_owner else self.mail
        return await client._read(
            request, {"consistency": Consistency.LEASE, "deadline_s": _READ_DEADLINE_S}
        )

    async def read_pages(self, request: Any, *, as_owner: bool = False) -> AsyncIterator[Any]:
        """Yield the responses to a read that has a page token."""
        while True:
            page = await self.read(request, as_owner=as_owner)
            yield page
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token

    def get_rights(self, mailbox: mailbox_pb2.Mailbox) -> frozenset[str]:
        """Return the letters of the user's rights in a mailbox that the user has read."""
        return frozenset(self.entry.rights + mailbox.my_rights)

    async def read_token(self) -> str:
        """Return the current state token of the store."""
        response = await self.read(rights_pb2.GetMyRightsRequest(), as_owner=True)
        return str(response.state)

    async def write(self, request: Any, if_in_state: str = "", *, as_owner: bool = False) -> Any:
        """Apply a mutation once, and return its whole response."""
        request.account_id = self.name
        client = self.store if as_owner else self.mail

        async def send(**options: Unpack[WriteArgs]) -> Any:
            if self._ack is not None:
                options["ack"] = self._ack
            return await client._write(request, options)

        return await write_once(send, if_in_state=if_in_state)

    def build_write_options(self) -> common_pb2.WriteOptions:
        """Return the options that limit a request to this incarnation and to the user's rights."""
        return common_pb2.WriteOptions(incarnation=self.entry.incarnation, principal=self.delegate)
