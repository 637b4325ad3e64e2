"""A forest that rejects links which would form a loop, in amortized logarithmic time.

Threading checks for a loop at each reference. Following the parents would be quadratic in a long
thread, and a disjoint-set structure cannot undo a link, so this is a link-cut tree (Sleator and
Tarjan): each path of the forest is stored as a splay tree that is ordered by depth.
"""

from __future__ import annotations

from array import array
from typing import Final

from mailraft.common.pacing import Pacer

NO_NODE: Final = 0


class Forest:
    """A link-cut forest whose nodes are numbered from 1. `parents[node]` is NO_NODE for a root."""

    def __init__(self) -> None:
        self.parents = array("i", [NO_NODE])
        # The root of a splay tree has the parent of its whole path in `_up`.
        self._up, self._left, self._right = (array("i", [NO_NODE]) for _ in range(3))
        self._child_counts = array("i", [0])
        self._pacer = Pacer()

    def add_node(self) -> int:
        """Add a root without children and return its number."""
        for column in (self.parents, self._up, self._left, self._right, self._child_counts):
            column.append(0)
        return len(self.parents) - 1

    async def link(self, parent: int, child: int) -> None:
        """Attach `child` to `parent`, unless `child` already has a parent or a loop would
        result.
        """
        if self.parents[child] or parent == child:
            return
        if self._child_counts[child] and await self._find_root(parent) == child:
            return
        await self._splay(child)
        self.parents[child] = self._up[child] = parent
        self._child_counts[parent] += 1

    async def cut(self, node: int) -> None:
        """Detach a node from its parent, if it has one."""
        if parent := self.parents[node]:
            await self._expose(node)
            self._up[self._left[node]] = NO_NODE
            self._left[node] = self.parents[node] = NO_NODE
            self._child_counts[parent] -= 1

    async def _find_root(self, node: int) -> int:
        await self._expose(node)
        while self._left[node]:
            node = self._left[node]
            await self._pacer.checkpoint()
        await self._splay(node)
        return node

    async def _expose(self, node: int) -> None:
        """Put the node and its ancestors into one splay tree, with the node at its top."""
        below, current = NO_NODE, node
        while current:
            await self._splay(current)
            self._right[current] = below
            below, current = current, self._up[current]
            await self._pacer.checkpoint()
        await self._splay(node)

    async def _splay(self, node: int) -> None:
        while self._has_splay_parent(node):
            above = self._up[node]
            if self._has_splay_parent(above):
                in_line = (self._left[self._up[above]] == above) == (self._left[above] == node)
                self._rotate(above if in_line else node)
            self._rotate(node)
            await self._pacer.checkpoint()

    def _has_splay_parent(self, node: int) -> bool:
        above = self._up[node]
        return node in (self._left[above], self._right[above])

    def _rotate(self, node: int) -> None:
        up, left, right = self._up, self._left, self._right
        above = up[node]
        top = up[above]
        if left[top] == above:
            left[top] = node
        elif right[top] == above:
            right[top] = node
        near, far = (left, right) if left[above] == node else (right, left)
        moved = near[above] = far[node]
        if moved:
            up[moved] = above
        far[node], up[above], up[node] = above, node, top
