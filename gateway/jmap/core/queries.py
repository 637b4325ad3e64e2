"""The standard methods /query and /queryChanges (RFC 8620 sections 5.5 and 5.6)."""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, ClassVar, Final, NamedTuple

from mailraft.gateway.jmap.core import limits
from mailraft.gateway.jmap.core.call import MethodCall
from mailraft.gateway.jmap.core.errors import MethodError
from mailraft.gateway.jmap.core.history import PAGES_MAX, ChangedIds
from mailraft.gateway.jmap.core.reading import ReadableType
from mailraft.gateway.jmap.core.values import INT_MAX, JsonMembers, JsonObject
from mailraft.wire.limits import PAGE_SIZE_MAX

ObjectTest = Callable[[JsonObject], bool]
_OPERATORS: Final = ("AND", "OR", "NOT")


class SortComparator(NamedTuple):
    """One criterion of an order. `members` has the properties that a data type adds."""

    name: str
    is_descending: bool
    members: JsonMembers


class QueryWindow(NamedTuple):
    """The part of a result that a client requests."""

    position: int
    anchor: str | None
    anchor_offset: int
    limit: int | None

    @classmethod
    def parse(cls, call: MethodCall) -> QueryWindow:
        """Read the window from the arguments of a call."""
        arguments = call.arguments
        anchor = arguments.get("anchor", str)
        return cls(
            arguments.get_int("position", -INT_MAX) or 0,
            anchor and call.context.resolve_id(anchor),
            arguments.get_int("anchorOffset", -INT_MAX) or 0,
            arguments.get_int("limit"),
        )


def translate_filter[T](
    arguments: JsonMembers,
    translate: Callable[[JsonMembers, str], T],
    combine: Callable[[str, list[T]], T],
) -> T:
    """Translate each property of each FilterCondition, and combine the results by operator."""
    nodes = 0

    def visit(node: JsonMembers, depth: int) -> T:
        nonlocal nodes
        nodes += max(1, len(node.values))
        if depth > limits.FILTER_DEPTH_MAX or nodes > limits.FILTER_NODES_MAX:
            raise MethodError(
                "unsupportedFilter",
                f"a filter can have at most {limits.FILTER_DEPTH_MAX} levels "
                f"and {limits.FILTER_NODES_MAX} properties",
            )
        if "operator" not in node.values:
            return combine("AND", [translate(node, name) for name in node.values])
        operator = node.require("operator", str)
        if operator not in _OPERATORS:
            raise node.create_error("operator", "must be AND, OR or NOT")
        node.allow_only(("operator", "conditions"))
        node.require("conditions", list)
        operands = [visit(each, depth + 1) for each in node.list_nested("conditions")]
        return combine(operator, operands)

    return visit(arguments.enter("filter", arguments.get("filter", dict) or {}), 1)


def parse_sort(arguments: JsonMembers, supported: Collection[str]) -> list[SortComparator]:
    """Return the comparators of a call, or raise unsupportedSort."""
    if len(arguments.get("sort", list) or ()) > limits.COMPARATORS_MAX:
        problem = f"a sort can have at most {limits.COMPARATORS_MAX} comparators"
        raise MethodError("unsupportedSort", problem)
    comparators = []
    for each in arguments.list_nested("sort"):
        name = each.require("property", str)
        if name not in supported:
            raise MethodError("unsupportedSort", f"the server cannot sort by {name}")
        if each.get("collation", str) not in (None, limits.COLLATION):
            raise MethodError("unsupportedSort", f"the only collation is {limits.COLLATION}")
        is_ascending = each.get_flag("isAscending", default=True)
        comparators.append(SortComparator(name, not is_ascending, each))
    return comparators


def unsupported_condition(name: str) -> MethodError:
    """Return the error for an unknown property of a FilterCondition."""
    return MethodError("unsupportedFilter", f"the server cannot filter by {name}")


def anchor_not_found() -> MethodError:
    """Return the error for an anchor that is not in the result."""
    return MethodError("anchorNotFound", "the anchor is not in the result of the query")


def format_query(
    call: MethodCall, state: str, position: int, ids: list[str], total: int
) -> JsonObject:
    """Return the response to /query."""
    response = {"queryState": state, "canCalculateChanges": True, "position": position, "ids": ids}
    if call.arguments.get_flag("calculateTotal"):
        response["total"] = total
    return response


def format_query_changes(
    call: MethodCall, state: str, removed: list[str], added: Mapping[int, str], total: int
) -> JsonObject:
    """Return the response to /queryChanges, or raise tooManyChanges."""
    maximum = call.arguments.get_int("maxChanges")
    if maximum is not None and len(removed) + len(added) > maximum:
        raise MethodError("tooManyChanges", "the changes exceed maxChanges")
    response: JsonObject = {
        "oldQueryState": call.arguments.require("sinceQueryState", str),
        "newQueryState": state,
        "removed": removed,
        "added": [{"id": each, "index": index} for index, each in added.items()],
    }
    if call.arguments.get_flag("calculateTotal"):
        response["total"] = total
    return response


class ListedType(ReadableType):
    """A type with so few objects that the gateway filters and sorts them itself."""

    sort_keys: ClassVar[Mapping[str, Callable[[JsonObject], Any]]]
    query_properties: ClassVar[Sequence[str]]

    @abstractmethod
    def compile_condition(self, condition: JsonMembers, name: str) -> ObjectTest:
        """Return the test for one property of a FilterCondition."""

    def arrange(self, ordered: list[JsonObject], matches: set[str]) -> list[str]:
        """Return the result of a query, given all objects in order and the matching IDs."""
        return [each["id"] for each in ordered if each["id"] in matches]

    def find_dependents(self, objects: list[JsonObject], changed: set[str]) -> set[str]:
        """Return the objects whose place in a result depends on the changed ones."""
        return set()

    async def list_query_changes(self, state: str) -> ChangedIds:
        """Return the next changes that can affect the result of a query."""
        return await self.list_changes(state, PAGE_SIZE_MAX)

    async def handle_query(self) -> JsonObject:
        """Run /query."""
        window = QueryWindow.parse(self.call)
        state, _, ids = await self._evaluate()
        if window.anchor is None:
            start = window.position + (len(ids) if window.position < 0 else 0)
        elif window.anchor in ids:
            start = ids.index(window.anchor) + window.anchor_offset
        else:
            raise anchor_not_found()
        start = max(start, 0)
        return format_query(self.call, state, start, ids[start:][: window.limit], len(ids))

    async def handle_query_changes(self) -> JsonObject:
        """Run /queryChanges, which removes every changed object and adds it at its position."""
        state = self.call.arguments.require("sinceQueryState", str)
        changed: set[str] = set()
        created: set[str] = set()
        result = None
        for _ in range(PAGES_MAX):
            page = await self.list_query_changes(state)
            state = page.new_state
            created.update(set(page.created) - changed)
            changed.update(page.ids)
            if page.has_more:
                result = None
            elif result is None or page.ids:
                result = await self._evaluate()
            else:  # Nothing has changed while the result was read.
                _, objects, ids = result
                changed |= self.find_dependents(objects, changed)
                added = {index: each for index, each in enumerate(ids) if each in changed}
                removed = sorted(changed - created)
                return format_query_changes(self.call, state, removed, added, len(ids))
        raise MethodError("cannotCalculateChanges", "the account has changed too much")

    async def _evaluate(self) -> tuple[str, list[JsonObject], list[str]]:
        test = translate_filter(self.call.arguments, self.compile_condition, _combine_tests)
        comparators = parse_sort(self.call.arguments, self.sort_keys)
        state, objects = await self.read(None, self.query_properties)

        def select() -> list[str]:
            for comparator in reversed(comparators):
                objects.sort(key=self.sort_keys[comparator.name], reverse=comparator.is_descending)
            return self.arrange(objects, {each["id"] for each in objects if test(each)})

        return state, objects, await asyncio.to_thread(select)


def _combine_tests(operator: str, tests: list[ObjectTest]) -> ObjectTest:
    if operator == "AND":
        return lambda each: all(test(each) for test in tests)
    return lambda each: any(test(each) for test in tests) == (operator == "OR")
