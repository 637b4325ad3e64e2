"""The account that an import goes to, with what all its parts need."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from mailraft.client import AsyncClient
from mailraft.cluster.migrate.imports.report import Report
from mailraft.cluster.migrate.imports.state import State
from mailraft.v1 import message_pb2

IDS_MAX = 200  # in a call: a node answers nobody else meanwhile


@dataclass(frozen=True, slots=True)
class Account:
    client: AsyncClient
    name: str
    state: State
    report: Report

    async def messages(self, ids: Iterable[str]) -> dict[str, message_pb2.Message]:
        """Those of them that exist."""
        asked = list(dict.fromkeys(ids))
        found: dict[str, message_pb2.Message] = {}
        for start in range(0, len(asked), IDS_MAX):
            some, token = asked[start : start + IDS_MAX], ""
            while True:
                page = await self.client.get_messages(self.name, some, page_token=token)
                found |= {each.id: each for each in page.messages}
                if not (token := page.next_page_token):
                    break
        return found


def uid_in(memberships: Iterable[message_pb2.Membership], mailbox_id: str) -> int:
    """0: the message is not in that mailbox."""
    return next((each.uid for each in memberships if each.mailbox_id == mailbox_id), 0)
