"""The settings of nodes, routers and gateways: a TOML file, overridden by MAILRAFT_* variables.

An invalid setting stops the process before it changes anything, with a one-line error that names
the setting.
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
from urllib.parse import urlsplit
from zoneinfo import ZoneInfo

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
_MAIL_ADDRESS = re.compile(rf'[^\s\x00-\x1f\x7f"<>@,]+@(?:{_DOMAIN.pattern})')
_REDIRECT_SENDERS = ("sender", "recipient", "orig_recipient", "<>")


def _validate_address(address: str) -> str:
    split_address(address)
    return address


def _validate_listener(address: str) -> str:
    return address if not address or address.startswith("/") else _validate_address(address)


def _validate_domain(domain: str) -> str:
    if not _DOMAIN.fullmatch(domain):
        raise ValueError('each entry must be one domain, as in ["example.org", "example.com"]')
    return domain


def _validate_rspamd_url(url: str) -> str:
    if not url or url.startswith("/"):
        return url
    parts = urlsplit(url)
    if parts.username is not None:
        raise ValueError("must not contain a password; use rspamd_password_file")
    is_http = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
    if not is_http or parts.query or parts.fragment:
        raise ValueError("must be a URL such as http://127.0.0.1:11334, or a Unix socket path")
    return url


def _validate_mail_address(address: str) -> str:
    if address and not _MAIL_ADDRESS.fullmatch(address):
        raise ValueError("must be one mail address, such as postmaster@example.org")
    return address


def _validate_redirect_sender(sender: str) -> str:
    if sender not in _REDIRECT_SENDERS and not _MAIL_ADDRESS.fullmatch(sender):
        raise ValueError(f"must be {', '.join(_REDIRECT_SENDERS)} or one mail address")
    return sender


def _validate_time_zone(name: str) -> str:
    try:
        if name != "UTC":  # The default must work on a host without a time zone database.
            ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        raise ValueError("must be the name of a time zone, such as Europe/Berlin") from None
    return name


Domain = Annotated[str, AfterValidator(_validate_domain)]
Address = Annotated[str, AfterValidator(_validate_address)]
ListenerAddress = Annotated[str, AfterValidator(_validate_listener)]
LogFormat = Literal["auto", "json", "console"]
Component = Literal["node", "router", "client", "gateway", "cluster", "wire"]


class ProcessSettings(BaseSettings):
    """The settings that nodes, routers and gateways have in common."""

    model_config = SettingsConfigDict(
        env_prefix=ENV_PREFIX,
        extra="forbid",
        frozen=True,
        # The docstring of each field becomes its description in docs/configuration.md.
        use_attribute_docstrings=True,
    )

    certs_folder: Path | None = None
    """Directory that contains ca.pem and the certificate and key of this process.

    Required unless `insecure` is set.
    """
    certificate: str = Field(default="", pattern=r"^[a-z0-9-]{0,63}$")
    """Name of this process's certificate in `certs_folder`.

    If empty, the name is node-NUMBER, router or gateway. A gateway falls back to client if the
    directory has no certificate with the gateway role.
    """
    insecure: bool = False
    """Disable TLS and client authentication. Allowed only on loopback addresses."""
    metrics_address: Address | None = None
    """HOST:PORT on which to serve /metrics, /livez and /readyz; disabled if unset.

    Loopback addresses use plain HTTP. Other addresses use HTTPS with this process's certificate,
    and require a client certificate from the same authority.
    """
    log_level: LogLevel = LogLevel.INFO
    """Minimum severity of the messages that are logged to standard error."""
    log_levels: dict[Component, LogLevel] = Field(default_factory=dict)
    """Log level per component (node, router, client, gateway, cluster, wire), overriding
    `log_level`.
    """
    log_format: LogFormat = "auto"
    """Log format. auto selects readable lines on a terminal and JSON elsewhere."""
    log_key_file: Path | None = None
    """File with the key that is used to hash account names in logs (see `mailraft account
    log-name`). Use at least 16 arbitrary bytes, and the same key for all processes. If unset, a new
    key is generated at each start.
    """
    audit_file: Path | None = None
    """File to which the audit log is appended (see `mailraft audit tail`).

    It records rejected requests, operator actions, operator access to mail, password and alias
    changes, account deletions and gateway logins. If unset, a node uses audit.jsonl in its
    `data_dir`, and other processes use their regular log.
    """
    trace_address: Address | None = None
    """Loopback HOST:PORT of an OpenTelemetry collector that accepts OTLP over gRPC without TLS.

    Tracing is disabled if unset. Requires the extra mailraft[tracing].
    """
    trace_share: float = Field(default=0.01, ge=0, le=1)
    """Fraction of calls for which this process starts a trace.

    A call that arrives with a trace context follows the caller's sampling decision.
    """
    connections_max: int = Field(default=4_096, ge=16)
    """Maximum number of incoming connections; further connections are closed.

    Keep this below the open file limit.
    """
    stop_grace_s: float = Field(default=5.0, ge=0, le=300)
    """Seconds that running calls may continue after the process receives a stop signal."""

    @model_validator(mode="after")
    def _require_tls_unless_insecure(self) -> Self:
        if self.insecure and self.metrics_address and not is_loopback(self.metrics_address):
            raise ValueError("metrics_address: must be a loopback address if insecure is set")
        if not self.insecure and self.certs_folder is None:
            raise ValueError(
                "certs_folder: required unless insecure is set (create one: mailraft certs init)"
            )
        return self

    @model_validator(mode="after")
    def _require_local_collector(self) -> Self:
        if self.trace_address is not None and not is_loopback(self.trace_address):
            raise ValueError(
                "trace_address: must be a loopback address (run a collector on this host)"
            )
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
    """The settings of the processes that serve the gRPC API: nodes and routers."""

    listen_address: Address
    """HOST:PORT on which to serve gRPC."""
    map_file: Path
    """The initial cluster map, written by `mailraft config map`.

    All processes use the same file.
    """
    slow_call_ms: int = Field(default=1_000, ge=0)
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
    caller_bytes_per_s: int = Field(default=256 * MIB, ge=64 * 1024)
    """Maximum number of request bytes per second from one client certificate, enforced like
    `caller_calls_per_s`. Uploads are slowed down instead of rejected.
    """
    caller_calls_max: int = Field(default=3_072, ge=1)
    """Maximum number of concurrent calls from one client certificate.

    Further calls fail with OVERLOADED and a retry delay.
    """
    caller_streams_max: int = Field(default=3_072, ge=1)
    """Maximum number of concurrent streams from one client certificate.

    Further streams fail with OVERLOADED and a retry delay.
    """

    @model_validator(mode="after")
    def _require_tls_off_loopback(self) -> Self:
        if self.insecure and not is_loopback(self.listen_address):
            raise ValueError("insecure: allowed only if listen_address is a loopback address")
        return self


class NodeSettings(ServerSettings):
    """The settings of a storage node."""

    node: int = Field(ge=1, lt=2**32)
    """This node's number in the cluster map."""
    data_dir: Path
    """Directory in which this node stores all its data."""
    peer_address: Address | None = None
    """HOST:PORT on which to accept Raft messages from other nodes, at less CPU cost than over gRPC.

    Other nodes learn the port from this node, and connect to it at the host that they use for gRPC.
    They use gRPC if this is unset or the port is unreachable.
    """
    reach: dict[int, Address] = Field(default_factory=dict)
    """Overrides the addresses at which this node connects to other nodes, as HOST:PORT by node
    number. Use it if nodes reach each other at different addresses than clients do.
    """
    block_cache_bytes: int = Field(default=256 * MIB, ge=MIB)
    """Size of the RocksDB block cache, which holds recently read data, in bytes."""
    page_cache_bytes: int = Field(default=64 * MIB, ge=0)
    """Size of the cache for recently listed pages of mailboxes, in bytes; 0 disables it."""
    memtable_bytes: int = Field(default=64 * MIB, ge=4 * MIB)
    """Memory for recently written data of all shards together, in bytes.

    When it is full, the data is flushed to table files.
    """
    disk_reserve_bytes: int = Field(default=2 * 1024 * MIB, ge=0)
    """Free space to keep on the disk of `data_dir`, in bytes.

    With less free space, the node rejects new mail for the shards that it leads and transfers their
    leadership, but still accepts deletions. The smaller of this value and `disk_reserve_ratio`
    applies. 0 disables the reserve.
    """
    disk_reserve_ratio: float = Field(default=0.1, ge=0, le=0.5)
    """Free space to keep, as a fraction of the disk size.

    The smaller of this value and `disk_reserve_bytes` applies.
    """
    scrub_bytes_per_s: int = Field(default=8 * MIB, ge=0)
    """Read rate of the daily scrub, which checks all stored data for damage, in bytes per second.

    With 0, the node scrubs only on request (`mailraft check repair`).
    """
    search_index: bool = True
    """Keep the text of all messages in `data_dir`/search-index, for fast searches of their bodies.

    Without the index, a search has the same results but must read every message. Turning the index
    off deletes it.
    """
    native_core: bool = True
    """Use the native core, if a C++ compiler was present during installation.

    Without it, a node stores identical data but is slower.
    """

    @model_validator(mode="after")
    def _require_tls_for_peers_off_loopback(self) -> Self:
        if self.insecure and self.peer_address and not is_loopback(self.peer_address):
            raise ValueError("peer_address: must be a loopback address if insecure is set")
        return self


class RouterSettings(ServerSettings):
    """The settings of a router."""

    drain_s: float = Field(default=1.0, ge=0, le=60)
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

    Further calls fail with OVERLOADED and a retry delay.
    """


class GatewaySettings(ProcessSettings):
    """The settings of a gateway, which serves IMAP to mail clients and LMTP to mail servers."""

    server: str = Field(min_length=1)
    """HOST:PORT of a router or node.

    Separate several addresses with commas to provide fallbacks.
    """
    name: str = Field(default_factory=socket.getfqdn)
    """The host name that the gateway announces in protocol greetings."""
    domains: list[Domain] = Field(default_factory=list)
    """Domains in which `user@domain` maps to the account `user`.

    With example.org, mail for alice@example.org goes to the account alice, unless an account is
    named after the full address. If empty, this applies to every domain.
    """
    lmtp_address: ListenerAddress = ""
    """HOST:PORT or Unix socket path on which to accept LMTP deliveries; disabled if empty.

    There is no TLS or authentication, so anyone who can connect can deliver mail.
    """
    imap_address: ListenerAddress = ""
    """HOST:PORT or Unix socket path on which to serve IMAP with STARTTLS; disabled if empty.

    `[::]:143` listens on all IPv6 and IPv4 addresses.
    """
    imaps_address: ListenerAddress = ""
    """HOST:PORT or Unix socket path on which to serve IMAP with implicit TLS; disabled if empty."""
    managesieve_address: ListenerAddress = ""
    """HOST:PORT or Unix socket path on which to serve ManageSieve with STARTTLS; disabled if empty.

    The standard port is 4190. Logins need TLS unless the address is local to this host.
    """
    managesieve_connections_max: int = Field(default=500, ge=1)
    """Maximum number of ManageSieve connections, each of which may hold a script in memory."""
    managesieve_connections_per_user_max: int = Field(default=20, ge=0)
    """Maximum number of ManageSieve connections per account to this gateway; 0 means no limit."""
    managesieve_connections_per_address_max: int = Field(default=200, ge=0)
    """Maximum number of ManageSieve connections per client IP address to this gateway; 0 means no
    limit.
    """
    imap_cache_bytes: int = Field(default=128 * MIB, ge=0)
    """Size of the cache for flags, envelopes and other metadata of recently read mailboxes, in
    bytes. One mailbox may use up to half of it.
    """
    tls_certificate: Path | None = None
    """File with the certificate chain that is presented to mail clients.

    It is reloaded when the file changes.
    """
    tls_key: Path | None = None
    """File with the private key for `tls_certificate`."""
    postfix_maps_address: ListenerAddress = ""
    """HOST:PORT or Unix socket path on which to answer Postfix address lookups (`socketmap`);
    disabled if empty.
    """
    postfix_sasl_address: ListenerAddress = ""
    """HOST:PORT or Unix socket path on which to authenticate users for Postfix (`smtpd_sasl_type =
    dovecot`); disabled if empty.
    """
    postfix_policy_address: ListenerAddress = ""
    """HOST:PORT or Unix socket path on which to answer the quota checks of Postfix
    (`check_policy_service`); disabled if empty.
    """
    over_quota_action: str = Field(default="552 5.2.2 Mailbox is full", pattern=r"^[ -~]+$")
    """The access(5) action that Postfix receives for a full mailbox.

    With `452 4.2.2 Mailbox is full`, the sending server tries again later.
    """
    quota_warning_percentages: list[Annotated[int, Field(ge=10, le=99)]] = [80, 95]
    """Percentages of the quota at which a user receives a warning; disabled if empty."""
    spam_to_junk: bool = False
    """File mail that rspamd or SpamAssassin has marked as spam into the Junk mailbox."""
    sieve_before: list[Path] = Field(default_factory=list)
    """Sieve scripts, or directories of `*.sieve` files, that run before the user's script.

    They are reloaded when they change.
    """
    sieve_after: list[Path] = Field(default_factory=list)
    """Sieve scripts, or directories of `*.sieve` files, that run after the user's script."""
    sieve_global_dir: Path | None = None
    """Directory with the `*.sieve` files that `include :global` refers to."""
    sieve_time_zone: Annotated[str, AfterValidator(_validate_time_zone)] = "UTC"
    """Time zone, such as `Europe/Berlin`, of the date tests of scripts that specify none."""
    sieve_cache_bytes: int = Field(default=256 * MIB, ge=0)
    """Size of the cache for compiled Sieve scripts, in bytes. A script counts as 70 times the size
    of its source.
    """
    sieve_redirects_max: int = Field(default=4, ge=0, le=8)
    """Maximum number of addresses to which Sieve scripts may redirect one message."""
    sieve_spamtest_status_header: str = ""
    """The header field that `spamtest` reads, as `Name`, or as `Name: regex` with one group.

    If empty, the fields of rspamd, SpamAssassin and amavis are read.
    """
    sieve_spamtest_status_type: Literal["score", "strlen", "text"] = "score"
    """Whether that status is a number, a run of one character such as `****`, or a word."""
    sieve_spamtest_max_value: float = Field(default=0, ge=0)
    """The score, or the length of the run, at which a message is certainly spam."""
    sieve_spamtest_max_header: str = ""
    """The header field that states that score instead, as `Name` or `Name: regex`."""
    sieve_spamtest_text_values: list[str] = Field(default_factory=list, max_length=10)
    """The words for the results 1 to 10 of the status type `text`; `""` skips a result."""
    sieve_virustest_status_header: str = ""
    """The header field that `virustest` reads, as `Name`, or as `Name: regex` with one group.

    If empty, the fields of rspamd, clamav-milter and amavis are read.
    """
    sieve_virustest_text_values: list[str] = Field(default_factory=list, max_length=5)
    """The words in that field for the results 1 (clean) to 5 (infected); `""` skips a result."""
    sieve_editheader_forbid_add: list[str] = Field(default_factory=list)
    """Names of header fields that Sieve scripts cannot add."""
    sieve_editheader_forbid_delete: list[str] = Field(default_factory=list)
    """Names of header fields that Sieve scripts cannot delete, besides those that detect loops."""
    sieve_vacation_min_period_s: int = Field(default=60, ge=1)
    """Shortest period between two vacation replies to one sender that a script can choose."""
    sieve_vacation_max_period_s: int = Field(default=60 * 86_400, ge=1, le=366 * 86_400)
    """Longest period between two vacation replies to one sender that a script can choose."""
    smtp_relay: ListenerAddress = ""
    """HOST:PORT or Unix socket path of the MTA that sends redirects and automatic replies.

    If empty, this gateway sends no mail: a redirected message is kept in the INBOX instead, and
    vacation replies are not sent.
    """
    smtp_relay_starttls: bool = False
    """Require STARTTLS from `smtp_relay`, with a certificate that the system trusts."""
    postmaster_address: Annotated[str, AfterValidator(_validate_mail_address)] = ""
    """The From address of rejections; postmaster in the domain of the recipient if empty."""
    sieve_redirect_envelope_from: Annotated[str, AfterValidator(_validate_redirect_sender)] = (
        "sender"
    )
    """The envelope sender of a redirect: `sender` (that of the message), `recipient` (the user's
    address), `orig_recipient` (the address that the message was sent to), `<>`, or an address.
    """
    sieve_vacation_send_from_recipient: bool = False
    """Use the user's address as the envelope sender of a vacation reply, instead of `<>`."""
    sieve_vacation_check_recipient: bool = True
    """Send a vacation reply only if the header names an address of the user as a recipient."""
    sieve_vacation_to_header_ignore_envelope: bool = False
    """Name the author of a message in the To field of a vacation reply, even if the envelope sender
    is another address, as it is after a rewrite by SRS.
    """
    rspamd_url: Annotated[str, AfterValidator(_validate_rspamd_url)] = ""
    """URL or Unix socket path of rspamd's controller, such as http://127.0.0.1:11334.

    Messages that users move into or out of Junk are posted to it. If empty, spam learning is
    disabled. It requires the extra `rspamd`.
    """
    rspamd_password_file: Path | None = None
    """File with the `enable_password` of rspamd's controller, if it requires one."""
    mails_max: int = Field(default=32, ge=1)
    """Maximum number of incoming messages (LMTP and APPEND) that are written to the store at the
    same time. Others wait in memory (128 MiB in total) or in temporary files in TMPDIR."""
    imap_connections_max: int = Field(default=10_000, ge=1, le=10_000)
    """Maximum number of IMAP connections; further ones receive an error and are closed.

    To serve more, run more gateways. Connections from mail servers are limited by
    `connections_max`.
    """
    imap_connections_per_user_max: int = Field(default=200, ge=0)
    """Maximum number of IMAP connections per account to this gateway; 0 means no limit."""
    imap_connections_per_address_max: int = Field(default=5_000, ge=0)
    """Maximum number of IMAP connections per client IP address to this gateway; 0 means no limit.

    All users of a webmail server share its address.
    """
    default_mailboxes: bool = True
    """Create and subscribe Sent, Drafts, Trash, Junk and Archive at an account's first IMAP
    login."""
    lease_reads: bool = True
    """Read at the consistency level LEASE, which saves a round trip between nodes per command.

    It assumes that no node's clock runs more than 1.25 times as fast as another's, or stops while
    the node is paused. If false, the gateway reads at LINEARIZABLE, which needs no clocks.
    """

    @model_validator(mode="after")
    def _lookups_need_domains(self) -> Self:
        # Postfix also looks up the recipients of outgoing mail. Without a list of domains, info@ at
        # any domain would match the local alias info.
        for name in ("postfix_maps_address", "postfix_policy_address"):
            if getattr(self, name) and not self.domains:
                raise ValueError(f"domains: required if {name} is set")
        return self

    @model_validator(mode="after")
    def _rspamd_password_needs_url(self) -> Self:
        if self.rspamd_password_file is not None and not self.rspamd_url:
            raise ValueError("rspamd_url: required if rspamd_password_file is set")
        return self

    @model_validator(mode="after")
    def _starttls_needs_host_name(self) -> Self:
        if self.smtp_relay_starttls and self.smtp_relay[:1] in ("", "/"):
            raise ValueError("smtp_relay: must be HOST:PORT if smtp_relay_starttls is set")
        return self

    @model_validator(mode="after")
    def _passwords_need_tls(self) -> Self:
        if self.tls_certificate is None and self.imaps_address:
            raise ValueError("tls_certificate: required if imaps_address is set")
        if self.tls_certificate is None and not self.plain_login:
            raise ValueError("tls_certificate: required unless imap_address is a loopback address")
        if self.tls_certificate is None and not self.managesieve_plain_login:
            raise ValueError(
                "tls_certificate: required unless managesieve_address is a loopback address"
            )
        if (self.tls_certificate is None) != (self.tls_key is None):
            raise ValueError("tls_key: must be set together with tls_certificate")
        return self

    @property
    def plain_login(self) -> bool:
        """Whether IMAP logins without TLS are allowed, which requires a listener that is local to
        this host.
        """
        return _is_local_listener(self.imap_address)

    @property
    def managesieve_plain_login(self) -> bool:
        """Whether ManageSieve logins without TLS are allowed, under the same condition."""
        return _is_local_listener(self.managesieve_address)


def _is_local_listener(address: str) -> bool:
    return not address or address.startswith("/") or is_loopback(address)


S = TypeVar("S", bound=ProcessSettings)
Origin = Literal["default", "file", "environment"]


@dataclass(frozen=True, slots=True)
class EffectiveSetting:
    """The effective value of one setting and its source.

    No setting holds a secret, because keys and certificates are referenced by file name.
    """

    name: str
    value: str | int | float | bool | None
    origin: Origin


def load(kind: type[S], path: Path | None) -> S:
    """Load settings from a TOML file and the environment, or only the environment if `path` is
    None.

    Relative paths in the file are resolved against the file's directory. Raises SettingsError.
    """
    try:
        return kind(**_read(path))  # type: ignore[arg-type]  # pydantic checks them
    except ValidationError as error:
        raise SettingsError(_format_validation_error(error, path, kind)) from None


def infer_settings_class(
    path: Path | None,
) -> type[NodeSettings | RouterSettings | GatewaySettings]:
    """Infer from a configuration file and the environment which settings class they are for.

    A node has `node` or `data_dir`, a gateway has a mail protocol listener, and anything else is a
    router. Raises SettingsError if the file cannot be read.
    """
    names = _read(path).keys() | list_environment_names()
    if {"node", "data_dir"} & names:
        return NodeSettings
    listeners = {
        name for name, field in GatewaySettings.model_fields.items() if field.default == ""
    }
    listeners -= ServerSettings.model_fields.keys() | RouterSettings.model_fields.keys()
    return GatewaySettings if listeners & names else RouterSettings


def list_effective(loaded: ProcessSettings, path: Path | None) -> list[EffectiveSetting]:
    """Return the value and source of every setting that `load` produced from the file at `path`."""
    values = loaded.model_dump(mode="json")
    in_file, in_environment = _read(path).keys(), list_environment_names()
    origins: dict[str, Origin] = {
        **dict.fromkeys(values, "default"),
        **dict.fromkeys(in_file, "file"),
        **dict.fromkeys(in_environment, "environment"),
    }
    return [EffectiveSetting(name, value, origins[name]) for name, value in values.items()]


def list_environment_names() -> set[str]:
    """Return the lower-case names of all MAILRAFT_* environment variables, without the prefix."""
    names = {name.lower() for name in os.environ}
    prefix = ENV_PREFIX.lower()
    return {name.removeprefix(prefix) for name in names if name.startswith(prefix)}


_PATHS = (
    *("map_file", "certs_folder", "data_dir", "audit_file", "log_key_file"),
    *("tls_certificate", "tls_key", "sieve_global_dir"),
)
_PATH_LISTS = ("sieve_before", "sieve_after")


def _read(path: Path | None) -> Mapping[str, object]:
    if path is None:
        return {}
    try:
        values = tomllib.loads(textfile.read(path))
    except OSError as error:
        raise SettingsError(f"cannot read {path}: {error.strerror}") from error
    except tomllib.TOMLDecodeError as error:
        raise SettingsError(f"{path} is not valid TOML: {error}") from error
    except ValueError as error:
        raise SettingsError(f"{path} {error}") from error
    for name in _PATHS:
        if isinstance(value := values.get(name), str):
            values[name] = path.absolute().parent / value
    for name in _PATH_LISTS:
        if isinstance(value := values.get(name), str | list):
            values[name] = [
                path.absolute().parent / each if isinstance(each, str) else each
                for each in ([value] if isinstance(value, str) else value)
            ]
    return values


def dump(path: Path, values: dict[str, str | int | float | bool | Path]) -> None:
    """Write settings as a flat TOML file that `load` can read."""
    lines = [f"{name} = {_format_toml_value(value)}" for name, value in values.items()]
    path.write_text("\n".join([*lines, ""]), "utf-8")


def _format_toml_value(value: str | int | float | bool | Path) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int | float):
        return repr(value)
    escaped = "".join(
        f"\\u{ord(c):04x}" if ord(c) < 0x20 or ord(c) == 0x7F or c in '"\\' else c
        for c in str(value)
    )
    return f'"{escaped}"'


def _format_validation_error(
    error: ValidationError, path: Path | None, kind: type[ProcessSettings]
) -> str:
    # Report a misspelled name first, because it also explains why the correct one is missing.
    problems = error.errors(include_url=False)
    first, *others = sorted(problems, key=lambda each: each["type"] != "extra_forbidden")
    name = ".".join(str(part) for part in first["loc"])
    problem = first["msg"].removeprefix("Value error, ")
    if not name:  # A validator of several fields names the field in its message.
        name, _, problem = problem.partition(": ")
    match first["type"]:
        case "missing":
            problem = f"is not set (in the file, or as {ENV_PREFIX}{name.upper()})"
        case "extra_forbidden":
            suggestions = difflib.get_close_matches(name, kind.model_fields, 1)
            problem = "unknown setting" + "".join(f": did you mean {each}?" for each in suggestions)
        case "value_error":
            pass
        case _:
            problem = f"{problem[0].lower()}{problem[1:]}"
    actual = (
        ""
        if first["type"] in ("missing", "extra_forbidden")
        else _format_actual_value(first["input"])
    )
    location = f" in {path}" if path is not None else ""
    more = f" ({len(others)} more)" if others else ""
    return f"bad setting {name}{location}: {problem}{actual}{more}"


def _format_actual_value(value: object) -> str:
    return f", not {value!r}" if isinstance(value, str | int | float | bool) else ""
