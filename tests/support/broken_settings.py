"""Faults that keep a process from starting or from working, for `config check` and real starts."""

from __future__ import annotations

import datetime as dt
import shutil
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from doctor_host import InstalledHost
from mailraft.cluster.control.topology import mapfile
from mailraft.node.engine.store import NodeStore
from mailraft.wire.server.access import Role


@dataclass(frozen=True)
class BrokenSetting:
    """A fault, and the text with which `config check` reports it.

    If `starts`, the process does start, but it is useless or loses its audit log. In a changed
    value, {port} stands for the port of the gateway's LMTP listener.
    """

    process: str
    text: str
    changes: dict[str, Any] = field(default_factory=dict)
    damage: Callable[[InstalledHost], object] = lambda _: None
    starts: bool = False

    def apply(self, host: InstalledHost) -> Path:
        """Cause the fault, and return the settings file."""
        self.damage(host)
        port = host.get_address("lmtp").rpartition(":")[2]
        changes = {
            name: value.format(port=port) if isinstance(value, str) else value
            for name, value in self.changes.items()
        }
        return host.write_settings(self.process, **changes)


def _create_store(cluster_id: str | None, node: int) -> Callable[[InstalledHost], None]:
    def create(host: InstalledHost) -> None:
        own = mapfile.load(host.directory / "map.json").cluster_id
        NodeStore.open(host.root / "node-1", cluster_id=cluster_id or own, node=node).close()

    return create


def _write(name: str, text: str) -> Callable[[InstalledHost], object]:
    return lambda host: (host.directory / name).write_text(text)


def _issue(name: str, role: Role, days: int = 90) -> Callable[[InstalledHost], None]:
    return lambda host: host.issue(name, role, lasts=dt.timedelta(days=days))


def _swap_key(host: InstalledHost) -> None:
    shutil.copy(host.certs / "gateway.key", host.certs / "node-1.key")


_NODE, _GATEWAY = "node-1", "gateway"
_HOOK = {"url": "http://127.0.0.1:1/", "secret_file": "missing"}
BROKEN_SETTINGS = {
    "another key": BrokenSetting(_NODE, "does not match", damage=_swap_key),
    "listener with the role gateway": BrokenSetting(
        _GATEWAY,
        "needs the role router or node",
        {"grpc_address": "127.0.0.1:0", "grpc_certificate": "gateway"},
    ),
    "listener without an address to advertise": BrokenSetting(
        _GATEWAY,
        "grpc_advertise_address",
        {"grpc_address": "127.0.0.1:0", "grpc_advertise_address": "[::]:7398"},
    ),
    "no map": BrokenSetting(_NODE, "map_file", {"map_file": "missing"}),
    "not in the map": BrokenSetting(_NODE, "has no node 2", {"node": 2}),
    "data of another node": BrokenSetting(_NODE, "to node 2", damage=_create_store(None, 2)),
    "data of another cluster": BrokenSetting(_NODE, "to cluster 'x'", damage=_create_store("x", 1)),
    "data in a file": BrokenSetting(_NODE, "not a directory", {"data_dir": "map.json/data"}),
    "foreign address": BrokenSetting(_NODE, "not an address of", {"peer_address": "192.0.2.7:1"}),
    "one port twice": BrokenSetting(_GATEWAY, "same port", {"imap_address": "localhost:{port}"}),
    "no socket directory": BrokenSetting(_GATEWAY, "not exist", {"lmtp_address": "/missing/lmtp"}),
    "another mail key": BrokenSetting(_GATEWAY, "tls_cert", {"tls_key": "certs/gateway.key"}),
    "no further certificate": BrokenSetting(
        _GATEWAY, "a.pem", {"tls_certificates": [{"certificate": "a.pem", "key": "a.key"}]}
    ),
    "bad script": BrokenSetting(
        _GATEWAY, "sieve_before", {"sieve_before": ["a.sieve"]}, _write("a.sieve", "kep;")
    ),
    "spam test without a maximum": BrokenSetting(
        _GATEWAY, "sieve_spamtest", {"sieve_spamtest_status_header": "X-Score"}
    ),
    "no secret": BrokenSetting(
        _GATEWAY, "hook.secret_file", {"login_backends": ["hook"], "hook": _HOOK}
    ),
    "short log key": BrokenSetting(_GATEWAY, "shorter", {"log_key_file": "k"}, _write("k", "x")),
    "insecure with certificates": BrokenSetting(_GATEWAY, "insecure", {"insecure": True}),
    "expired": BrokenSetting(
        _NODE, "not currently valid", damage=_issue(_NODE, Role.NODE, -1), starts=True
    ),
    "role of a node": BrokenSetting(
        _NODE, "role service", damage=_issue(_NODE, Role.SERVICE), starts=True
    ),
    "role of a gateway": BrokenSetting(
        _GATEWAY, "role auditor", {"certificate": "auditor"}, starts=True
    ),
    "expired for mail": BrokenSetting(
        _GATEWAY, "mail.pem is not", damage=lambda it: it.write_mail_certificate(-1), starts=True
    ),
    "server without port": BrokenSetting(
        _GATEWAY, "the port must", {"server": "127.0.0.1:"}, starts=True
    ),
    "audit directory": BrokenSetting(_GATEWAY, "not exist", {"audit_file": "a/b"}, starts=True),
    "audit file": BrokenSetting(_GATEWAY, "is a directory", {"audit_file": "certs"}, starts=True),
}
