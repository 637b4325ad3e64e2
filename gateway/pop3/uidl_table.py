"""The saved UIDLs of one INBOX in a compact form, which the connections of a gateway share."""

from __future__ import annotations

import heapq
from array import array
from bisect import bisect_left
from collections.abc import Iterator

from mailraft.accounts.uidls import saved_uidls
from mailraft.accounts.uidls.uidl_format import UidlFormat
from mailraft.client import AsyncClient
from mailraft.common.pacing import Pacer


class UidlTable:
    """Maps the UIDs of an INBOX to UIDLs. It does not change after `load`.

    `ordered_uids` holds the UIDs of the messages that have a saved position, in that order.
    """

    def __init__(self, uidl_format: UidlFormat, uid_validity: int) -> None:
        self._format, self._uid_validity = uidl_format, uid_validity
        # The UIDL of _uids[n] lies between _offsets[n] and _offsets[n + 1] in _texts.
        self._uids, self._offsets, self._texts = array("I"), array("I", [0]), bytearray()
        self.ordered_uids = array("I")

    @property
    def size_bytes(self) -> int:
        """The approximate memory use of the table."""
        return len(self._texts) + 8 * len(self._uids) + 4 * len(self.ordered_uids)

    async def load(self, client: AsyncClient, account: str) -> None:
        """Read the saved UIDLs from the store."""
        pacer, orders = Pacer(), list[Iterator[int]]()
        async for block in saved_uidls.iter_blocks(client, account, self._uid_validity):
            for uid, entry in block.items():
                self._uids.append(uid)
                self._texts += entry.expand(self._format).encode()
                self._offsets.append(len(self._texts))
                await pacer.checkpoint()
            keys = (each.order << 32 | uid for uid, each in block.items() if each.order)
            orders.append(iter(array("Q", sorted(keys))))
        # Unlike one sort of all entries, a merge can yield to the event loop.
        for key in heapq.merge(*orders):
            self.ordered_uids.append(key & 0xFFFF_FFFF)
            await pacer.checkpoint()

    def get(self, uid: int) -> bytes:
        """Return the UIDL of the message with a UID."""
        index = bisect_left(self._uids, uid)
        if index < len(self._uids) and self._uids[index] == uid:
            return bytes(self._texts[self._offsets[index] : self._offsets[index + 1]])
        return self._format.expand(self._uid_validity, uid).encode()
