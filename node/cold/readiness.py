"""Proves that other nodes can read what this node writes to cold storage.

This node writes a probe object with a new random token, encrypted with its current key. A peer
that returns the token reads the same bucket and has that key. Comparing configurations could not
show this: two endpoints may serve buckets of the same name, and credentials may be rejected.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from typing import Any, Protocol

import grpc

from mailraft.internal.v1 import cold_storage_service_pb2 as pb
from mailraft.internal.v1 import cold_storage_service_pb2_grpc
from mailraft.node.common.interfaces import (
    ClusterView,
    Configuration,
    get_node_number,
    is_witness,
)
from mailraft.objects.encryption import (
    DecryptionError,
    KeyRing,
    NewerEncryptionError,
    UnknownKeyError,
)
from mailraft.objects.s3 import Bucket, BucketError, ObjectMissingError
from mailraft.wire.channels import ChannelCache

# The result of a check is reused for this long, so that a node with many shards sends few requests.
SUCCESS_S, FAILURE_S = 30.0, 2.0
PEER_TIMEOUT_S = 10.0
_TOKEN_BYTES = 16

# This function makes the node with the given number read this node's probe object.
AskPeer = Callable[[int], Awaitable[pb.ReadProbeResponse]]


class RunInThread(Protocol):
    def __call__(self, function: Callable[[], Any], /) -> Awaitable[Any]: ...


class Readiness:
    """Checks which nodes can read the objects that this node writes."""

    def __init__(
        self,
        view: ClusterView,
        ask_peer: AskPeer,
        now_s: Callable[[], float],
        run_in_thread: RunInThread = asyncio.to_thread,
    ) -> None:
        self._view, self._ask_peer = view, ask_peer
        self._now_s, self._run_in_thread = now_s, run_in_thread
        self._lock = asyncio.Lock()  # Each node has only one probe object.
        self._checked: tuple[Bucket, str] | None = None
        self._results: dict[int, tuple[str, float]] = {}  # The problem and its expiry time.

    async def find_problem(self, members: Configuration, bucket: Bucket, keys: KeyRing) -> str:
        """Return why a shard must not drop local bodies, or "" if all its full replicas are ready.

        Call this before a pack is uploaded and again before its locations are proposed, with the
        shard's current configuration and with the bucket and the keys of that pack.
        """
        replicas = (*members.voters, *members.learners)
        nodes = {get_node_number(each) for each in replicas if not is_witness(each)}
        async with self._lock:
            if self._checked != (bucket, keys.current.id):
                self._checked, self._results = (bucket, keys.current.id), {}
            start_s = self._now_s()
            known = {node for node, (_, until_s) in self._results.items() if start_s < until_s}
            if nodes - known:
                for node, problem in (await self._probe(nodes - known, bucket, keys)).items():
                    until_s = self._now_s() + FAILURE_S if problem else start_s + SUCCESS_S
                    self._results[node] = problem, until_s
            problems = (self._results[node][0] for node in sorted(nodes))
            return next((each for each in problems if each), "")

    async def check(self, nodes: Collection[int], bucket: Bucket, keys: KeyRing) -> dict[int, str]:
        """Check the given nodes now, and return the problem of each, or "" for a ready node."""
        async with self._lock:
            return await self._probe(nodes, bucket, keys)

    async def _probe(self, nodes: Collection[int], bucket: Bucket, keys: KeyRing) -> dict[int, str]:
        view, token = self._view, secrets.token_bytes(_TOKEN_BYTES)
        name = get_probe_name(view.cluster_id, view.node)
        try:
            await self._run_in_thread(lambda: bucket.put(name, keys.encrypt(name, token)))
        except BucketError as error:
            problem = f"{self._describe(view.node)} cannot write to the bucket: {error}"
            return dict.fromkeys(nodes, problem)

        async def check_node(node: int) -> str:
            if node == view.node:
                response = await self._run_in_thread(lambda: read_probe(bucket, keys, name))
            else:
                response = await self._ask_peer(node)
            if response.token == token:
                return ""
            cause = response.error or "it found an older object, so it uses a copy of the bucket"
            return (
                f"{self._describe(node)} cannot read what {self._describe(view.node)} writes to "
                f"{bucket.url}: {cause}"
            )

        problems = dict(zip(nodes, await asyncio.gather(*map(check_node, nodes)), strict=True))
        # A probe object that remains is harmless, and the next check replaces it.
        with suppress(BucketError):
            await self._run_in_thread(lambda: bucket.delete([name]))
        return problems

    def _describe(self, node: int) -> str:
        names = (each.name for each in self._view.peers() if each.node == node)
        return f"node {next(names, node)}"


def get_probe_name(cluster_id: str, node: int) -> str:
    return f"{cluster_id}/probes/{node}"


def read_probe(bucket: Bucket, keys: KeyRing, name: str) -> pb.ReadProbeResponse:
    """Read and decrypt a probe object. This function blocks."""
    try:
        return pb.ReadProbeResponse(token=keys.decrypt(name, bucket.get(name).data))
    except ObjectMissingError:
        cause = f"the object is not in its bucket {bucket.url}; compare the URLs and the endpoints"
    except UnknownKeyError as error:
        cause = f"its key file lacks the key {error.key_id}"
    except (DecryptionError, NewerEncryptionError) as error:
        cause = f"the object cannot be decrypted, because {error}"
    except BucketError as error:
        cause = str(error)
    return pb.ReadProbeResponse(error=cause)


def connect_to_peers(view: ClusterView, channels: ChannelCache) -> AskPeer:
    """Return the function with which a Readiness calls the other nodes."""

    async def ask_peer(node: int) -> pb.ReadProbeResponse:
        address = next((each.address for each in view.peers() if each.node == node), None)
        if address is None:
            return pb.ReadProbeResponse(error="it is not in the cluster map")
        channel = channels.connect(address, node)
        stub = cold_storage_service_pb2_grpc.ColdStorageServiceStub(channel)
        request = pb.ReadProbeRequest(cluster_id=view.cluster_id, from_node=view.node, to_node=node)
        try:
            response: pb.ReadProbeResponse = await stub.ReadProbe(request, timeout=PEER_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            return pb.ReadProbeResponse(error=f"it does not respond ({error.code().name})")
        return response

    return ask_peer
