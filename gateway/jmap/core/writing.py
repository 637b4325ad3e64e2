"""The standard method /set (RFC 8620 section 5.3)."""

from __future__ import annotations

from abc import abstractmethod
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Any, ClassVar, Final

from mailraft.client.documents import DocumentChange, build_changes
from mailraft.gateway.jmap.core import limits
from mailraft.gateway.jmap.core.call import MethodCall, check_count
from mailraft.gateway.jmap.core.errors import SetError, record_refusal
from mailraft.gateway.jmap.core.history import TypeHistory, state_mismatch
from mailraft.gateway.jmap.core.pointers import apply_patch
from mailraft.gateway.jmap.core.reading import LoggedType
from mailraft.gateway.jmap.core.values import JsonMembers, JsonObject
from mailraft.v1 import document_pb2
from mailraft.wire import errors

_ATTEMPTS_MAX: Final = 5
_OUTCOMES: Final = ("created", "updated", "notCreated", "notUpdated", "notDestroyed")

ObjectCreator = Callable[[JsonMembers], Awaitable[JsonObject]]


class WriteSequence:
    """The writes of one call, each of which is conditional on the state after the previous one.

    A client that has `oldState` adopts `newState` without asking for changes. If another writer
    has come between them, `oldState` is therefore null.
    """

    def __init__(self, call: MethodCall, history: TypeHistory, token: str) -> None:
        self._call = call
        self.history = history
        self._required_state = call.arguments.get("ifInState", str)
        self._token = token
        self.first_state = history.format_state(token)
        self.old_state: str | None = self._required_state or self.first_state

    async def write(self, request: Any, *, as_owner: bool = False) -> Any:
        """Apply a mutation. The first one is atomic with the check of ifInState."""
        account = self._call.account
        for _ in range(_ATTEMPTS_MAX):
            if self.old_state is None:
                break
            try:
                response = await account.write(request, self._token, as_owner=as_owner)
            except errors.StateMismatchError:
                token = await self.history.advance(self._token)
                if token is None:
                    break
                self._token = token
            else:
                self._call.has_written = True
                self._token = response.state
                return response
        if self._required_state is not None and not self._call.has_written:
            raise state_mismatch()
        response = await account.write(request, as_owner=as_owner)
        self.record_unconditional(response.state)
        return response

    async def write_document(self, change: DocumentChange, *, as_owner: bool = False) -> None:
        """Change one document."""
        request = document_pb2.WriteDocumentsRequest(changes=build_changes([change]))
        await self.write(request, as_owner=as_owner)

    def record_unconditional(self, token: str) -> None:
        """Record a write before which other changes may have happened."""
        self._call.has_written = True
        self._token = token
        self.old_state = None

    def format_states(self) -> JsonObject:
        """Return the members of the response that describe the states."""
        return {"oldState": self.old_state, "newState": self.history.format_state(self._token)}


class WritableType(LoggedType):
    """A type with /set. `outcomes` has the members of the response by name."""

    mutable_properties: ClassVar[Collection[str]]
    writes: WriteSequence  # `begin_writes` sets this.

    def __init__(self, call: MethodCall) -> None:
        super().__init__(call)
        self.outcomes: dict[str, JsonObject] = defaultdict(dict)
        self.destroyed: list[str] = []

    @abstractmethod
    async def create(self, given: JsonMembers) -> JsonObject:
        """Create an object, and return at least the properties that the server has chosen."""

    @abstractmethod
    async def update_all(self, patches: Mapping[str, JsonObject]) -> None:
        """Apply patches, and record the outcome of each."""

    @abstractmethod
    async def destroy_all(self, ids: Sequence[str]) -> None:
        """Destroy objects, and record the outcome of each."""

    async def begin_writes(self) -> None:
        """Check ifInState, and read the state before the first write."""
        history = await self.open_history()
        token = await history.require_state(self.call.arguments.get("ifInState", str))
        self.writes = WriteSequence(self.call, history, token)

    async def create_all(self, objects: Mapping[str, JsonObject], create: ObjectCreator) -> None:
        """Create objects in order, and record the outcome of each."""
        for creation_id, given in objects.items():
            await self.call.pacer.checkpoint()
            with record_refusal(self.outcomes["notCreated"], creation_id):
                stored = await create(JsonMembers(given))
                self.call.context.created_ids[creation_id] = stored["id"]
                chosen = {"id": stored["id"], **select_differences(stored, given)}
                self.outcomes["created"][creation_id] = chosen

    async def handle_set(self) -> JsonObject:
        """Run /set."""
        arguments = self.call.arguments
        creations = arguments.get_objects("create")
        patches = arguments.get_objects("update")
        removals = arguments.get_list("destroy", str) or []
        check_count([*creations, *patches, *removals], limits.SET_OBJECTS_MAX)
        await self.begin_writes()
        await self.write_all(creations, patches, removals)
        return {**self.format_outcomes(*_OUTCOMES), "destroyed": self.destroyed or None}

    async def write_all(
        self,
        creations: Mapping[str, JsonObject],
        patches: Mapping[str, JsonObject],
        removals: Sequence[str],
    ) -> None:
        """Create, update and destroy objects in this order, and record the outcome of each."""
        await self.create_all(creations, self.create)
        resolve = self.call.context.resolve_id
        if patches:
            await self.update_all({resolve(key): patch for key, patch in patches.items()})
        if removals:
            await self.destroy_all(list(dict.fromkeys(map(resolve, removals))))

    def format_outcomes(self, *names: str) -> JsonObject:
        """Return the states and some of the outcomes, of which the empty ones are null."""
        return self.writes.format_states() | {each: self.outcomes[each] or None for each in names}


class SinglyWrittenType(WritableType):
    """A type whose objects are updated and destroyed one at a time."""

    @abstractmethod
    async def update(self, current: JsonObject, changes: JsonMembers) -> JsonObject:
        """Change some properties of an object, and return their stored values."""

    @abstractmethod
    async def destroy(self, current: JsonObject) -> None:
        """Destroy an object."""

    async def update_all(self, patches: Mapping[str, JsonObject]) -> None:
        found = await self._read_by_id(list(patches))
        for object_id, patch in patches.items():
            with record_refusal(self.outcomes["notUpdated"], object_id):
                if object_id not in found:
                    raise object_not_found()
                current = found[object_id]
                changes = JsonMembers(apply_patch(current, patch))
                changes.allow_only(self.mutable_properties)
                stored = await self.update(current, changes) if changes.values else {}
                unexpected = select_differences(stored, current | changes.values)
                self.outcomes["updated"][object_id] = unexpected or None

    async def destroy_all(self, ids: Sequence[str]) -> None:
        found = await self._read_by_id(ids)
        for object_id in ids:
            with record_refusal(self.outcomes["notDestroyed"], object_id):
                if object_id not in found:
                    raise object_not_found()
                await self.destroy(found[object_id])
                self.destroyed.append(object_id)

    async def _read_by_id(self, ids: Sequence[str]) -> dict[str, JsonObject]:
        _, objects = await self.read(ids, self.properties)
        return {each["id"]: each for each in objects}


def select_differences(stored: JsonObject, known: JsonObject) -> JsonObject:
    """Return the stored properties that the client does not know."""
    return {key: value for key, value in stored.items() if key not in known or known[key] != value}


def object_not_found() -> SetError:
    """Return the error for an ID that names no object."""
    return SetError("notFound", "no object has this ID")
