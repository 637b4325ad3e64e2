"""The gateway's settings for the HTTP hook, which is a login back end."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Self
from urllib.parse import urlsplit

from pydantic import AfterValidator, Field, model_validator

from mailraft.cluster.control.topology.addresses import is_loopback
from mailraft.cluster.process.settings.fields import Duration, SettingsTable


def _validate_hook_url(url: str) -> str:
    parts = urlsplit(url)
    if parts.username is not None:
        raise ValueError("must not contain a password; use secret_file")
    if parts.scheme not in ("http", "https") or not parts.hostname or parts.port == 0:
        raise ValueError("must be a URL such as https://app.example.org/mail-login")
    host = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
    if parts.scheme == "http" and not is_loopback(f"{host}:{parts.port or 80}"):
        raise ValueError("must use https, because passwords are sent to another host")
    return url


class HookSettings(SettingsTable):
    """The HTTP server that verifies passwords and knows recipients. It needs the extra `hook`."""

    url: Annotated[str, AfterValidator(_validate_hook_url)]
    """URL to which requests are posted. It must use HTTPS unless the host is a loopback address."""
    secret_file: Path
    """File with the shared secret, which is sent as a bearer token."""
    ca_file: Path | None = None
    """File with the CA certificates that verify the server. If unset, the system's are used."""
    timeout_s: Duration = Field(default=5.0, gt=0, le=30)
    """Time limit for one request."""
    recipients: bool = True
    """Whether the hook is also asked which recipients exist."""
    groups: bool = False
    """Whether the hook is also asked for the groups of users."""

    @model_validator(mode="after")
    def _ca_file_needs_https(self) -> Self:
        if self.ca_file is not None and urlsplit(self.url).scheme != "https":
            raise ValueError("ca_file is set, but url does not use https")
        return self
