"""Renders and validates the settings of the processes of one host."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from mailraft.cluster import toml_format
from mailraft.cluster.control.topology.addresses import split_address
from mailraft.cluster.errors import SettingsError
from mailraft.cluster.ops.certs import web_key
from mailraft.cluster.process import settings
from mailraft.cluster.setup import encryption, web_process
from mailraft.cluster.setup.description import merge
from mailraft.cluster.setup.host_plan import HostPlan
from mailraft.cluster.setup.installer.manifest import Service, ServiceKind
from mailraft.cluster.setup.installer.paths import (
    LOG_DIRECTORY,
    SETTINGS_DIRECTORY,
    WEB_LOG_DIRECTORY,
    WEB_SETTINGS_DIRECTORY,
)
from mailraft.cluster.setup.membership import choose_peer_ports
from mailraft.wire import feature_levels

TLS_CERTIFICATE, TLS_KEY = "tls/fullchain.pem", "tls/privkey.pem"
ROUTER_METRICS_PORT, NODE_METRICS_PORT, GATEWAY_METRICS_PORT = 7500, 7501, 7511
WEB_METRICS_PORT = 7521
GRPC_METRICS_PORT = 7522
SECOND_ROUTER_METRICS_PORT = 7532  # The ports after that of the first router belong to the nodes.
# The gateway for the gRPC API takes all settings of the others, except those with these prefixes.
_MAIL_LISTENER_PREFIXES = (
    "alarm_",
    "imap_",
    "imaps_",
    "jmap",
    "pop3",
    "managesieve_",
    "tls_",
    "proxy_protocol_",
)
# The Postfix settings of the bundle refer to these listeners.
POSTFIX_LISTENERS = {
    "lmtp_address": "127.0.0.1:2424",
    "postfix_maps_address": "127.0.0.1:2425",
    "postfix_sasl_address": "127.0.0.1:2426",
    "postfix_policy_address": "127.0.0.1:2427",
}
_HEADER = "# Written by `mailraft setup`. To change a setting, edit setup.toml and run it again.\n"
_SETTINGS_CLASSES: Mapping[ServiceKind, type[settings.ProcessSettings]] = {
    "node": settings.NodeSettings,
    "router": settings.RouterSettings,
    "gateway": settings.GatewaySettings,
    "web": settings.WebSettings,
}


@dataclass(frozen=True, slots=True)
class RenderedProcess:
    """A service with its settings files, and the files of the setup directory that they name."""

    service: Service
    files: Mapping[str, str]
    referenced_paths: tuple[Path, ...] = ()
    values: Mapping[str, Any] = field(default_factory=dict)


def render_processes(plan: HostPlan, source: Path) -> list[RenderedProcess]:
    """Render a host's processes in the order in which they start.

    Raises SettingsError, which names the description `source`, if a setting is invalid.
    """
    processes = list(_render_nodes(plan, source))
    processes += _render_routers(plan, source)
    processes += _render_gateways(plan, source)
    if plan.backup is not None:
        processes.append(_render_backup(plan))
    if plan.has_web:
        processes.append(_render_web(plan, source))
    return processes


def _render_nodes(plan: HostPlan, source: Path) -> Iterator[RenderedProcess]:
    peer_ports, common = choose_peer_ports(plan.nodes), plan.description.node
    if plan.host.witness:
        # A witness reads no cold bodies, so its machine gets neither the key nor the credentials.
        common = {name: value for name, value in common.items() if not name.startswith("cold_")}
    for index, node in enumerate(plan.nodes):
        fixed = {
            "node": node.id,
            "listen_address": node.address,
            "peer_address": plan.host.format_address(peer_ports[node.id]),
            "data_dir": f"/var/lib/mailraft/node-{node.id}",
            "map_file": "map.json",
        }
        yield _render(
            "node",
            node.id,
            fixed | _build_common(plan, f"node-{node.id}", NODE_METRICS_PORT + index),
            {"auto_rebalance": True},
            merge(common, plan.host.node),
            source,
            # The previous release ignores unknown variables, but rejects unknown keys in the file.
            in_environment=("peer_address", "auto_rebalance") if plan.may_have_old_nodes else (),
        )


def _render_routers(plan: HostPlan, source: Path) -> Iterator[RenderedProcess]:
    count = plan.description.count_routers(plan.host)
    defaults = {"listen_address": plan.host.format_address(plan.description.port - 1)}
    if plan.host.zone:
        defaults["zone"] = plan.host.zone
    for index in range(count):
        number = index + 1 if index else 0
        metrics_port = SECOND_ROUTER_METRICS_PORT + index - 1 if index else ROUTER_METRICS_PORT
        fixed = {
            "map_file": "map.json",
            **_build_common(plan, _get_file_stem("router", number), metrics_port),
        }
        if count > 1:  # A single router keeps its file, and so is not restarted.
            fixed["reuse_port"] = True
        yield _render("router", number, fixed, defaults, plan.host.router or {}, source)


def _render_gateways(plan: HostPlan, source: Path) -> Iterator[RenderedProcess]:
    description = plan.description
    count = description.count_gateways(plan.host)
    defaults: dict[str, Any] = {
        "name": description.hostname,
        **description.standard_listeners,
        "recipient_delimiter": description.recipient_delimiter,
        "smtp_relay": "127.0.0.1:25",
        "log_addresses": True,
    }
    # Before the upgrade is final, a host may return to a release that rejects this setting.
    if plan.cluster_map.feature_level >= feature_levels.DOMAINS:
        defaults["publish_address_settings"] = True
    if plan.host.zone and plan.cluster_map.feature_level >= feature_levels.LEADER_ZONES:
        defaults["zone"] = plan.host.zone
    if description.alarm_address:
        defaults["alarm_address"] = description.alarm_address
    custom = merge(description.gateway, plan.host.gateway)
    for index in range(count):
        number = index + 1 if index else 0
        fixed = {
            "server": ",".join(plan.servers),
            "domains": description.domains,
            "tls_certificate": TLS_CERTIFICATE,
            "tls_key": TLS_KEY,
            **POSTFIX_LISTENERS,
            "reuse_port": count > 1,
            # This prevents the fallback to a client.pem that an earlier installation has left.
            "certificate": "gateway",
            **_build_common(plan, _get_file_stem("gateway", number), GATEWAY_METRICS_PORT + index),
        }
        yield _render("gateway", number, fixed, defaults, _omit(custom, ("grpc_",)), source)
    yield from _render_grpc_gateways(plan, defaults, custom, source)


def _render_grpc_gateways(
    plan: HostPlan, defaults: Mapping[str, Any], custom: Mapping[str, Any], source: Path
) -> Iterator[RenderedProcess]:
    """Render the gateways that have the gRPC listener, and no listener that faces the internet.

    Each has a port of its own. Nodes and routers choose a listener for every call, whereas a
    shared port would send all calls of their one connection to the same process.
    """
    own_defaults = _omit(defaults, _MAIL_LISTENER_PREFIXES)
    own_custom = _omit(custom, _MAIL_LISTENER_PREFIXES)
    if plan.grpc_gateways > 1:
        _refuse_single_addresses(own_custom, ("grpc_address", "grpc_advertise_address"), source)
    ports = _iter_grpc_ports(plan)
    for index in range(plan.grpc_gateways):
        instance = f"grpc-{index + 1}" if index else "grpc"
        fixed = {
            "server": ",".join(plan.servers),
            "domains": plan.description.domains,
            "certificate": "gateway",
            # The key of a router would give every host the rights of an operator.
            "grpc_certificate": f"node-{plan.nodes[0].id}",
            **_build_common(plan, _get_file_stem("gateway", instance), GRPC_METRICS_PORT + index),
        }
        own_defaults["grpc_address"] = plan.host.format_address(next(ports))
        yield _render("gateway", instance, fixed, own_defaults, own_custom, source)


def _refuse_single_addresses(custom: Mapping[str, Any], names: Sequence[str], source: Path) -> None:
    for name in filter(custom.get, names):
        raise SettingsError(
            f"bad setting gateway.{name} in {source}: the gRPC gateways of a host cannot share it",
            "remove it, or set hosts.NAME.processes to 1",
        )


def _iter_grpc_ports(plan: HostPlan) -> Iterator[int]:
    """Yield the ports below the router's standard port that the host does not use."""
    used = {split_address(each.address)[1] for each in plan.nodes}
    used.update(choose_peer_ports(plan.nodes).values())
    if address := (plan.host.router or {}).get("listen_address"):
        used.add(split_address(address)[1])
    return (port for port in range(plan.description.port - 2, 0, -1) if port not in used)


def _omit(values: Mapping[str, Any], prefixes: tuple[str, ...]) -> dict[str, Any]:
    return {name: value for name, value in values.items() if not name.startswith(prefixes)}


def _render_web(plan: HostPlan, source: Path) -> RenderedProcess:
    description = plan.description
    custom = web_process.merge_custom_settings(description, plan.host)
    fixed = {
        "server": ",".join(plan.servers),
        "domains": description.domains,
        "recipient_delimiter": description.recipient_delimiter,
        "web_key_file": web_key.FILE_NAME,
        **_build_common(plan, "web", WEB_METRICS_PORT),
        "audit_file": f"{WEB_LOG_DIRECTORY}/web.audit.jsonl",
    }
    defaults = web_process.build_defaults(description, custom)
    if not web_process.is_behind_proxy(custom):
        defaults |= {"tls_certificate": TLS_CERTIFICATE, "tls_key": TLS_KEY}
    return _render("web", 0, fixed, defaults, custom, source)


def _render_backup(plan: HostPlan) -> RenderedProcess:
    backup, path = plan.backup, f"{SETTINGS_DIRECTORY}/backup.env"
    assert backup is not None
    options = f"--store {backup.store} --base-every {backup.base_every:g} --keep {backup.keep}"
    for flag, value in (
        ("--keep-weekly", backup.keep_weekly),
        ("--keep-monthly", backup.keep_monthly),
        ("--rate", backup.rate),
        ("--verify-rate", backup.verify_rate),
    ):
        if value:
            options += f" {flag} {value}"
    if backup.key_file is not None:
        options += f" --key-file {backup.key_file}"
    variables = {
        "MAILRAFT_SERVER": ",".join(plan.servers),
        "MAILRAFT_CERTS": f"{SETTINGS_DIRECTORY}/certs/backup.pem",
        "BACKUP_OPTIONS": options,
    }
    for name, value in encryption.build_settings(plan).items():
        variables[settings.ENV_PREFIX + name.upper()] = json.dumps(value)
    service = Service(unit="mailraft-backup.service", kind="backup", inputs=(path,))
    return RenderedProcess(service, {path: _format_environment(variables)})


def _build_common(plan: HostPlan, stem: str, metrics_port: int) -> dict[str, Any]:
    return {
        "certs_folder": "certs",
        "log_key_file": "log.key",
        "audit_file": f"{LOG_DIRECTORY}/{stem}.audit.jsonl",
        "metrics_address": f"127.0.0.1:{metrics_port}",
        **encryption.build_settings(plan),
    }


def _get_file_stem(kind: ServiceKind, instance: int | str) -> str:
    return f"{kind}-{instance}" if instance else kind


def _render(
    kind: ServiceKind,
    instance: int | str,
    fixed: Mapping[str, Any],
    defaults: Mapping[str, Any],
    custom: Mapping[str, Any],
    source: Path,
    in_environment: tuple[str, ...] = (),
) -> RenderedProcess:
    """Render one process. The description's `custom` values may replace only the `defaults`."""
    if reserved := sorted(custom.keys() & {*fixed, "certificate", "insecure"}):
        raise SettingsError(
            f"bad setting {kind}.{reserved[0]} in {source}: the setup determines this value"
        )
    values = merge(fixed, defaults, custom)
    loaded = settings.validate(_SETTINGS_CLASSES[kind], values, source, table=kind)
    for name, address in settings.list_listeners(loaded).items():
        if address.startswith("/") and fixed.get("reuse_port"):
            raise SettingsError(
                f"bad setting {kind}.{name} in {source}: the gateways of a host cannot share a "
                "Unix socket",
                "use a TCP address, or set hosts.NAME.gateways to 1",
            )
    directory = WEB_SETTINGS_DIRECTORY if kind == "web" else SETTINGS_DIRECTORY
    stem = f"{directory}/{_get_file_stem(kind, instance)}"
    in_file = {name: value for name, value in values.items() if name not in in_environment}
    files = {f"{stem}.toml": _HEADER + toml_format.format_document(in_file)}
    if in_environment:
        files[f"{stem}.env"] = _format_environment(
            {settings.ENV_PREFIX + name.upper(): values[name] for name in in_environment}
        )
    paths = _find_paths([getattr(loaded, name) for name in custom])
    referenced = tuple(each for each in paths if not each.is_absolute())
    service = Service(
        unit=f"mailraft-{kind}@{instance}.service" if instance else f"mailraft-{kind}.service",
        kind=kind,
        config=f"{stem}.toml",
        inputs=tuple(files),
        ready_url=f"http://{values['metrics_address']}/readyz",
        node=int(instance) if kind == "node" else 0,
    )
    return RenderedProcess(service, files, referenced, values)


def _format_environment(variables: Mapping[str, object]) -> str:
    return _HEADER + "".join(f"{name}={json.dumps(value)}\n" for name, value in variables.items())


def _find_paths(value: object) -> Iterator[Path]:
    """Yield the paths in a validated setting, including those in its lists and tables."""
    if isinstance(value, Path):
        yield value
    elif isinstance(value, BaseModel | dict):
        yield from _find_paths(list(dict(value).values()))
    elif isinstance(value, list | tuple):
        for each in value:
            yield from _find_paths(each)
