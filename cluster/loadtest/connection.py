"""The gRPC stubs of a load test, with the retries that docs/api.md recommends."""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final

import grpc

from mailraft.cluster.loadtest.leaders import LeaderAddresses
from mailraft.v1 import (
    account_pb2_grpc,
    blob_pb2_grpc,
    cluster_pb2,
    cluster_pb2_grpc,
    identity_pb2_grpc,
    login_pb2_grpc,
    mailbox_pb2_grpc,
    message_service_pb2_grpc,
    query_pb2_grpc,
    submission_pb2_grpc,
)
from mailraft.wire import errors
from mailraft.wire.credentials import AnyCredentials, open_channel

# This is the deadline and the retry time of the calls that create, check and delete accounts.
MAINTENANCE_TIMEOUT_S: Final = 60.0
_FIRST_DELAY_S: Final = 0.1
_DELAY_MAX_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class LoadTarget:
    """The servers of the cluster under test, and the certificate to present to them."""

    addresses: Sequence[str]
    credentials: AnyCredentials


class ServiceStubs:
    """The generated stubs on the channel to one server."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self.channel = channel
        self.accounts = account_pb2_grpc.AccountServiceStub(channel)
        self.blobs = blob_pb2_grpc.BlobServiceStub(channel)
        self.cluster = cluster_pb2_grpc.ClusterServiceStub(channel)
        self.identity = identity_pb2_grpc.IdentityServiceStub(channel)
        self.logins = login_pb2_grpc.LoginServiceStub(channel)
        self.mailboxes = mailbox_pb2_grpc.MailboxServiceStub(channel)
        self.messages = message_service_pb2_grpc.MessageServiceStub(channel)
        self.queries = query_pb2_grpc.QueryServiceStub(channel)
        self.submissions = submission_pb2_grpc.SubmissionServiceStub(channel)


@dataclass(slots=True)
class RetryLimits:
    """How long a call is retried. No retry starts after the monotonic time `end_s`."""

    duration_s: float
    end_s: float = math.inf
    reasons: Counter[str] | None = None  # If it is set, the retries are counted here.


class StubConnection:
    """Calls one server, and changes to the next one when that becomes unavailable."""

    def __init__(self, target: LoadTarget) -> None:
        channels = [open_channel(each, target.credentials) for each in target.addresses]
        self._servers = [ServiceStubs(each) for each in channels]
        self.stubs = self._servers[0]
        self._credentials = target.credentials
        self._leaders = LeaderAddresses()
        self._nodes: dict[str, ServiceStubs] = {}

    async def close(self) -> None:
        for each in (*self._servers, *self._nodes.values()):
            await each.channel.close(None)

    async def call[T](
        self,
        attempt: Callable[[ServiceStubs], Awaitable[T]],
        limits: RetryLimits | None = None,
        *,
        leader_of: str = "",
    ) -> T:
        """Repeat `attempt` after temporary errors. It must send the same request ID each time.

        The first attempt goes to the leader of the account `leader_of`, if one is given.
        """
        limits = limits or RetryLimits(MAINTENANCE_TIMEOUT_S)
        end_s = time.monotonic() + limits.duration_s
        backoff_s = _FIRST_DELAY_S
        stubs = await self._find_leader(leader_of) if leader_of else self.stubs
        while True:
            try:
                return await attempt(stubs)
            except errors.MailraftError as raised:
                error = raised
            except grpc.RpcError as raised:
                error = errors.from_rpc_error(raised)
            if stubs is self.stubs and _is_server_failure(error):
                self._servers.append(self._servers.pop(0))
                self.stubs = self._servers[0]
            delay_s = max(backoff_s * random.uniform(0.5, 1), (error.retry_after_ms or 0) / 1000)
            if not _is_temporary(error) or time.monotonic() + delay_s > min(end_s, limits.end_s):
                raise error
            if limits.reasons is not None:
                limits.reasons[get_reason(error)] += 1
            await asyncio.sleep(delay_s)
            backoff_s = min(2 * backoff_s, _DELAY_MAX_S)
            stubs = self.stubs

    async def _find_leader(self, account_id: str) -> ServiceStubs:
        address = await self._leaders.find(account_id, self.stubs.cluster)
        if not address:
            return self.stubs
        if address not in self._nodes:
            self._nodes[address] = ServiceStubs(open_channel(address, self._credentials))
        return self._nodes[address]

    async def read_cluster_id(self) -> str:
        request = cluster_pb2.GetCapabilitiesRequest()
        response = await self.call(
            lambda stubs: stubs.cluster.GetCapabilities(request, timeout=10), RetryLimits(2)
        )
        return response.cluster_id


def get_reason(error: errors.MailraftError) -> str:
    """Return the name of an error's reason, or that of its status code if it has no reason."""
    return error.name if error.reason else error.code.name


def _is_server_failure(error: errors.MailraftError) -> bool:
    return get_reason(error) in ("UNAVAILABLE", "SHUTTING_DOWN")


def _is_temporary(error: errors.MailraftError) -> bool:
    codes = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
    return error.retryable or error.code in codes
