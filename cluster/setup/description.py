"""The description of a mail server, which the file setup.toml holds."""

from __future__ import annotations

import ipaddress
import re
from collections import Counter
from collections.abc import Mapping
from pathlib import PurePosixPath
from typing import Annotated, Any, Literal, Self

from pydantic import AfterValidator, BaseModel, Field, model_validator

from mailraft.cluster.control.topology.mapfile import SHARDS_MAX
from mailraft.cluster.control.topology.witnesses import FULL_VOTERS_MIN
from mailraft.cluster.process.settings import (
    GatewaySettings,
    NodeSettings,
    RouterSettings,
    WebSettings,
)
from mailraft.cluster.process.settings.fields import MISPLACED_KEY, Domain, Hours, SettingsTable
from mailraft.cluster.process.settings.gateway.alarm_mail import AlarmAddress
from mailraft.cluster.setup import postfix_table
from mailraft.objects.s3 import SCHEME, parse_url

# A node and a gateway each use about one core, and the third is left for compaction and Postfix.
CORES_PER_NODE = 3
PROCESSES_MAX = 10
JMAP_PORT = 8443
# The name is part of node names and certificate names, which have at most 63 characters.
_HOST_NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,46}[a-z0-9])?")
_DNS_NAME = re.compile(r"([a-z0-9]([a-z0-9-]*[a-z0-9])?\.)*[a-z]([a-z0-9-]*[a-z0-9])?")
_POSTFIX_KEY = re.compile(r"([^\s/=]+/[a-z-]+/)?\w[\w.-]*", re.ASCII)
# These paths are written into systemd units and shell scripts.
_PLAIN_PATH = re.compile(r"/[\w./@+-]+", re.ASCII)
# The units and the commands of a host also depend on these settings of its processes.
_HOST_WIDE_SETTINGS = {"require_encryption", "trusted_volumes"}
_PROCESS_TABLES: dict[str, type[BaseModel]] = {
    "gateway": GatewaySettings,
    "node": NodeSettings,
    "router": RouterSettings,
    "web": WebSettings,
}


def _validate_host_name(name: str) -> str:
    if not _HOST_NAME.fullmatch(name):
        raise ValueError("a host's name must be 1 to 48 characters of a-z, 0-9 and -")
    return name


def _validate_dns_name(name: str) -> str:
    if not _DNS_NAME.fullmatch(name):
        raise ValueError("must be a host name in lower-case ASCII, such as mail.example.org")
    return name


def _validate_address(address: str) -> str:
    try:
        parsed = ipaddress.ip_address(address)
    except ValueError:
        if not _DNS_NAME.fullmatch(address):
            raise ValueError("must be an IP address or a host name, without a port") from None
        return address
    if parsed.is_unspecified or parsed.is_multicast:
        raise ValueError("must be the address at which the other hosts reach this host")
    return str(parsed)


def _validate_plain_path(path: str) -> str:
    if not _PLAIN_PATH.fullmatch(path):
        raise ValueError("must be an absolute path without spaces or special characters")
    return path


def _validate_volume(path: str) -> str:
    return path if path == "/" else _validate_plain_path(path)


def _validate_store(store: str) -> str:
    if not store.startswith(SCHEME):
        return _validate_plain_path(store)
    parse_url(store)
    return store


def _validate_postfix_key(key: str) -> str:
    if not _POSTFIX_KEY.fullmatch(key):
        raise ValueError("must be a parameter of main.cf, or SERVICE/TYPE/PARAMETER")
    return key


PostfixKey = Annotated[str, AfterValidator(_validate_postfix_key)]
ProcessCount = Annotated[int, Field(ge=1, le=PROCESSES_MAX)]
Cores = Annotated[int, Field(ge=1)]
VolumePaths = list[Annotated[str, AfterValidator(_validate_volume)]]
Settings = Annotated[dict[str, Any], Field(default_factory=dict)]


class HostDescription(SettingsTable):
    """One machine. Its tables of settings override those of the whole description."""

    address: Annotated[str, AfterValidator(_validate_address)]
    zone: str = Field(default="", max_length=63)
    witness: bool = False  # A witness host runs one witness node, and no gateway or Postfix.
    cores: Cores | None = None
    processes: ProcessCount | None = None
    nodes: ProcessCount | None = None
    gateways: ProcessCount | None = None
    require_encryption: bool | None = None
    trusted_volumes: VolumePaths | None = None
    node: Settings
    gateway: Settings
    router: dict[str, Any] | None = None  # A host runs a router only if this table is present.
    web: dict[str, Any] | Literal[False] | None = None  # With false, it runs no web process.

    @model_validator(mode="after")
    def _require_single_witness_node(self) -> Self:
        if self.witness and (self.nodes not in (None, 1) or self.gateways or self.gateway):
            raise ValueError("a witness host runs one node and no gateway")
        if self.witness and isinstance(self.web, dict):
            raise ValueError("a witness host runs no web process")
        return self

    def format_address(self, port: int) -> str:
        return f"[{self.address}]:{port}" if ":" in self.address else f"{self.address}:{port}"


class BackupDescription(SettingsTable):
    """The host that runs `mailraft backup stream`, and the options of that command."""

    host: str
    store: Annotated[str, AfterValidator(_validate_store)]
    key_file: Annotated[str, AfterValidator(_validate_plain_path)] | None = None  # On the host.
    base_every: Hours = Field(default=24, ge=0)
    keep: int = Field(default=14, ge=0)
    keep_weekly: int | None = Field(default=None, ge=0)
    keep_monthly: int | None = Field(default=None, ge=0)
    rate: int | None = Field(default=None, ge=0)  # In MiB/s.
    verify_rate: int | None = Field(default=None, ge=1)  # In MiB/s.

    @model_validator(mode="after")
    def _require_pruning(self) -> Self:
        if (self.keep_weekly or self.keep_monthly) and not self.keep:
            raise ValueError("keep_weekly and keep_monthly have no effect, because keep is 0")
        return self

    @property
    def is_bucket(self) -> bool:
        return self.store.startswith(SCHEME)


class Description(SettingsTable):
    """Everything that the administrator decides about a mail server."""

    hosts: dict[Annotated[str, AfterValidator(_validate_host_name)], HostDescription] = Field(
        min_length=1
    )
    domains: list[Domain] = Field(min_length=1)
    hostname: Annotated[str, AfterValidator(_validate_dns_name)]
    tls_certificate: str = Field(min_length=1)
    tls_key: str = Field(min_length=1)
    alarm_address: AlarmAddress = ""
    shards: int | None = Field(default=None, ge=1, le=SHARDS_MAX)
    cores: Cores = 1
    processes: ProcessCount | None = None  # Unlike `cores`, it applies to every kind of process.
    port: int = Field(default=7400, ge=1024, le=65_000)
    pop3: bool = False
    jmap: bool = False
    submissions: bool = False  # This is submission on port 465, which a new description enables.
    grpc: bool = True  # Each host runs a gateway process for the gRPC API.
    require_encryption: bool = False
    trusted_volumes: VolumePaths = Field(default_factory=list)
    backup: BackupDescription | None = None
    node: Settings
    gateway: Settings
    web: dict[str, Any] | None = None  # The hosts run web processes only if this table is present.
    postfix: dict[PostfixKey, str] = Field(default_factory=dict)

    @model_validator(mode="before")
    @classmethod
    def _convert_postfix_table(cls, values: dict[str, Any]) -> dict[str, Any]:
        if not isinstance(table := values.get("postfix"), dict):
            return values
        converted = {}
        for key, value in table.items():
            try:
                _require_postfix_parameter(key)
                converted[key] = postfix_table.format_value(key, value)
            except ValueError as error:
                raise ValueError(f"postfix.{key}: {error}") from None
        return values | {"postfix": converted}

    @model_validator(mode="after")
    def _require_keys_above_tables(self) -> Self:
        for prefix, owner in {
            "": self,
            **{f"hosts.{n}.": h for n, h in self.hosts.items()},
        }.items():
            for name, kind in _PROCESS_TABLES.items():
                own_keys = kind.model_fields.keys() - _HOST_WIDE_SETTINGS
                keys = (getattr(owner, name, None) or {}).keys() - own_keys
                for key in sorted(keys & Description.model_fields.keys()):
                    raise ValueError(f"{prefix}{name}.{key}: {MISPLACED_KEY}")
        return self

    @model_validator(mode="after")
    def _require_distinct_addresses(self) -> Self:
        [(address, count)] = Counter(each.address for each in self.hosts.values()).most_common(1)
        if count > 1:
            raise ValueError(f"hosts: {count} hosts have the address {address}")
        return self

    @model_validator(mode="after")
    def _require_two_full_hosts(self) -> Self:
        full_hosts = sum(not each.witness for each in self.hosts.values())
        if full_hosts < min(FULL_VOTERS_MIN, len(self.hosts)):
            raise ValueError(
                f"hosts: a witness needs {FULL_VOTERS_MIN} other hosts that store mail"
            )
        return self

    @model_validator(mode="after")
    def _require_known_backup_host(self) -> Self:
        if self.backup is not None and self.backup.host not in self.hosts:
            raise ValueError(f"backup.host: there is no host {self.backup.host}")
        return self

    @model_validator(mode="after")
    def _require_tls_files_in_one_place(self) -> Self:
        if self.is_tls_on_hosts != PurePosixPath(self.tls_key).is_absolute():
            raise ValueError("tls_key: must be an absolute path if and only if tls_certificate is")
        return self

    @model_validator(mode="after")
    def _require_one_recipient_delimiter(self) -> Self:
        tables: dict[str, Mapping[str, Any]] = {"postfix": self.postfix}
        tables |= {f"hosts.{name}.gateway": host.gateway for name, host in self.hosts.items()}
        expected = self.recipient_delimiter
        for name, table in tables.items():
            if table.get("recipient_delimiter", expected) != expected:
                raise ValueError(
                    f"{name}.recipient_delimiter: must be the same for Postfix and all gateways; "
                    "set only gateway.recipient_delimiter"
                )
        return self

    @property
    def recipient_delimiter(self) -> str:
        """The recipient delimiter of Postfix and the gateways, which either table may set."""
        return str({**self.postfix, **self.gateway}.get("recipient_delimiter", "+"))

    @property
    def is_tls_on_hosts(self) -> bool:
        """Whether the certificate for mail clients is on the hosts, instead of in the bundles."""
        return PurePosixPath(self.tls_certificate).is_absolute()

    @property
    def standard_listeners(self) -> dict[str, str]:
        """The gateways' listeners for mail clients, unless a table `gateway` replaces them."""
        return {
            "imap_address": "[::]:143",
            "imaps_address": "[::]:993",
            "managesieve_address": "[::]:4190",
            **({"pop3_address": "[::]:110", "pop3s_address": "[::]:995"} if self.pop3 else {}),
            **({"jmaps_address": f"[::]:{JMAP_PORT}"} if self.jmap else {}),
        }

    def has_web(self, host: HostDescription) -> bool:
        return self.web is not None and host.web is not False and not host.witness

    def count_nodes(self, host: HostDescription) -> int:
        return 1 if host.witness else host.nodes or self._count_processes(host)

    def count_gateways(self, host: HostDescription) -> int:
        return 0 if host.witness else host.gateways or self._count_processes(host)

    def count_routers(self, host: HostDescription) -> int:
        return 0 if host.router is None else self._count_grpc_processes(host)

    def count_grpc_gateways(self, host: HostDescription) -> int:
        return self._count_grpc_processes(host) if self.grpc and not host.witness else 0

    def _count_grpc_processes(self, host: HostDescription) -> int:
        # A host that is described only by `cores` has always had one, and must keep its ports.
        if host.processes or (self.processes and not host.witness):
            return self._count_processes(host)
        return 1

    def _count_processes(self, host: HostDescription) -> int:
        """Return the number that the host's own keys call for, or else the common keys."""
        if host.processes:
            return host.processes
        if self.processes and not host.cores:
            return self.processes
        return min(max(1, (host.cores or self.cores) // CORES_PER_NODE), PROCESSES_MAX)


def _require_postfix_parameter(key: str) -> None:
    """Reject a key of mailraft that was appended to the file, and so became part of `[postfix]`."""
    if key in Description.model_fields:
        raise ValueError(MISPLACED_KEY)
    tables: dict[str, type[BaseModel]] = {
        "hosts.NAME": HostDescription,
        "backup": BackupDescription,
        **_PROCESS_TABLES,
    }
    for table, kind in tables.items():
        if key in kind.model_fields and key != "recipient_delimiter":
            raise ValueError(f"is not a parameter of Postfix; move it into the table [{table}]")


def merge(base: Mapping[str, Any], *overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Merge tables of settings recursively. Later values replace earlier ones."""
    merged = dict(base)
    for override in overrides:
        for name, value in override.items():
            current = merged.get(name)
            are_tables = isinstance(current, Mapping) and isinstance(value, Mapping)
            merged[name] = merge(merged[name], value) if are_tables else value
    return merged
