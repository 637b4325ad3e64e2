"""The SearchNames RPC, which lists, searches and counts the accounts and aliases of a shard."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import islice

from mailraft.common.pacing import Pacer
from mailraft.node.common.interfaces import Effect
from mailraft.node.query_index.shard_names import ShardNames
from mailraft.node.query_index.sorted_names import SortedNames
from mailraft.node.query_index.usage_ranking import STEP_NAMES_MAX, UsageRanking
from mailraft.node.replica.shard import Replica
from mailraft.node.services import read_levels, stale_routes, validate
from mailraft.node.services.base import HandlerCall
from mailraft.v1 import account_pb2 as pb
from mailraft.wire import errors, limits, name_search
from mailraft.wire.addresses import ascii_domain
from mailraft.wire.server import access
from mailraft.wire.server.account_scope import AccountScope

_ACCOUNT_KINDS = frozenset({pb.NAME_KIND_USER, pb.NAME_KIND_TEAM})
_KINDS = _ACCOUNT_KINDS | {pb.NAME_KIND_ALIAS, pb.NAME_KIND_GROUP}


class NameSearchHandler:
    """Keeps an index for each replica that has been searched, until its state is replaced."""

    def __init__(self) -> None:
        self._indexes: dict[Replica, tuple[ShardNames, Callable[[], None]]] = {}

    async def SearchNames(
        self, request: pb.SearchNamesRequest, call: HandlerCall
    ) -> pb.SearchNamesResponse:
        _validate(request)
        limit, text = validate.resolve_page_size(request.limit), name_search.fold_text(request.text)
        level = read_levels.resolve_read_level(request.read_options, call)
        replica = read_levels.find_shard_replica(
            request.shard, request.read_options.require_replica, call
        )
        point = await read_levels.wait_for_level(replica, level, call)
        kinds = set(request.kinds)
        time_slice = Pacer()
        domains = await _convert_domains(request.domains, time_slice)
        target_domains = await _convert_domains(request.target_domains, time_slice)
        scope = access.get_scope()
        while True:
            # A snapshot or a split can invalidate the index during each pause.
            index = self._open_index(replica, call)
            is_built = self._build(replica, index, time_slice)
            lists = _select_lists(index, kinds, domains, scope) if is_built else []
            if is_built and all(_repeat(each.summarize_next, time_slice) for each in lists if text):
                break
            if call.node.now_s() >= call.deadline_s:
                raise errors.DeadlineExceededError("the names are still being indexed; try again")
            await time_slice.checkpoint()
        used_domains = {each for each in domains if _select_lists(index, kinds, {each}, scope)}
        if scope.patterns:
            visible = _VisibleNames(scope)
            for _ in visible.scan(lists):
                await self._pause_scan(replica, index, call, time_slice)
            lists = [visible.names]
            used_domains &= visible.domains
        values: list[int] = []
        totals = None
        matches: Iterable[str]
        if request.HasField("usage"):
            ranking = UsageRanking(request.usage, request.after, limit + 1)
            for _ in ranking.scan(index.view, lists, text):
                await self._pause_scan(replica, index, call, time_slice)
            matches = ranking.names
            values = ranking.values
            totals = ranking.totals
        elif request.HasField("target_user"):
            holders = index.find_holders(kinds, request.target_user, request.after, target_domains)
            matches = (each for each in holders if each in scope)
        else:
            searches = (each.search(text, request.after) for each in lists)
            matches = heapq.merge(*searches, key=name_search.get_sort_key)
        names = list(islice(matches, limit + 1))
        served = read_levels.make_served(replica, point, call)
        served.index = replica.applied_index
        return pb.SearchNamesResponse(
            served=served,
            names=names[:limit],
            more=len(names) > limit,
            total=sum(map(len, lists)),
            used_domains=sorted(used_domains),
            usage_values=values[:limit],
            usage_totals=totals,
        )

    async def _pause_scan(
        self, replica: Replica, index: ShardNames, call: HandlerCall, time_slice: Pacer
    ) -> None:
        await time_slice.checkpoint()
        if self._open_index(replica, call) is not index:
            raise errors.StaleRouteError("a snapshot or a split has changed the shard; try again")
        if call.node.now_s() >= call.deadline_s:
            raise errors.DeadlineExceededError("the accounts could not be read in time")

    def _open_index(self, replica: Replica, call: HandlerCall) -> ShardNames:
        if replica.stopped:
            raise errors.ShuttingDownError("the shard's replica on this node has stopped")
        slots = stale_routes.read_listed_slots(replica, call)
        if replica in self._indexes:
            index, _ = self._indexes[replica]
            if index.slots == slots:
                return index
            self._drop_index(replica)
        index = ShardNames(replica.view, slots)

        def on_applied(effects: tuple[Effect, ...]) -> None:
            if replica.stopped or replica.view is not index.view:
                self._drop_index(replica)
            else:
                index.apply(effects)

        self._indexes[replica] = index, replica.listen(on_applied, background=True)
        return index

    def _build(self, replica: Replica, index: ShardNames, time_slice: Pacer) -> bool:
        try:
            return _repeat(index.read_next, time_slice)
        except BaseException:
            self._drop_index(replica)  # Its scan has ended, so it would appear to be complete.
            raise

    def _drop_index(self, replica: Replica) -> None:
        index, unsubscribe = self._indexes.pop(replica)
        index.close()
        unsubscribe()


class _VisibleNames:
    """Collects the names of a scope with patterns, for which the index has no lists."""

    def __init__(self, scope: AccountScope) -> None:
        self._scope = scope
        self.names = SortedNames()
        self.domains: set[str] = set()

    def scan(self, lists: Iterable[SortedNames]) -> Iterator[None]:
        """Copy the names of the scope, and yield where the lists may change."""
        for names in lists:
            last = ""
            while batch := list(islice(names.search("", last), STEP_NAMES_MAX)):
                for name in batch:
                    if name in self._scope:
                        self.names.add(name)
                        self.domains.add(name_search.get_domain(name))
                last = batch[-1]
                yield
        while self.names.summarize_next():
            yield


async def _convert_domains(domains: Iterable[str], time_slice: Pacer) -> set[str]:
    converted = set()
    for domain in domains:
        converted.add(ascii_domain(domain))
        await time_slice.checkpoint()
    return converted


def _select_lists(
    index: ShardNames, kinds: Collection[int], domains: set[str], scope: AccountScope
) -> list[SortedNames]:
    """Return the lists of the requested domains that can have a name of the caller's scope."""
    if scope.patterns or not scope.is_limited:
        return index.select(kinds, domains)
    allowed = [each for each in scope.domains if not domains or each in domains]
    return index.select(kinds, allowed) if allowed else []


def _repeat(step: Callable[[], bool], time_slice: Pacer) -> bool:
    """Repeat a step while it finds work, and return whether it finished within the time slice."""
    while step():
        if time_slice.is_expired():
            return False
    return True


def _validate(request: pb.SearchNamesRequest) -> None:
    if request.read_options.min_state:
        raise validate.bad_field_error(
            "read_options.min_state",
            "must be empty because a state token applies to a single account",
        )
    if not request.kinds or not _KINDS.issuperset(request.kinds):
        raise validate.bad_field_error(
            "kinds", "must contain one or more of: USER, TEAM, ALIAS, GROUP"
        )
    for field in ("domains", "target_domains"):
        if len(getattr(request, field)) > name_search.DOMAINS_MAX:
            raise validate.bad_field_error(
                field, f"must contain at most {name_search.DOMAINS_MAX} domains"
            )
    validate.check_size(request.text, "text", name_search.TEXT_MAX_BYTES, minimum=0)
    if "\n" in request.text:
        raise validate.bad_field_error("text", "must not contain a line break")
    validate.check_size(request.after, "after", limits.ACCOUNT_ID_MAX_BYTES, minimum=0)
    if request.HasField("target_user") and (request.text or request.domains):
        raise validate.bad_field_error("target_user", "cannot be combined with text or domains")
    if request.HasField("usage"):
        if request.HasField("target_user") or not _ACCOUNT_KINDS.issuperset(request.kinds):
            raise validate.bad_field_error(
                "usage", "requires the kinds USER or TEAM, and cannot be combined with target_user"
            )
        if request.usage.order not in pb.UsageOrder.values():
            raise validate.bad_field_error("usage.order", "is not a known order")
