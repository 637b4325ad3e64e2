"""Lets the backup service restore the bodies of which no node has an intact copy.

The nodes verify each copy against the hash in their state, so the service needs no right to change
mail. A body that the store lacks is searched for a few times, because its log segment may not have
been written yet, and then only after a restart of the service.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Mapping
from dataclasses import dataclass

from mailraft.cluster.backup.body_search import BodySearch
from mailraft.cluster.backup.format.store import BackupStore, StoreUnavailableError
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.errors import ClusterError
from mailraft.node.cold.batches import split_batches
from mailraft.node.mailstore.cold.rows import Position
from mailraft.wire import errors

log = logging.getLogger(__name__)

POLL_S = 5.0
# The delays before the repeated searches for a body that the store lacks.
SEARCH_DELAYS_S = (60.0, 3600.0)
FAILURE_DELAY_S = 60.0  # The delay after a node has failed to store the copies.
SEARCH_BYTES_PER_S = 16 * 1024 * 1024
REQUEST_BODIES_MAX = 200
REQUEST_BYTES_MAX = 1024 * 1024

# The lost bodies of one shard, by the node that reports them.
_LostByNode = Mapping[int, set[Position]]


@dataclass(slots=True)
class _SearchHistory:
    """The searches for one lost body."""

    completed: int = 0
    due_s: float = -math.inf


class LostBodyRestorer:
    """Asks the nodes for their lost bodies, and sends them the copies that a store has."""

    def __init__(self, nodes: BackupNodeClient, store: BackupStore) -> None:
        self._nodes = nodes
        self._store = store
        self._mutex = asyncio.Lock()
        self._searches: dict[int, dict[Position, _SearchHistory]] = {}  # By shard.

    async def run(self) -> None:
        """Restore lost bodies until cancelled. Raises StoreUnavailableError."""
        while True:
            await self.step()
            await asyncio.sleep(POLL_S)

    async def step(self) -> None:
        """Search the store for the lost bodies whose search is due."""
        async with self._mutex:
            lost = await self._nodes.fetch_lost_bodies()
            self._searches = {
                group: self._list_searches(group, by_node) for group, by_node in lost.items()
            }
            for group, by_node in lost.items():
                await self._restore_shard(group, by_node)

    def _list_searches(self, group: int, by_node: _LostByNode) -> dict[Position, _SearchHistory]:
        known = self._searches.get(group, {})
        positions = set[Position]().union(*by_node.values())
        return {each: known.get(each) or _SearchHistory() for each in positions}

    async def _restore_shard(self, group: int, by_node: _LostByNode) -> None:
        searches = self._searches[group]
        now_s = time.monotonic()
        due = {position for position, each in searches.items() if each.due_s <= now_s}
        if not due:
            return
        try:
            remaining = await self._search(group, by_node, due)
        except StoreUnavailableError:
            raise
        except (errors.MailraftError, ClusterError, OSError) as error:
            log.warning("could not restore the lost bodies of shard %d: %s", group, error)
            for position in due:
                searches[position].due_s = time.monotonic() + FAILURE_DELAY_S
            return
        for position in due - remaining:
            # A node lists a restored body for a few more seconds.
            searches[position] = _SearchHistory(due_s=time.monotonic() + FAILURE_DELAY_S)
        for position in remaining:
            history = searches[position]
            delays_s = SEARCH_DELAYS_S[history.completed :]
            history.due_s = time.monotonic() + delays_s[0] if delays_s else math.inf
            history.completed += 1
        if restored := len(due - remaining):
            log.warning("restored %d lost bodies of shard %d from the store", restored, group)
        if remaining:
            log.error(
                "the store lacks %d lost bodies of shard %d; `mailraft check repair` names their "
                "messages",
                len(remaining),
                group,
            )

    async def _search(self, group: int, by_node: _LostByNode, due: set[Position]) -> set[Position]:
        """Send the copies that the store has, and return the positions that are still lost."""
        cluster_map = self._nodes.map
        remaining = due
        while True:
            search = BodySearch(self._store, cluster_map, group, remaining)
            rejected = set[Position]()
            async for found in search.iter_copies(cluster_map.cluster_id, SEARCH_BYTES_PER_S):
                accepted = await self._send(group, by_node, found)
                search.wanted -= accepted
                rejected |= found.keys() - accepted
            for note in search.notes:
                log.warning("%s", note)
            # A node accepts the first part of a message only after the other parts.
            if search.wanted == remaining or not rejected & search.wanted:
                return search.wanted
            remaining = search.wanted

    async def _send(
        self, group: int, by_node: _LostByNode, found: Mapping[Position, bytes]
    ) -> set[Position]:
        """Return the copies that some node has stored, from which its peers can fetch them.

        Raises MailraftError if a node fails, and no other one has stored its copies.
        """
        accepted = set[Position]()
        failures: list[tuple[set[Position], errors.MailraftError]] = []
        for node, lost in by_node.items():
            positions = sorted(found.keys() & lost, reverse=True)
            batches = split_batches(
                positions, lambda each: len(found[each]), REQUEST_BODIES_MAX, REQUEST_BYTES_MAX
            )
            try:
                for batch in batches:
                    copies = {each: found[each] for each in batch}
                    accepted |= copies.keys() - await self._nodes.replace_bodies(
                        node, group, copies
                    )
            except errors.MailraftError as error:
                failures.append((set(positions), error))
        for unsent, failure in failures:
            if not unsent <= accepted:
                raise failure
        return accepted
