"""The settings of nodes and routers."""

from __future__ import annotations

import hashlib
import re
import socket
from pathlib import Path
from typing import Literal, Self

from pydantic import Field, model_validator

from mailraft.cluster.control.topology.addresses import is_loopback, split_address
from mailraft.cluster.process.settings.fields import (
    MIB,
    Address,
    Duration,
    DurationMs,
    Size,
    TcpListenerAddress,
)
from mailraft.cluster.process.settings.process import ProcessSettings
from mailraft.objects.s3 import parse_url

_NODE_NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_LABEL_MAX_CHARS = 63


class CallSettings(ProcessSettings):
    """The server, the limits and the slow log for incoming gRPC calls."""

    slow_call_ms: DurationMs = Field(default=1_000, ge=0)
    """Calls that take longer than this many milliseconds are logged with the reason (see `mailraft
    slow-log`). 0 disables the slow log.
    """
    caller_calls_per_s: int = Field(default=20_000, ge=1)
    """Maximum number of calls and batch items per second from one client certificate, with bursts
    of twice as many. Further calls fail with RATE_LIMITED and a retry delay. Nodes and routers are
    exempt, because their calls were counted where they entered the cluster.
    """
    caller_recipients_per_s: int = Field(default=100_000, ge=1)
    """Maximum number of delivery recipients per second from one client certificate, enforced like
    `caller_calls_per_s`.
    """
    caller_bytes_per_s: Size = Field(default=256 * MIB, ge=64 * 1024)
    """Maximum number of request bytes per second from one client certificate, enforced like
    `caller_calls_per_s`. Uploads are slowed down instead of rejected.
    """
    caller_calls_max: int = Field(default=3_072, ge=1)
    """Maximum number of concurrent calls from one client certificate.

    Further calls fail with OVERLOADED and a retry delay. Operators' methods, health checks and
    requests for the cluster map have a small reserve.
    """
    caller_streams_max: int = Field(default=3_072, ge=1)
    """Maximum number of concurrent streams from one client certificate.

    Further streams fail with OVERLOADED and a retry delay.
    """
    polled_server: bool = True
    """Serve gRPC with the polled server, if it was tested with the installed version of grpcio.

    Otherwise the process uses grpc.aio, which needs more CPU time for concurrent calls.
    """


class ServerSettings(CallSettings):
    """The settings of the processes that serve the gRPC API: nodes and routers."""

    listen_address: TcpListenerAddress
    """HOST:PORT on which to serve gRPC."""
    map_file: Path | None = None
    """The initial cluster map, written by `mailraft config map`.

    All processes use the same file. Required unless `join` is set.
    """
    join: list[Address] = Field(default_factory=list, max_length=64)
    """The seeds, as a list of HOST:PORT: the nodes through which this process finds its cluster.

    This replaces `map_file` and `node`. `mailraft cluster init` creates a cluster of the seeds.
    """

    @model_validator(mode="after")
    def _require_map_or_seeds(self) -> Self:
        if self.map_file is None and not self.join:
            raise ValueError(
                "map_file: is not set (in the file, or as MAILRAFT_MAP_FILE), nor is join"
            )
        if self.map_file is not None and self.join:
            raise ValueError("join: cannot be combined with map_file")
        if self.insecure and not all(map(is_loopback, self.join)):
            raise ValueError("join: must have only loopback addresses if insecure is set")
        return self

    @model_validator(mode="after")
    def _require_tls_off_loopback(self) -> Self:
        if self.insecure and not is_loopback(self.listen_address):
            raise ValueError("insecure: allowed only if listen_address is a loopback address")
        return self


class NodeSettings(ServerSettings):
    """The settings of a storage node."""

    node: int | None = Field(default=None, ge=1, lt=2**32)
    """This node's number in `map_file`. With `join`, the cluster assigns the number."""
    node_name: str = ""
    """With `join`: the node's unique name. If empty, it is the first label of the host name."""
    advertise_address: str = ""
    """With `join`: the stable HOST:PORT at which other processes reach this node.

    `{node_name}` is replaced with the node's name. If empty, the address consists of that name and
    the port of `listen_address`.
    """
    zone: str = ""
    """With `join`: the node's failure domain. If empty, the node is a zone of its own."""
    physical_host: str = ""
    """With `join`: the machine on which the node runs, such as the name of a Kubernetes node.

    A machine receives only one replica of each shard. If empty, the node is a machine of its own.
    """
    data_dir: Path
    """Directory in which this node stores all its data."""
    peer_address: TcpListenerAddress | None = None
    """HOST:PORT on which to accept Raft messages from other nodes, at less CPU cost than over gRPC.

    Other nodes learn the port from this node, and connect to it at the host that they use for gRPC.
    They use gRPC if this is unset or the port is unreachable.
    """
    shared_node_certificate: bool = False
    """Accept a certificate with the name node from every peer, and use that name by default.

    All nodes can then have the same certificate, but each of them can replicate as any other.
    """
    reach: dict[int, Address] = Field(default_factory=dict)
    """Overrides the addresses at which this node connects to other nodes, as HOST:PORT by node
    number. Use it if nodes reach each other at different addresses than clients do.
    """
    block_cache_bytes: Size = Field(default=256 * MIB, ge=MIB)
    """Size of the RocksDB block cache, which holds recently read data, in bytes."""
    page_cache_bytes: Size = Field(default=64 * MIB, ge=0)
    """Size of the cache for recently listed pages of mailboxes, in bytes; 0 disables it."""
    query_cache_bytes: Size = Field(default=256 * MIB, ge=MIB)
    """Size of the cache for the sorted lists and thread counts of recently queried accounts.

    An account takes about 100 bytes per message. IMAP uses this cache only for SORT.
    """
    deletion_log_bytes: Size = Field(default=512 * MIB, ge=MIB)
    """Maximum size of the deletion log (see `mailraft audit deletions`).

    The log is a directory next to `audit_file`, and never takes more than 5% of that disk.
    """
    deletion_log_days: int = Field(default=400, ge=1)
    """Number of days after which a record leaves the deletion log."""
    memtable_bytes: Size = Field(default=64 * MIB, ge=4 * MIB)
    """Memory for recently written data of all shards together, in bytes.

    When it is full, the data is flushed to table files.
    """
    disk_reserve_bytes: Size = Field(default=2 * 1024 * MIB, ge=0)
    """Free space to keep on the disk of `data_dir`, in bytes.

    With less free space, the node rejects new mail for the shards that it leads and transfers their
    leadership, but still accepts deletions. The smaller of this value and `disk_reserve_ratio`
    applies. 0 disables the reserve.
    """
    disk_reserve_ratio: float = Field(default=0.1, ge=0, le=0.5)
    """Free space to keep, as a fraction of the disk size.

    The smaller of this value and `disk_reserve_bytes` applies.
    """
    scrub_bytes_per_s: Size | None = Field(default=None, ge=0)
    """Read rate of the daily scrub, which checks all stored data for damage, in bytes per second.

    By default, the node chooses a rate from 8 to 64 MiB/s at which a pass ends within a day.
    With 0, the node scrubs only on request (`mailraft check repair`). Unless a rate is set, a
    requested pass is as fast as the load allows.
    """
    search_index: bool = True
    """Keep the text of all messages in `data_dir`/search-index, for fast searches of their bodies.

    Without the index, a search has the same results but must read every message. Turning the index
    off deletes it.
    """
    search_index_on_demand: bool = False
    """Add an account to the search index only once its text has been searched on this node.

    This saves CPU time and disk space if searches are rare. The first search of an account must
    read every message, including cold mail.
    """
    auto_rebalance: bool = False
    """Start a rebalance automatically if this node has no replicas yet, or if it can hold a replica
    of a shard that has too few. Otherwise, a new node waits for `mailraft rebalance start`. With
    `join`, the default is true.
    """
    initial_cluster_state: Literal["auto", "new", "existing"] = "auto"
    """What a node with an empty data directory does if no other node responds.

    With `existing`, it never serves. With `new`, it starts from `map_file` at once. With `auto`, it
    first listens for four seconds, and joins the nodes of its cluster that call it.
    """
    native_core: bool = True
    """Use the native core, if a C++ compiler was present during installation.

    Without it, a node stores identical data but is slower.
    """
    cold_url: str = ""
    """The location of cold storage, as s3://BUCKET/PREFIX. All full nodes need the same value.

    Setting it moves no mail (see `mailraft cold`).
    """
    cold_key_file: Path | None = None
    """The key file of cold storage, created by `mailraft backup create-key --cold`.

    All full nodes need the same keys. The file is reloaded when it changes.
    """
    cold_credentials_file: Path | None = None
    """An AWS credentials file whose `[default]` profile has access to `cold_url`.

    The file is reloaded when it changes. If this is unset, the node finds credentials as the AWS
    tools do.
    """
    cold_endpoint: str = ""
    """The URL of the S3 server for `cold_url`. If empty, it is found as the AWS tools find it."""
    cold_region: str = ""
    """The region of the bucket in `cold_url`. If empty, it is found as the AWS tools find it."""
    cold_cache_bytes: Size = Field(default=64 * MIB, ge=0)
    """Size of the cache for data that was read from cold storage, in bytes; 0 disables it."""

    def resolve_name(self) -> str:
        """Return `node_name` or its default."""
        return self.node_name or socket.gethostname().partition(".")[0].lower()

    def resolve_address(self) -> str:
        """Return `advertise_address` or its default, with the node's name filled in."""
        _, port = split_address(self.listen_address)
        template = self.advertise_address or f"{{node_name}}:{port}"
        return template.replace("{node_name}", self.resolve_name())

    def resolve_host(self) -> str:
        """Return `physical_host`, shortened to a distinct name that fits into the cluster map."""
        if len(self.physical_host) <= _LABEL_MAX_CHARS:
            return self.physical_host
        suffix = "-" + hashlib.sha256(self.physical_host.encode()).hexdigest()[:12]
        return self.physical_host[: _LABEL_MAX_CHARS - len(suffix)] + suffix

    def resolve_auto_rebalance(self) -> bool:
        """Return `auto_rebalance` or its default, which depends on `join`."""
        return self.auto_rebalance if "auto_rebalance" in self.model_fields_set else bool(self.join)

    @model_validator(mode="after")
    def _check_identity(self) -> Self:
        if not self.join:
            if self.node is None:
                raise ValueError("node: is not set (in the file, or as MAILRAFT_NODE)")
            return self
        for name in ("node", "reach"):
            if getattr(self, name):
                raise ValueError(f"{name}: cannot be combined with join, which assigns the numbers")
        if self.initial_cluster_state == "new":
            raise ValueError(
                "initial_cluster_state: with join, run `mailraft cluster init` instead"
            )
        if not (self.insecure or self.shared_node_certificate):
            raise ValueError(
                "shared_node_certificate: required with join, which assigns the numbers"
            )
        if not _NODE_NAME.fullmatch(self.resolve_name()):
            raise ValueError(
                "node_name: must be 1 to 63 characters of a-z, 0-9 and -, "
                f"not {self.resolve_name()!r}"
            )
        if len(self.zone) > _LABEL_MAX_CHARS:
            raise ValueError(f"zone: must have at most {_LABEL_MAX_CHARS} characters")
        self._check_advertised_address()
        return self

    def _check_advertised_address(self) -> None:
        address = self.resolve_address()
        try:
            host, port = split_address(address)
        except ValueError as error:
            raise ValueError(f"advertise_address: {error}") from None
        is_wildcard = not host.strip("0.:")
        if not port or is_wildcard or not re.fullmatch(r"[\w.:-]{1,253}", host):
            raise ValueError(f"advertise_address: other processes cannot connect to {address!r}")
        if self.insecure and not is_loopback(address):
            raise ValueError("advertise_address: must be a loopback address if insecure is set")

    @model_validator(mode="after")
    def _check_cold_storage(self) -> Self:
        if not self.cold_url:
            names = ("cold_key_file", "cold_credentials_file", "cold_endpoint", "cold_region")
            if used := [name for name in names if getattr(self, name)]:
                raise ValueError(f"cold_url: required if {used[0]} is set")
            return self
        try:
            parse_url(self.cold_url)
        except ValueError as error:
            raise ValueError(f"cold_url: {error}") from None
        if self.cold_key_file is None:
            raise ValueError("cold_key_file: required, because cold storage is always encrypted")
        if self.cold_endpoint and not self.cold_endpoint.startswith(("http://", "https://")):
            raise ValueError("cold_endpoint: must begin with https:// or http://")
        return self

    @model_validator(mode="after")
    def _require_tls_for_peers_off_loopback(self) -> Self:
        if self.insecure and self.peer_address and not is_loopback(self.peer_address):
            raise ValueError("peer_address: must be a loopback address if insecure is set")
        return self


class RouterSettings(ServerSettings):
    """The settings of a router."""

    reuse_port: bool = False
    """Let several routers of one user and one cluster listen on `listen_address` (SO_REUSEPORT).

    The kernel assigns each connection to one of them. Each needs its own `metrics_address`,
    `health_address` and `audit_file`. With `join`, all need the same `certs_folder`.
    """
    drain_s: Duration = Field(default=1.0, ge=0, le=60)
    """Seconds for which the router still accepts new calls after it has reported its shutdown to
    health checkers.
    """
    zone: str = ""
    """The zone in which the router runs, named as in the cluster map.

    Reads that any replica may serve go to a replica in this zone unless it is busy. If empty, they
    go to the replica that is expected to respond first.
    """
    calls_max: int = Field(default=4_096, ge=1)
    """Maximum number of concurrent calls, excluding streams.

    Further calls fail with OVERLOADED and a retry delay. Operators' methods, health checks and
    requests for the cluster map have a small reserve.
    """
