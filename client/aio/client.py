"""AsyncClient: the calls of the API."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Self

from mailraft.client.aio.accounts import AccountCalls
from mailraft.client.aio.changes import ChangeCalls
from mailraft.client.aio.logins import LoginCalls
from mailraft.client.aio.mailboxes import MailboxCalls
from mailraft.client.aio.messages import MessageCalls
from mailraft.client.aio.search import SearchCalls
from mailraft.client.incarnations import Guard
from mailraft.client.options import (
    ReadLevel,
    WriteLevel,
    checks_options,
)
from mailraft.client.session import Session
from mailraft.client.settings import PathLike, Settings
from mailraft.v1 import (
    cluster_pb2,
)
from mailraft.wire import tokens


@checks_options
class AsyncClient(AccountCalls, ChangeCalls, LoginCalls, MailboxCalls, MessageCalls, SearchCalls):
    """Mailboxes of a mailraft cluster.

        async with AsyncClient("127.0.0.1:7400", certs=".mailraft/certs") as mail:
            receipt = await mail.deliver(raw_bytes, to=["alice"])

    target: host:port of any router or node, or several to fall back on. certs: a folder with the
    client's certificate and the cluster's authority; without it `insecure` has to be True, and the
    target on loopback. name: whose certificate in the folder. direct: fetch the cluster map from
    the target and talk to the leaders, with no extra hop; False: send everything through the
    target (a router). compress: bodies with zstandard, before they are sent. deadline_s: of a call
    with all its retries, where the call does not say its own. session: what reads see at least;
    default: a new one. reads, writes: the level of calls that name none, for example
    reads={"consistency": Consistency.LOCAL}. zone: where this is, by the nodes' names of zones:
    reads that any replica may serve go to one there, unless it is busy.

    Nothing is sent before the first call. A call that is cancelled or whose deadline passes leaves
    nothing running here; a mutation may still take effect, and can be repeated by its request_id.

    One client serves any number of tasks of one event loop. Calls that run at the same time travel
    together, at no added wait for one that is alone; a batch goes on without those that gave up.

    Reads take ReadArgs and mutations WriteArgs as keywords. Every error of the store is one of
    mailraft.client.errors. What may be retried is retried until the deadline, mutations under the
    same request_id, so that they are done once. After CommitUnknownError the same call with
    request_id=error.detail.request_id does what is left of it, and answers as the first would have;
    so it is with calls in several steps. A mutation that is committed but not confirmed by
    as many replicas as its `ack` asked for raises LevelNotMetError, which carries the result.

    A mailbox is named by its id, a MailboxRole, or "INBOX" in any case for the role INBOX. It is
    never named by its name, which changes when it is renamed: find_mailbox has the id of a path.
    """

    def __init__(
        self,
        target: str | Sequence[str],
        *,
        certs: PathLike | None = None,
        name: str = "client",
        insecure: bool = False,
        deadline_s: float = 10.0,
        compress: bool = True,
        direct: bool = True,
        session: Session | None = None,
        reads: ReadLevel | None = None,
        writes: WriteLevel | None = None,
        zone: str = "",
    ) -> None:
        settings = Settings.of(
            target, certs, name, insecure, deadline_s, direct, reads, writes, zone
        )
        super().__init__(settings, Session() if session is None else session, compress)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Ends every call that runs, and every connection. A second time it does nothing."""
        if self._guard is None:  # a view does not own the connections
            await self._transport.close()

    def for_incarnation(self, account_id: str, incarnation: str) -> Self:
        """Returns a view of this client that is bound to one incarnation of an account.

        Once that account is deleted, every call of the view about `account_id` raises
        AccountNotFoundError, even if a new account has the same id. Calls about other accounts are
        not affected. The view shares the connections and the session; closing it does nothing.

        incarnation: Account.incarnation, or incarnation_of(state). Raises ValueError for any other
        string.
        """
        tokens.decode_incarnation(incarnation)
        view = copy.copy(self)
        view._guard = Guard(account_id, incarnation)
        return view

    @property
    def session(self) -> Session:
        """The states that reads at Consistency.SESSION show at least."""
        return self._session

    async def locate(self, account_id: str) -> cluster_pb2.LocateResponse:
        """Where the account is or would be: slot, shard with its leader, nodes."""
        request = cluster_pb2.LocateRequest(account_id=account_id)
        reply: cluster_pb2.LocateResponse = await self._send(request, self._settings.deadline_s)
        return reply

    async def cluster_map(self) -> cluster_pb2.ClusterMap:
        """Nodes, shards and who leads them, as the target knows."""
        request = cluster_pb2.GetClusterMapRequest()
        reply: cluster_pb2.GetClusterMapResponse = await self._send(
            request, self._settings.deadline_s
        )
        return reply.map

    async def capabilities(self) -> cluster_pb2.GetCapabilitiesResponse:
        """Limits, levels and features of this cluster."""
        request = cluster_pb2.GetCapabilitiesRequest()
        reply: cluster_pb2.GetCapabilitiesResponse = await self._send(
            request, self._settings.deadline_s
        )
        return reply
