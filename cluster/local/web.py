"""Prepares the keys and settings of the web process of a local cluster."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from mailraft.cluster.control.topology.addresses import split_address
from mailraft.cluster.ops.certs import authority, web_key
from mailraft.web.endpoints import EndpointTls, MailProtocol
from mailraft.wire.server.access import Role


def prepare_keys(directory: Path, certs: Path | None) -> dict[str, object]:
    """Create the missing keys, and return their settings for a file in `directory`."""
    web_key.ensure(certs or directory)
    if certs is None:
        return {"insecure": True, "web_key_file": web_key.FILE_NAME}
    # An application may have had a certificate named web before that role existed.
    name = "web" if authority.read_role(certs, "web") is Role.WEB else "mailraft-web"
    authority.ensure(certs, [(name, Role.WEB)])
    return {
        "certs_folder": "../certs",
        "certificate": name,
        "web_key_file": f"../certs/{web_key.FILE_NAME}",
    }


def list_endpoints(addresses: Mapping[MailProtocol, str]) -> list[dict[str, object]]:
    """Return the setting `mail_endpoints` for those of the addresses that are not empty.

    Clients are told to use no TLS, because they do not trust the CA of a local cluster.
    """
    parts = {protocol: split_address(each) for protocol, each in addresses.items() if each}
    return [
        {"protocol": protocol, "host": host, "port": port, "tls": EndpointTls.NONE}
        for protocol, (host, port) in parts.items()
    ]
