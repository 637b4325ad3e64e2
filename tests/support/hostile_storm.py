"""A seeded fuzzer that sends malformed calls and connections to every port of a test cluster.

It does not know the correct response to a call. It only checks that every call receives a
deliberate status, and that none crashes a handler.
"""

from __future__ import annotations

import asyncio
import os
import random
import ssl
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc
from google.protobuf.descriptor import MethodDescriptor

import fuzzing
import hostile_calls
import hostile_ports
from hostile_calls import MessageFiller
from mailraft.cluster.ops.certs import authority
from mailraft.internal.v1 import raft_pb2
from mailraft.node.peers.framing import encode_frame
from mailraft.v1 import delivery_pb2
from mailraft.wire import limits
from mailraft.wire.credentials import Credentials, open_channel
from mailraft.wire.server.access import PRINCIPAL_KEY, Role
from two_ports import methods

CALL_S_MAX = 2.0
WORKERS = 48
CONCURRENT_CONNECTIONS = 16
ROLES_BY_CERTIFICATE = {
    "client": Role.SERVICE,
    "limited": Role.SERVICE,
    "auditor": Role.AUDITOR,
    "router": Role.ROUTER,
    "node-9": Role.NODE,  # The CA signed this certificate, but the node is not in the map.
    "node-1": Role.NODE,
}
# gRPC itself reports these texts for a call that it interrupted or rejected before any handler ran.
_TRANSPORT_ERRORS = ("Internal error from Core", "Stream removed", "RST_STREAM", "Too many pings")
EXCHANGE = "/mailraft.internal.v1.PeerService/Exchange"
RAFT_SENDERS = ("node-9", "node-1", "client")
DELIVER = "/mailraft.v1.MessageService/DeliverMessages"


@dataclass(frozen=True, slots=True)
class FuzzTargets:
    """The cluster under test: its gRPC, metrics and peer ports, certificate directory, ID and
    accounts.
    """

    grpc: Mapping[str, str]
    http: Sequence[str]
    certs: Path
    cluster_id: str
    accounts: Sequence[str]
    peer_ports: Sequence[str] = ()


@dataclass(slots=True)
class FuzzResults:
    """The counts of what the fuzzer sent and received, and a list of the unexpected responses."""

    sent: Counter[str] = field(default_factory=Counter)
    responses: Counter[str] = field(default_factory=Counter)
    unexpected: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        kinds = ", ".join(f"{count:,} {kind}" for kind, count in self.sent.most_common())
        codes = ", ".join(f"{code} {count:,}" for code, count in self.responses.most_common())
        return f"{self.sent.total():,} calls and connections: {kinds}\nresponses: {codes}"


class RpcFuzzer:
    """Sends randomly chosen malformed calls to a test cluster.

    Use it as an async context manager, which issues its certificates and closes its channels.
    """

    def __init__(self, targets: FuzzTargets, *, seed: int) -> None:
        self._targets, self._seed = targets, seed
        self.results = FuzzResults()
        self._channels: dict[tuple[str, str], grpc.aio.Channel] = {}
        self._connecting = asyncio.Semaphore(CONCURRENT_CONNECTIONS)
        self._mail = fuzzing.load_malformed_messages()
        self._paths = list(methods())
        self._seeds: dict[str, list[bytes]] = {}
        self._kinds: list[tuple[int, Callable[[random.Random], Awaitable[None]]]] = [
            (640, self._send_mutated_request),
            (100, self._send_wrong_type),
            (90, self._send_deep_nesting),
            (60, self._send_bad_metadata),
            (60, self._send_malformed_mail),
            (30, self._send_bad_raft_frames),
            (12, self._send_to_peer_port),
            (4, self._send_oversized),
            (4, self._send_raw_bytes),
            (4, self._send_bad_http2),
            (4, self._send_to_metrics_port),
            (2, self._call_without_certificate),
        ]

    async def __aenter__(self) -> RpcFuzzer:
        directory = self._targets.certs
        for name, role in ROLES_BY_CERTIFICATE.items():
            if not (directory / f"{name}.pem").exists():
                limited = ["nobody-*"] if name == "limited" else []
                authority.issue(directory, name, role, accounts=limited)
        for path, method in self._paths:
            known: dict[str, str | bytes] = {
                "account_id": self._targets.accounts[0],
                "request_id": os.urandom(16),
            }
            text = self._targets.accounts[-1]
            filled = list(
                hostile_calls.generate_requests(method.input_type, MessageFiller(b"x", text, known))
            )
            self._seeds[path] = [b"", *filled]
        return self

    async def __aexit__(self, *_: object) -> None:
        await asyncio.gather(*(channel.close(None) for channel in self._channels.values()))

    async def run(self, calls: int) -> FuzzResults:
        """Send the given number of malformed calls as fast as the servers respond."""
        remaining = iter(range(calls))

        async def worker(number: int) -> None:
            rng = random.Random(f"{self._seed}-{number}")
            weights = [weight for weight, _ in self._kinds]
            kinds = [kind for _, kind in self._kinds]
            for _ in remaining:
                (kind,) = rng.choices(kinds, weights)
                self.results.sent[kind.__name__.strip("_").replace("_", " ")] += 1
                await kind(rng)

        async with asyncio.TaskGroup() as group:
            for number in range(WORKERS):
                group.create_task(worker(number))
        return self.results

    # ---- Malformed calls -------------------------------------------------------------------------

    async def _send_mutated_request(self, rng: random.Random) -> None:
        """Send a valid request with a few mutated bytes, to a random RPC with a random role."""
        path, method = rng.choice(self._paths)
        many = rng.randrange(1, 4) if method.client_streaming else 1
        changed = [fuzzing.mutate_bytes(rng, self._seeds[path]) for _ in range(many)]
        await self._call(rng, path, changed)

    async def _send_wrong_type(self, rng: random.Random) -> None:
        path, _ = rng.choice(self._paths)
        other, _ = rng.choice(self._paths)
        await self._call(rng, path, [rng.choice(self._seeds[other])])

    async def _send_deep_nesting(self, rng: random.Random) -> None:
        """Send a request whose messages are nested around or beyond the parser's depth limit."""
        path, method = rng.choice(self._paths)
        inner = b""
        tag = bytes((rng.choice(_message_fields(method)) << 3 | 2,))
        for _ in range(rng.choice((90, 110, 1_000))):
            inner = tag + _varint(len(inner)) + inner
        await self._call(rng, path, [inner])

    async def _send_bad_metadata(self, rng: random.Random) -> None:
        """Send a call with oversized or invalid metadata, or metadata that only a router may
        send.
        """
        path, _ = rng.choice(self._paths)
        text = "".join(chr(rng.randrange(0x21, 0x7F)) for _ in range(rng.choice((1, 100, 7_000))))
        pairs: list[tuple[str, str | bytes]] = [
            (PRINCIPAL_KEY, "operator/admin"),
            (PRINCIPAL_KEY, text),
            ("x-mailraft-account", text),
            ("x-mailraft-epoch", text),
            ("traceparent", text),
            ("hostile-bin", os.urandom(rng.choice((0, 10, 20_000)))),
        ]
        pair = rng.choice(pairs)
        await self._call(rng, path, [rng.choice(self._seeds[path])], [pair] * rng.choice((1, 2, 3)))

    async def _send_malformed_mail(self, rng: random.Random) -> None:
        """Send a well-formed delivery that contains a malformed email message."""
        raw = rng.choice(self._mail)
        if rng.random() < 0.5:
            raw = fuzzing.mutate_bytes(rng, [raw])[: 256 * 1024]
        accounts = rng.sample(list(self._targets.accounts), k=min(2, len(self._targets.accounts)))
        request = delivery_pb2.DeliverMessagesRequest(
            deliveries=[
                delivery_pb2.Delivery(
                    request_id=rng.randbytes(16),
                    content=delivery_pb2.Content(raw=raw or b"\n"),
                    recipients=[delivery_pb2.Recipient(account_id=each) for each in accounts],
                )
            ]
        )
        await self._call(rng, DELIVER, [request.SerializeToString()], name="client")

    async def _send_bad_raft_frames(self, rng: random.Random) -> None:
        """Send Raft frames with a wrong cluster, node or replica ID, or with corrupt bytes."""
        name = rng.choice(RAFT_SENDERS)
        await self._call(rng, EXCHANGE, self._build_bad_raft_frames(rng), name=name)

    def _build_bad_raft_frames(self, rng: random.Random) -> list[bytes]:
        own_authority = rng.random() < 0.5
        hello = raft_pb2.Hello(
            cluster_id=self._targets.cluster_id if own_authority else "another",
            from_node=rng.choice((2, 3, 9)),  # This is never the node of the certificate.
            to_node=rng.randrange(5),
            session=rng.getrandbits(63),
        )
        envelope = raft_pb2.Envelope(
            group=rng.randrange(12),
            from_replica=rng.getrandbits(40),
            to_replica=rng.getrandbits(40),
            term=rng.getrandbits(50),
            append_entries=raft_pb2.AppendEntries(prev_log_index=rng.getrandbits(40)),
        )
        frames = [
            raft_pb2.ExchangeRequest(hello=hello).SerializeToString(),
            raft_pb2.ExchangeRequest(envelopes=[envelope]).SerializeToString(),
        ]
        if rng.random() < 0.5:
            frames = [fuzzing.mutate_bytes(rng, frames) for _ in range(3)]
        return frames

    async def _send_oversized(self, rng: random.Random) -> None:
        path, _ = rng.choice(self._paths)
        size_bytes = limits.RPC_MAX_BYTES * rng.choice((1, 2, 5))
        await self._call(rng, path, [b"\n" + _varint(size_bytes) + bytes(size_bytes)])

    async def _call(
        self,
        rng: random.Random,
        path: str,
        messages: Sequence[bytes],
        metadata: Sequence[tuple[str, str | bytes]] = (),
        name: str = "",
    ) -> None:
        port = rng.choice(list(self._targets.grpc))
        channel = self._channel(port, name or rng.choice(list(ROLES_BY_CERTIFICATE)))
        code, details = await _call_for_status(channel, path, messages, metadata)
        self.results.responses[code.name] += 1
        crashed = code in (grpc.StatusCode.UNKNOWN, grpc.StatusCode.INTERNAL)
        if crashed and not any(each in details for each in _TRANSPORT_ERRORS):
            self.results.unexpected.append(f"{port} {path}: {code.name} {details[:200]}")

    def _channel(self, port: str, name: str) -> grpc.aio.Channel:
        if (port, name) not in self._channels:
            credentials = Credentials(self._targets.certs, name)
            own = (("grpc.max_send_message_length", -1), ("grpc.max_metadata_size", 1 << 20))
            address = self._targets.grpc[port]
            self._channels[port, name] = open_channel(address, credentials, own)
        return self._channels[port, name]

    # ---- Malformed connections -------------------------------------------------------------------

    async def _send_raw_bytes(self, rng: random.Random) -> None:
        """Send random bytes that are not TLS, or that only start like TLS."""
        start = rng.choice(
            (b"", b"\x16\x03\x01", b"\x16\x03\x03\x02\x00\x01", b"GET / HTTP/1.1\r\n")
        )
        await self._send_raw(rng, start + rng.randbytes(rng.choice((0, 1, 50, 5_000))), None)

    async def _send_bad_http2(self, rng: random.Random) -> None:
        """Connect with a valid certificate, and send an arbitrary or truncated HTTP/2 frame."""
        name = rng.choice(("client", "node-9"))
        session = hostile_ports.create_tls_context(self._targets.certs, name)
        data = rng.choice(hostile_ports.wrap_in_http2(rng.randbytes(rng.choice((0, 8, 300)))))
        if rng.random() < 0.5:
            data = data[: rng.randrange(len(data))]
        await self._send_raw(rng, data, session)

    async def _send_to_metrics_port(self, rng: random.Random) -> None:
        if not self._targets.http:
            return
        data = rng.choice(hostile_ports.wrap_in_http1(rng.randbytes(rng.choice((0, 8, 20_000)))))
        await self._send_raw(rng, data, None, rng.choice(list(self._targets.http)))

    async def _send_to_peer_port(self, rng: random.Random) -> None:
        """Send bad Raft frames, with valid or corrupt lengths, in TLS or in plaintext."""
        if not self._targets.peer_ports:
            return
        data = b"".join(map(encode_frame, self._build_bad_raft_frames(rng)))
        data = rng.choice((data, fuzzing.mutate_bytes(rng, [data]), rng.randbytes(5_000)))
        name = rng.choice((*RAFT_SENDERS, ""))
        session = hostile_ports.create_tls_context(self._targets.certs, name) if name else None
        await self._send_raw(rng, data, session, rng.choice(list(self._targets.peer_ports)))

    async def _call_without_certificate(self, rng: random.Random) -> None:
        """Make a call without a client certificate, either over TLS or in plaintext."""
        address = rng.choice(list(self._targets.grpc.values()))
        if rng.random() < 0.5:
            authority = grpc.ssl_channel_credentials((self._targets.certs / "ca.pem").read_bytes())
            override = (("grpc.ssl_target_name_override", "mailraft"),)
            channel = grpc.aio.secure_channel(address, authority, override)
        else:
            channel = grpc.aio.insecure_channel(address)
        async with self._connecting, channel:
            code, details = await _call_for_status(
                channel, "/grpc.health.v1.Health/Check", [b""], ()
            )
        self.results.responses[f"{code.name} (no certificate)"] += 1
        if code is grpc.StatusCode.OK:
            self.results.unexpected.append(
                f"{address} accepted a call without a certificate: {details}"
            )

    async def _send_raw(
        self, rng: random.Random, data: bytes, session: ssl.SSLContext | None, address: str = ""
    ) -> None:
        address = address or rng.choice(list(self._targets.grpc.values()))
        async with self._connecting:
            try:
                await hostile_ports.send_raw(address, [data], session)
            except (OSError, ssl.SSLError) as error:
                self.results.responses[f"connection: {type(error).__name__}"] += 1
            else:
                self.results.responses["connection"] += 1


async def _call_for_status(
    channel: grpc.aio.Channel,
    path: str,
    messages: Sequence[bytes],
    metadata: Sequence[tuple[str, str | bytes]],
) -> tuple[grpc.StatusCode, str]:
    untyped: Any = channel  # gRPC's type stubs allow neither raw bytes nor EOF.
    call = untyped.stream_stream(path)(iter(messages), timeout=CALL_S_MAX, metadata=tuple(metadata))
    try:
        if await call.read():
            return grpc.StatusCode.OK, ""
        return await call.code(), await call.details()
    except grpc.aio.AioRpcError as error:
        return error.code(), error.details() or ""
    except asyncio.InvalidStateError, grpc.aio.UsageError:
        return grpc.StatusCode.CANCELLED, "the call ended while the request was being sent"
    finally:
        with suppress(asyncio.InvalidStateError):
            call.cancel()


def _message_fields(method: MethodDescriptor) -> list[int]:
    """Return the numbers of the request's message fields whose tag fits in one byte."""
    numbers = [each.number for each in method.input_type.fields if each.message_type is not None]
    return [each for each in numbers if each < 16] or [1]


def _varint(number: int) -> bytes:
    out = bytearray()
    while number > 0x7F:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    out.append(number)
    return bytes(out)
