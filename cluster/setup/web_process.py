"""Derives the settings of the web processes from a description."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from mailraft.cluster.control.topology.addresses import is_loopback, split_address
from mailraft.cluster.errors import SettingsError
from mailraft.cluster.process import settings
from mailraft.cluster.process.settings.fields import SettingsTable, is_local_listener
from mailraft.cluster.process.settings.gateway.logins import LoginBackendSettings
from mailraft.cluster.process.settings.web import MailEndpointSettings
from mailraft.cluster.setup.description import Description, HostDescription, merge
from mailraft.cluster.setup.installer import submissions
from mailraft.web.endpoints import EndpointTls, MailEndpoint, MailEndpoints, MailProtocol

HTTPS_PORT, SUBMISSION_PORT = 443, 587
_LISTENERS = {
    "imaps_address": (MailProtocol.IMAP, EndpointTls.IMPLICIT),
    "imap_address": (MailProtocol.IMAP, EndpointTls.STARTTLS),
    "pop3s_address": (MailProtocol.POP3, EndpointTls.IMPLICIT),
    "pop3_address": (MailProtocol.POP3, EndpointTls.STARTTLS),
    "managesieve_address": (MailProtocol.MANAGESIEVE, EndpointTls.STARTTLS),
    "jmaps_address": (MailProtocol.JMAP, EndpointTls.IMPLICIT),
}
# A web process takes these settings from the gateways, so that both know the same users.
_INHERITED = frozenset(
    LoginBackendSettings.model_fields.keys()
    - {*settings.ProcessSettings.model_fields, "domains", "recipient_delimiter"}
    | {"share_across_domains", "log_addresses", "lease_reads", "tls_certificates"}
)


class _ExplicitEndpoints(SettingsTable):
    mail_endpoints: list[MailEndpointSettings]


def merge_custom_settings(description: Description, host: HostDescription) -> dict[str, Any]:
    """Return the settings that the description makes for the web process of a host."""
    own = merge(description.web or {}, host.web if isinstance(host.web, dict) else {})
    names = _INHERITED - {"tls_certificates"} if is_behind_proxy(own) else _INHERITED
    gateway = merge(description.gateway, host.gateway)
    return merge({name: value for name, value in gateway.items() if name in names}, own)


def is_behind_proxy(custom: Mapping[str, Any]) -> bool:
    """Return whether the process listens on loopback, for a web server that provides TLS."""
    return is_loopback(_get_listen_address(custom))


def build_defaults(description: Description, custom: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that the `custom` ones may replace."""
    endpoints = list_endpoints(description).endpoints
    return {
        "listen_address": _get_listen_address(custom),
        "public_url": _build_url(description, custom),
        **({"trusted_proxies": ["127.0.0.1", "::1"]} if is_behind_proxy(custom) else {}),
        "mail_endpoints": [dataclasses.asdict(each) for each in endpoints],
        "log_addresses": True,
    }


def find_web_url(description: Description) -> str:
    """Return the public URL of the pages, or "" if no host serves them."""
    host = next(filter(description.has_web, description.hosts.values()), None)
    return _build_url(description, merge_custom_settings(description, host)) if host else ""


def list_endpoints(description: Description) -> MailEndpoints:
    """Return the servers that mail clients should use. Raises SettingsError."""
    if (explicit := (description.web or {}).get("mail_endpoints")) is not None:
        values = {"mail_endpoints": explicit}
        loaded = settings.validate(_ExplicitEndpoints, values, Path("setup.toml"), table="web")
        return MailEndpoints(tuple(MailEndpoint(**dict(each)) for each in loaded.mail_endpoints))
    standard, name, endpoints = description.standard_listeners, description.hostname, []
    for setting, (protocol, tls) in _LISTENERS.items():
        address = str(description.gateway.get(setting, standard.get(setting, "")))
        try:
            if address and is_local_listener(address):  # A proxy serves the standard port.
                address = standard.get(setting, "")
            if address and (port := split_address(address)[1]):
                endpoints.append(MailEndpoint(protocol, name, port, tls))
        except ValueError as error:
            raise SettingsError(f"bad setting gateway.{setting}: {error}") from None
    if jmap_url := description.gateway.get("jmap_url"):
        endpoints = [each for each in endpoints if each.protocol is not MailProtocol.JMAP]
        try:
            endpoints.append(MailEndpoint.from_jmap_url(str(jmap_url)))
        except ValueError as error:
            raise SettingsError(f"bad setting gateway.jmap_url: {error}") from None
    if description.submissions:
        endpoints.append(
            MailEndpoint(MailProtocol.SUBMISSION, name, submissions.PORT, EndpointTls.IMPLICIT)
        )
    submission = MailEndpoint(MailProtocol.SUBMISSION, name, SUBMISSION_PORT, EndpointTls.STARTTLS)
    return MailEndpoints((*endpoints, submission))


def _get_listen_address(custom: Mapping[str, Any]) -> str:
    address = str(custom.get("listen_address", f"[::]:{HTTPS_PORT}"))
    try:
        split_address(address)
    except ValueError as error:
        raise SettingsError(f"bad setting web.listen_address: {error}, not {address!r}") from None
    return address


def _build_url(description: Description, custom: Mapping[str, Any]) -> str:
    _, port = split_address(_get_listen_address(custom))
    suffix = "" if port == HTTPS_PORT or is_behind_proxy(custom) else f":{port}"
    return str(custom.get("public_url") or f"https://{description.hostname}{suffix}").rstrip("/")
