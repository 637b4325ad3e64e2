"""Builds a gateway's login back ends from its settings. No connection is opened yet."""

from __future__ import annotations

import ssl
from collections.abc import Callable, Mapping
from pathlib import Path

from mailraft.cluster.errors import SettingsError
from mailraft.cluster.process.settings import GatewaySettings
from mailraft.cluster.process.settings.fields import read_secret, require_extra
from mailraft.gateway.auth.authenticator import Authenticator
from mailraft.gateway.auth.logins import LoginOptions


def build_login_options(settings: GatewaySettings) -> LoginOptions:
    """Return the back ends and master users. Raises SettingsError."""
    return LoginOptions(
        [
            name if name == "store" else _BUILDERS[name](settings)
            for name in settings.login_backends
        ],
        settings.master_users,
        settings.master_user_separator,
        settings.login_recipient_domains,
    )


def _build_hook(settings: GatewaySettings) -> Authenticator:
    require_extra("hook", "aiohttp", "hook", "the HTTP hook")
    from mailraft.gateway.auth.hook import HookAuthenticator  # It needs the extra.

    hook = settings.hook
    assert hook is not None
    return HookAuthenticator(
        hook.url,
        read_secret("hook.secret_file", hook.secret_file),
        tls=_load_authorities("hook.ca_file", hook.ca_file),
        timeout_s=hook.timeout_s,
        knows_recipients=hook.recipients,
    )


def _load_authorities(setting: str, path: Path | None) -> ssl.SSLContext | None:
    """Return a TLS context that trusts only the CAs in a file, or None if there is no file."""
    try:
        return ssl.create_default_context(cafile=path) if path else None
    except OSError as error:  # This includes ssl.SSLError.
        raise SettingsError(f"bad setting {setting}: {path}: {error}") from error


_BUILDERS: Mapping[str, Callable[[GatewaySettings], Authenticator]] = {
    "hook": _build_hook,
}
