"""The gateway's settings for spam learning."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Self
from urllib.parse import urlsplit

from pydantic import AfterValidator, model_validator

from mailraft.cluster.process.settings.process import ProcessSettings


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


class RspamdSettings(ProcessSettings):
    """The settings for spam learning."""

    rspamd_url: Annotated[str, AfterValidator(_validate_rspamd_url)] = ""
    """URL or Unix socket path of rspamd's controller, such as http://127.0.0.1:11334.

    Messages that users move into or out of Junk are posted to it. If empty, spam learning is
    disabled. It requires the extra `rspamd`.
    """
    rspamd_password_file: Path | None = None
    """File with the `enable_password` of rspamd's controller, if it requires one."""

    @model_validator(mode="after")
    def _rspamd_password_needs_url(self) -> Self:
        if self.rspamd_password_file is not None and not self.rspamd_url:
            raise ValueError("rspamd_url: required if rspamd_password_file is set")
        return self
