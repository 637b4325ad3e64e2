"""The settings that every process has."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal, Self

from pydantic import AfterValidator, Field, model_validator
from pydantic_settings import BaseSettings, PydanticBaseSettingsSource, SettingsConfigDict

from mailraft.cluster.control.topology.addresses import is_loopback
from mailraft.cluster.process.log_level import LogLevel
from mailraft.cluster.process.settings.fields import (
    MIB,
    Address,
    Duration,
    Size,
    TcpListenerAddress,
    require_pattern,
)

ENV_PREFIX = "MAILRAFT_"
MEMORY_BUDGET_MIN_BYTES = 128 * MIB

LogFormat = Literal["auto", "json", "console"]
Component = Literal["node", "router", "client", "gateway", "web", "cluster", "wire"]

CertificateName = Annotated[
    str,
    require_pattern(
        r"[a-z0-9-]{0,63}",
        "must be at most 63 characters of a-z, 0-9 and -, without a directory or .pem",
    ),
]


def _require_absolute(path: Path) -> Path:
    if not path.is_absolute():
        raise ValueError("must be an absolute path")
    return path


class ProcessSettings(BaseSettings):
    """The settings that all kinds of processes have in common."""

    model_config = SettingsConfigDict(
        env_prefix=ENV_PREFIX,
        env_nested_delimiter="__",
        extra="forbid",
        frozen=True,
        # The docstring of each field becomes its description in docs/reference/configuration.md.
        use_attribute_docstrings=True,
    )

    certs_folder: Path | None = None
    """Directory that contains ca.pem and the certificate and key of this process.

    It may instead be a Kubernetes TLS Secret with ca.crt, tls.crt and tls.key, or have such a
    subdirectory for each certificate name. Required unless `insecure` is set.
    """
    certificate: CertificateName = ""
    """Name of this process's certificate in `certs_folder`.

    If empty, the name is node-NUMBER, router, gateway or web. A gateway falls back to client if
    the directory has no certificate with the gateway role.
    """
    insecure: bool = False
    """Disable TLS and client authentication. Allowed only on loopback addresses."""
    metrics_address: TcpListenerAddress | None = None
    """HOST:PORT on which to serve /metrics, /livez and /readyz; disabled if unset.

    Loopback addresses use plain HTTP. Other addresses use HTTPS with this process's certificate,
    and require a client certificate from the same authority.
    """
    health_address: TcpListenerAddress | None = None
    """HOST:PORT on which to serve only /livez and /readyz, over plain HTTP; disabled if unset.

    Use it for a kubelet or a load balancer, which has no client certificate.
    """
    log_level: LogLevel = LogLevel.INFO
    """Minimum severity of the messages that are logged to standard error."""
    log_levels: dict[Component, LogLevel] = Field(default_factory=dict)
    """Log level per component (node, router, client, gateway, web, cluster, wire), overriding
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
    changes, account updates and deletions, and gateway logins. If unset, a node uses audit.jsonl in
    its `data_dir`, and other processes use their regular log. A node keeps its deletion log in a
    directory next to this file.
    """
    require_encryption: bool = False
    """Do not start while a directory to which this process writes mail is unencrypted or not
    mounted, and write no core dump.
    """
    trusted_volumes: list[Annotated[Path, AfterValidator(_require_absolute)]] = Field(
        default_factory=list
    )
    """Mount points and swap devices that `require_encryption` accepts as encrypted, such as cloud
    volumes that the provider encrypts. Each must be mounted before mail is written below it.
    """
    trace_address: Address | None = None
    """HOST:PORT of an OpenTelemetry collector that accepts OTLP over gRPC.

    By default, only a loopback address is reached without TLS. Tracing is disabled if unset.
    Requires the extra mailraft[tracing].
    """
    trace_ca_file: Path | None = None
    """File with the CA certificates that verify the collector. If unset, public CAs are trusted."""
    trace_insecure: bool = False
    """Send traces without TLS, even if `trace_address` is not a loopback address."""
    trace_share: float = Field(default=0.01, ge=0, le=1)
    """Fraction of calls for which this process starts a trace.

    A call that arrives with a trace context follows the caller's sampling decision.
    """
    connections_max: int = Field(default=4_096, ge=16)
    """Maximum number of incoming connections; further connections are closed.

    Keep this below the open file limit.
    """
    memory_budget_bytes: Size | None = Field(default=None, ge=0)
    """Memory that this process may use, in bytes; 0 disables the budget.

    The default is the memory limit of its container or systemd unit, if there is one. Work that
    does not fit is refused with a temporary error. Below 2 GiB, the default cache sizes shrink.
    """
    stop_grace_s: Duration = Field(default=5.0, ge=0, le=300)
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
    def _check_collector_tls(self) -> Self:
        if self.trace_insecure and self.trace_ca_file is not None:
            raise ValueError("trace_insecure: must not be set together with trace_ca_file")
        return self

    @model_validator(mode="after")
    def _require_usable_memory_budget(self) -> Self:
        if self.memory_budget_bytes and self.memory_budget_bytes < MEMORY_BUDGET_MIN_BYTES:
            raise ValueError(
                f"memory_budget_bytes: must be 0 or at least {MEMORY_BUDGET_MIN_BYTES // MIB}M"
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
