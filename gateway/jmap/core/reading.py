"""The standard methods /get and /changes (RFC 8620 sections 5.1 and 5.2)."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import ClassVar

from mailraft.gateway.jmap.core import limits
from mailraft.gateway.jmap.core.call import MethodCall, check_count
from mailraft.gateway.jmap.core.errors import MethodError
from mailraft.gateway.jmap.core.history import ChangedIds, TypeHistory
from mailraft.gateway.jmap.core.values import INT_MAX, JsonObject
from mailraft.wire.limits import PAGE_SIZE_MAX


class ReadableType(ABC):
    """The objects of one type in the account of a call."""

    properties: ClassVar[Sequence[str]]  # /get returns these by default.
    # Clients request these extensions of other servers everywhere, and /get omits them.
    ignored_properties: ClassVar[Sequence[str]] = ()

    def __init__(self, call: MethodCall) -> None:
        self.call = call
        self.account = call.account

    @abstractmethod
    async def read(
        self, ids: Sequence[str] | None, properties: Sequence[str]
    ) -> tuple[str, list[JsonObject]]:
        """Return a state that is not newer than the objects, and at least the requested ones."""

    @abstractmethod
    async def list_changes(self, state: str, page_size: int) -> ChangedIds:
        """Return the next changes after a state. A smaller page has fewer of them."""

    def is_property(self, name: str) -> bool:
        """Return whether a client can request a property."""
        return name in self.properties

    def _is_accepted(self, name: str) -> bool:
        return self.is_property(name) or name in self.ignored_properties

    async def handle_get(self) -> JsonObject:
        """Run /get."""
        ids = self.call.get_ids("ids", limits.GET_OBJECTS_MAX)
        requested = self.call.get_properties("properties", self.properties, self._is_accepted)
        names = [each for each in requested if each not in self.ignored_properties]
        if "id" not in names:
            names.insert(0, "id")
        state, objects = await self.read(ids, names)
        found = {each["id"]: each for each in objects}
        if ids is None:
            check_count(found, limits.GET_OBJECTS_MAX)
            ids = list(found)
        listed = []
        missing = []
        for each in ids:
            await self.call.pacer.checkpoint()
            if each in found:
                listed.append({name: found[each][name] for name in names})
            else:
                missing.append(each)
        return {"state": state, "list": listed, "notFound": missing}

    async def handle_changes(self) -> JsonObject:
        """Run /changes."""
        state = self.call.arguments.require("sinceState", str)
        maximum = self.call.arguments.get_int("maxChanges", minimum=1) or INT_MAX
        page_size = PAGE_SIZE_MAX
        page = await self.list_changes(state, page_size)
        # One change in the store can concern no object of this type, or several.
        while len(page.ids) > maximum:
            if page_size == 1:
                raise MethodError("cannotCalculateChanges", "the next change exceeds maxChanges")
            page_size = min(maximum, page_size // 2)
            page = await self.list_changes(state, page_size)
        return {
            "oldState": state,
            "newState": page.new_state,
            "hasMoreChanges": page.has_more,
            "created": page.created,
            "updated": page.updated,
            "destroyed": page.destroyed,
            **page.extras,
        }


class LoggedType(ReadableType):
    """A type whose changes are in the change log of the store."""

    @abstractmethod
    async def open_history(self) -> TypeHistory:
        """Return the change log of the type."""

    async def list_changes(self, state: str, page_size: int) -> ChangedIds:
        history = await self.open_history()
        return await history.read_page(await history.parse_state(state), page_size)
