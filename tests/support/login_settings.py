"""Builds a login back end from its table of settings, as a gateway does."""

from __future__ import annotations

from collections.abc import Mapping

from mailraft.cluster.process.login_backends import build_login_options
from mailraft.cluster.process.settings import GatewaySettings
from mailraft.gateway.auth.authenticator import Authenticator


def build_backend(name: str, table: Mapping[str, object]) -> Authenticator:
    """Return the back end that the table `[name]` describes."""
    settings = GatewaySettings(
        server="127.0.0.1:7400",
        name="mx",
        insecure=True,
        domains=["example.org"],
        login_backends=[name],
        **{name: table},
    )
    return build_login_options(settings).external_backends[0]
