"""The states of a data type, and its changes between them (RFC 8620 section 5.2).

The store has one state token for a whole account. A state of JMAP is that token, followed by a
digest of anything else on which the objects depend, such as the rights of the user.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from mailraft.gateway.jmap.core.account import JmapAccount
from mailraft.gateway.jmap.core.errors import MethodError
from mailraft.gateway.jmap.core.values import JsonObject
from mailraft.v1 import change_pb2, common_pb2
from mailraft.wire import errors, tokens

PAGES_MAX: Final = 20  # One call reads at most this many pages of the change log.
# With this suffix, a state still selects changes, but equals no state that a client holds.
INEXACT_SUFFIX: Final = "~"


@dataclass(slots=True)
class ChangedIds:
    """One page of changes. `extras` are further members of the response."""

    new_state: str
    has_more: bool = False
    created: list[str] = field(default_factory=list)
    updated: list[str] = field(default_factory=list)
    destroyed: list[str] = field(default_factory=list)
    extras: JsonObject = field(default_factory=dict)

    @property
    def ids(self) -> list[str]:
        """The IDs of all changed objects."""
        return [*self.created, *self.updated, *self.destroyed]


@dataclass(frozen=True, slots=True)
class TypeHistory:
    """The change log of one type of object, or of the documents whose names have a prefix."""

    account: JmapAccount
    object_type: common_pb2.ObjectType.ValueType
    prefix: str = ""
    digest: str = ""

    def format_state(self, token: str) -> str:
        """Return the state for a token of the store."""
        return f"{token}.{self.digest}" if self.digest else token

    async def parse_state(self, state: str) -> str:
        """Return the token in a state from a client, or raise cannotCalculateChanges."""
        token, _, digest = state.removesuffix(INEXACT_SUFFIX).partition(".")
        # A replica would wait in vain for a state that the account has never had.
        current = tokens.decode_state(await self.account.read_token())
        with suppress(ValueError):
            given = tokens.decode_state(token)
            is_past = given.incarnation == current.incarnation and given <= current
            if is_past and digest == self.digest:
                return token
        raise MethodError("cannotCalculateChanges", "the state is unknown or no longer valid")

    async def read_page(self, token: str, page_size: int) -> ChangedIds:
        """Return the changes after a token, under the IDs that the store uses."""
        return self.convert_page(await self._request_page(token, page_size))

    def convert_page(self, response: change_pb2.ListChangesResponse) -> ChangedIds:
        """Return those changes of a response that belong to this type."""
        page = ChangedIds(self.format_state(response.new_state), response.more)
        for changes in response.changes:
            if changes.type == self.object_type:
                page.created = self._select(changes.created[:])
                page.updated = self._select(changes.updated[:])
                page.destroyed = self._select(changes.destroyed[:])
        return page

    async def advance(self, token: str) -> str | None:
        """Return the current token if no object has changed since a token, or else None."""
        with suppress(errors.StateTooOldError):
            for _ in range(PAGES_MAX):
                response = await self._request_page(token, 0)
                if self.convert_page(response).ids:
                    break
                token = response.new_state
                if not response.more:
                    return token
        return None

    async def require_state(self, state: str | None) -> str:
        """Return the current token, or raise stateMismatch if a given state is outdated."""
        if state is None:
            return await self.account.read_token()
        with suppress(MethodError):
            if token := await self.advance(await self.parse_state(state)):
                return token
        raise state_mismatch()

    async def _request_page(self, token: str, page_size: int) -> change_pb2.ListChangesResponse:
        request = change_pb2.ListChangesRequest(
            since_state=token,
            types=[self.object_type],
            page_size=page_size,
            include_threads=self.object_type == common_pb2.OBJECT_TYPE_THREAD,
            hide_deleted=True,
        )
        # Only an owner may follow documents. The prefix limits what the user learns of them.
        response: change_pb2.ListChangesResponse = await self.account.read(
            request, as_owner=bool(self.prefix)
        )
        return response

    def _select(self, names: list[str]) -> list[str]:
        return [each.removeprefix(self.prefix) for each in names if each.startswith(self.prefix)]


def state_mismatch() -> MethodError:
    """Return the error for a call whose precondition does not hold."""
    return MethodError("stateMismatch", "the objects have changed since the given state")
