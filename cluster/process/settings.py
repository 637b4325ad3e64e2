"""Settings of a node and of a router: one TOML file, and over it the environment (MAILRAFT_*).

A bad setting ends the process before it has touched anything, with one line that names it.
"""

from __future__ import annotations

import difflib
import os
import re
import socket
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal, Self, TypeVar

from pydantic import AfterValidator, Field, ValidationError, model_validator
from pydantic_settings import BaseSettings, PydanticBaseSettingsSource, SettingsConfigDict

from mailraft.cluster import textfile
from mailraft.cluster.control.topology.addresses import is_loopback, split_address
from mailraft.cluster.errors import SettingsError
from mailraft.cluster.process.log_level import LogLevel

ENV_PREFIX = "MAILRAFT_"
MIB = 1024 * 1024
# Labels may be international (RFC 6531). An address literal is a domain too (RFC 5321).
_DOMAIN = re.compile(r"(?:(?:[\w-]|[^\s\x00-\x7f])++\.?)++|\[[\w.:]+\]")


def _checked_address(address: str) -> str:
    split_address(address)
    return address


def _checked_door(door: str) -> str:
    return door if not door or door.startswith("/") else _checked_address(door)


def _checked_domain(domain: str) -> str:
    if not _DOMAIN.fullmatch(domain):
        raise ValueError('each entry must be one domain, as in ["example.org", "example.com"]')
    return domain


Domain = Annotated[str, AfterValidator(_checked_domain)]
Address = Annotated[str, AfterValidator(_checked_address)]
Door = Annotated[str, AfterValidator(_checked_door)]
LogFormat = Literal["auto", "json", "console"]
Room = Literal["node", "router", "client", "gateway", "cluster", "wire"]


class ProcessSettings(BaseSettings):
    """What every long-running process needs."""

    model_config = SettingsConfigDict(
        env_prefix=ENV_PREFIX,
        extra="forbid",
        frozen=True,
        # What is below a field becomes its line in docs/configuration.md.
        use_attribute_docstrings=True,
    )

    certs_folder: Path | None = None
    """ca.pem and this process' certificate and key. Needed unless `insecure`."""
    certificate: str = Field(default="", pattern=r"^[a-z0-9-]{0,63}$")
    """The certificate's name in `certs_folder`; empty: node-NUMBER, router, or gateway. A gateway
    uses client if the folder has no certificate of the gateway role."""
    insecure: bool = False
    """Plain text, without any proof of who calls. Only on loopback."""
    metrics_address: Address | None = None
    """HOST:PORT of /metrics, /livez and /readyz; none: not served. Plain HTTP on loopback, HTTPS
    elsewhere, with this process' certificate, to whoever shows one of the same authority."""
    log_level: LogLevel = LogLevel.INFO
    """The least that is logged, to standard error."""
    log_levels: dict[Room, LogLevel] = Field(default_factory=dict)
    """The least that is logged by a room (node, router, client, gateway, cluster, wire), where it
    is not `log_level`."""
    log_format: LogFormat = "auto"
    """auto: readable lines on a terminal, JSON elsewhere."""
    log_key_file: Path | None = None
    """Keys the hash that stands for an account in log lines (`mailraft account log-name`): any 16
    bytes or more, the same for all processes; none: a new key at each start."""
    audit_file: Path | None = None
    """Every refusal, every call by which an operator acts or reads mail, every change of a
    password or alias, every account deletion, and every login at a gateway is appended here
    (`mailraft audit tail`); none: a node takes audit.jsonl in its `data_dir`, the others their
    log."""
    trace_address: Address | None = None
    """HOST:PORT, on loopback, of a collector that takes OpenTelemetry's OTLP over gRPC in plain
    text; none: nothing is traced. Needs the extra mailraft[tracing]."""
    trace_share: float = Field(default=0.01, ge=0, le=1)
    """The share of calls that begin a trace here. A call that brings its own is not asked again."""
    connections_max: int = Field(default=4_096, ge=16)
    """Connections that callers may have open; the next is closed. Stay below the limit of open
    files."""
    stop_grace_s: float = Field(default=5.0, ge=0, le=300)
    """How long calls that run may go on once the process is told to stop, in seconds."""

    @model_validator(mode="after")
    def _tls_unless_insecure(self) -> Self:
        if self.insecure and self.metrics_address and not is_loopback(self.metrics_address):
            raise ValueError("metrics_address: must be on loopback while insecure")
        if not self.insecure and self.certs_folder is None:
            raise ValueError("certs_folder: needed unless insecure (make one: mailraft certs init)")
        return self

    @model_validator(mode="after")
    def _traces_stay_on_this_host(self) -> Self:
        if self.trace_address is not None and not is_loopback(self.trace_address):
            raise ValueError("trace_address: must be on loopback (run a collector on this host)")
        return self

    @classmethod
    def settings_customise_sources(
        cls,
        settings_cls: type[BaseSettings],  # noqa: ARG003  # pydantic-settings passes all by name
        init_settings: PydanticBaseSettingsSource,
        env_settings: PydanticBaseSettingsSource,
        dotenv_settings: PydanticBaseSettingsSource,  # noqa: ARG003
        file_secret_settings: PydanticBaseSettingsSource,  # noqa: ARG003
    ) -> tuple[PydanticBaseSettingsSource, ...]:
        # The file's content is passed to the constructor, and the environment overrides it.
        return (env_settings, init_settings)


class ServerSettings(ProcessSettings):
    """What nodes and routers need: they serve the API."""

    listen_address: Address
    """HOST:PORT of the one gRPC port."""
    map_file: Path
    """What the cluster began with, from `mailraft config map`; the same file for every process."""
    slow_call_ms: int = Field(default=1_000, ge=0)
    """Calls that take longer are logged with the reason (`mailraft slow-log`), in ms; 0: none."""
    caller_calls_per_s: int = Field(default=20_000, ge=1)
    """Calls, and items of batches, that one certificate may make of this process in a second; those
    beyond are told when to come back (RATE_LIMITED). Twice as many pass at once. Nodes and routers
    have no limits: what they carry was counted where it came in."""
    caller_recipients_per_s: int = Field(default=100_000, ge=1)
    """Recipients of deliveries, in the same way."""
    caller_bytes_per_s: int = Field(default=256 * MIB, ge=64 * 1024)
    """Bytes of requests, in the same way; uploads wait instead."""
    caller_calls_max: int = Field(default=3_072, ge=1)
    """Calls that one certificate may have open at once; the next is OVERLOADED, with a delay."""
    caller_streams_max: int = Field(default=3_072, ge=1)
    """The same of streams."""

    @model_validator(mode="after")
    def _others_need_tls(self) -> Self:
        if self.insecure and not is_loopback(self.listen_address):
            raise ValueError("insecure: only allowed while listen_address is on loopback")
        return self


class NodeSettings(ServerSettings):
    """One storage node."""

    node: int = Field(ge=1, lt=2**32)
    """This node's number in the cluster map."""
    data_dir: Path
    """Everything that this node stores."""
    reach: dict[int, Address] = Field(default_factory=dict)
    """HOST:PORT by node number, of nodes that this one gets to by another address than callers."""
    block_cache_bytes: int = Field(default=256 * MIB, ge=MIB)
    """Memory for what was read from disk lately."""
    memtable_bytes: int = Field(default=64 * MIB, ge=4 * MIB)
    """Memory for what was written lately, of all shards together; then it is flushed to tables."""
    disk_reserve_bytes: int = Field(default=2 * 1024 * MIB, ge=0)
    """With less free on the disk of `data_dir` this node takes no new mail as a leader, hands
    leadership over, and still takes deletes; of a small disk `disk_reserve_ratio` is less. 0: no
    reserve."""
    disk_reserve_ratio: float = Field(default=0.1, ge=0, le=0.5)
    """The same as a share of the disk: the smaller of both counts."""
    scrub_bytes_per_s: int = Field(default=8 * MIB, ge=0)
    """How fast this node reads all that it stores once a day, looking for damage. 0: only when told
    to (`mailraft check repair`)."""
    native_core: bool = True
    """Use the native core, if a compiler built it at installation. Without it a node stores the
    same bytes, more slowly."""


class RouterSettings(ServerSettings):
    """One router."""

    drain_s: float = Field(default=1.0, ge=0, le=60)
    """How long new calls are still taken once health watchers are told of the stop, in seconds."""
    zone: str = ""
    """Where it runs, by the nodes' names of zones: reads that any replica may serve go to one in
    this zone, unless it is busy. Empty: wherever they are served soonest."""
    calls_max: int = Field(default=4_096, ge=1)
    """Calls that are open at once, streams apart; the next is OVERLOADED, with a delay."""


class GatewaySettings(ProcessSettings):
    """One gateway: doors for mail programs and mail servers."""

    server: str = Field(min_length=1)
    """HOST:PORT of a router or a node; several, to fall back on, with commas between them."""
    name: str = Field(default_factory=socket.getfqdn)
    """Of this host, as greetings tell it."""
    domains: list[Domain] = Field(default_factory=list)
    """Whose addresses may do without theirs: with example.org, mail for alice@example.org goes to
    the account alice if there is none of the whole address. None: of any domain."""
    lmtp_address: Door = ""
    """Where mail servers deliver (LMTP): HOST:PORT, or the path of a socket; empty: nowhere. It is
    plain text, and whoever connects may deliver."""
    imap_address: Door = ""
    """Where mail programs read mail (IMAP), with STARTTLS. `[::]:143` is every address, of IPv4
    too."""
    imaps_address: Door = ""
    """The same with TLS from the first byte."""
    imap_cache_bytes: int = Field(default=128 * MIB, ge=0)
    """Memory for flags, envelopes and the like of mailboxes that were read lately. One mailbox may
    take half of it."""
    tls_certificate: Path | None = None
    """What mail programs see: the certificate of this host, with those above it. It is read again
    when it was replaced."""
    tls_key: Path | None = None
    """Its key."""
    postfix_maps_address: Door = ""
    """Where Postfix looks up addresses (`socketmap`), in the same way."""
    postfix_sasl_address: Door = ""
    """Where Postfix has passwords checked (`smtpd_sasl_type = dovecot`), in the same way."""
    mails_max: int = Field(default=32, ge=1)
    """Maximum number of incoming messages (LMTP and APPEND) that are written to the store at the
    same time. Others wait in memory (128 MiB in total) or in temporary files in TMPDIR."""
    imap_connections_max: int = Field(default=10_000, ge=1, le=10_000)
    """Connections of mail programs; the next is told so and closed. For more, run more gateways.
    `connections_max` counts those of mail servers."""
    imap_connections_per_user_max: int = Field(default=200, ge=0)
    """IMAP connections that one account may have to this gateway; 0 means no limit."""
    imap_connections_per_address_max: int = Field(default=5_000, ge=0)
    """IMAP connections that one client address may have to this gateway; 0 means no limit. All
    users of a webmail server share its address."""
    default_mailboxes: bool = True
    """Create and subscribe Sent, Drafts, Trash, Junk and Archive at an account's first IMAP
    login."""

    @model_validator(mode="after")
    def _lookups_need_domains(self) -> Self:
        # Postfix asks about mail that goes out too: info@ of any domain would be the alias info.
        if self.postfix_maps_address and not self.domains:
            raise ValueError("domains: needed for postfix_maps_address")
        return self

    @model_validator(mode="after")
    def _passwords_need_tls(self) -> Self:
        if self.tls_certificate is None and self.imaps_address:
            raise ValueError("tls_certificate: needed for imaps_address")
        if self.tls_certificate is None and not self.plain_login:
            raise ValueError("tls_certificate: needed unless imap_address is on loopback")
        if (self.tls_certificate is None) != (self.tls_key is None):
            raise ValueError("tls_key: goes together with tls_certificate")
        return self

    @property
    def plain_login(self) -> bool:
        """Whether passwords may come without TLS: from this host alone."""
        address = self.imap_address
        return not address or address.startswith("/") or is_loopback(address)


S = TypeVar("S", bound=ProcessSettings)
Origin = Literal["default", "file", "environment"]


@dataclass(frozen=True, slots=True)
class Effective:
    """A setting as a process has it. No setting holds a secret: keys and certificates are files."""

    name: str
    value: str | int | float | bool | None
    origin: Origin


def load(kind: type[S], path: Path | None) -> S:
    """Settings from a TOML file (None: from the environment alone).

    Relative paths in the file are relative to it. Raises SettingsError.
    """
    try:
        return kind(**_read(path))  # type: ignore[arg-type]  # pydantic checks them
    except ValidationError as error:
        raise SettingsError(_one_line(error, path, kind)) from None


def kind_of(path: Path | None) -> type[NodeSettings | RouterSettings | GatewaySettings]:
    """Whose settings these are: a node's have a number or a folder, a gateway's have doors. Raises
    SettingsError.
    """
    names = _read(path).keys() | environment()
    if {"node", "data_dir"} & names:
        return NodeSettings
    doors = {name for name, field in GatewaySettings.model_fields.items() if field.default == ""}
    doors -= ServerSettings.model_fields.keys() | RouterSettings.model_fields.keys()
    return GatewaySettings if doors & names else RouterSettings


def effective(loaded: ProcessSettings, path: Path | None) -> list[Effective]:
    """Every setting that `load` made of the same file, and where it came from."""
    values = loaded.model_dump(mode="json")
    in_file, in_environment = _read(path).keys(), environment()
    origins: dict[str, Origin] = {
        **dict.fromkeys(values, "default"),
        **dict.fromkeys(in_file, "file"),
        **dict.fromkeys(in_environment, "environment"),
    }
    return [Effective(name, value, origins[name]) for name, value in values.items()]


def environment() -> set[str]:
    """Names of settings that the environment may override, as pydantic-settings finds them."""
    names = {name.lower() for name in os.environ}
    prefix = ENV_PREFIX.lower()
    return {name.removeprefix(prefix) for name in names if name.startswith(prefix)}


_PATHS = (
    *("map_file", "certs_folder", "data_dir", "audit_file", "log_key_file"),
    *("tls_certificate", "tls_key"),
)


def _read(path: Path | None) -> Mapping[str, object]:
    if path is None:
        return {}
    try:
        values = tomllib.loads(textfile.read(path))
    except OSError as error:
        raise SettingsError(f"cannot read {path}: {error.strerror}") from error
    except tomllib.TOMLDecodeError as error:
        raise SettingsError(f"{path} is not TOML: {error}") from error
    except ValueError as error:
        raise SettingsError(f"{path} {error}") from error
    for name in _PATHS:
        if isinstance(value := values.get(name), str):
            values[name] = path.absolute().parent / value
    return values


def dump(path: Path, values: dict[str, str | int | float | bool | Path]) -> None:
    """Write a flat TOML file that `load` reads."""
    lines = [f"{name} = {_toml(value)}" for name, value in values.items()]
    path.write_text("\n".join([*lines, ""]), "utf-8")


def _toml(value: str | int | float | bool | Path) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int | float):
        return repr(value)
    escaped = "".join(
        f"\\u{ord(c):04x}" if ord(c) < 0x20 or ord(c) == 0x7F or c in '"\\' else c
        for c in str(value)
    )
    return f'"{escaped}"'


def _one_line(error: ValidationError, path: Path | None, kind: type[ProcessSettings]) -> str:
    # A misspelt name first: that the right one is missing only follows from it.
    found = error.errors(include_url=False)
    first, *others = sorted(found, key=lambda each: each["type"] != "extra_forbidden")
    name = ".".join(str(part) for part in first["loc"])
    what = first["msg"].removeprefix("Value error, ")
    if not name:  # a rule over several fields names its field by itself
        name, _, what = what.partition(": ")
    match first["type"]:
        case "missing":
            what = f"is not set (in the file, or as {ENV_PREFIX}{name.upper()})"
        case "extra_forbidden":
            near = difflib.get_close_matches(name, kind.model_fields, 1)
            what = "there is no such setting" + "".join(f": did you mean {each}?" for each in near)
        case "value_error":
            pass
        case _:
            what = f"{what[0].lower()}{what[1:]}"
    given = "" if first["type"] in ("missing", "extra_forbidden") else _given(first["input"])
    where = f" in {path}" if path is not None else ""
    more = f" ({len(others)} more)" if others else ""
    return f"bad setting {name}{where}: {what}{given}{more}"


def _given(value: object) -> str:
    return f", not {value!r}" if isinstance(value, str | int | float | bool) else ""
