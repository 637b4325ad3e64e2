"""Creates the obstore clients of a bucket, and replaces them when the credentials change.

This is the only module that imports obstore, which it does when a bucket is opened.
"""

from __future__ import annotations

import os
import threading
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mailraft.objects.aws_config import AwsConfig, AwsConfigError
from mailraft.objects.credential_process import CredentialProcess, ProcessCredentials

if TYPE_CHECKING:
    from obstore.store import S3Store

CONNECT_TIMEOUT_S = 5.0
_RETRY_TIMEOUT_S = 20.0


class ObstoreClients:
    """The clients of one prefix. obstore fixes its options when a client is created."""

    def __init__(self, bucket: str, prefix: str, config: AwsConfig, timeout_s: float) -> None:
        """Read the files that the configuration names. Raises AwsConfigError or ImportError."""
        from obstore.exceptions import BaseError  # noqa: PLC0415

        # obstore raises these types if a request fails.
        self.request_errors = (BaseError, FileNotFoundError)
        self._bucket, self._prefix, self._config = bucket, prefix, config
        command = config.credential_process
        self._process = CredentialProcess(command) if command else None
        self._credentials: AwsConfig | ProcessCredentials = config
        self._clients: dict[tuple[bool, int], S3Store] = {}
        self._mutex = threading.Lock()
        self._options: Any = {
            "allow_http": config.endpoint.startswith("http://"),
            "connect_timeout": timedelta(seconds=CONNECT_TIMEOUT_S),
            "timeout": timedelta(seconds=timeout_s),
        }
        if config.ca_bundle:
            self._options["root_certificate"] = _read_file(config.ca_bundle, "CA bundle")
        if config.web_identity_token_file:  # obstore would report this as a temporary failure.
            _read_file(config.web_identity_token_file, "web identity token file")

    def get(self, *, checksums: bool = False, retries: int = 0) -> S3Store:
        """Return a client with valid credentials. Raises AwsConfigError or an error of obstore.

        obstore would not repeat a conditional write, so by default the caller makes all retries.
        """
        credentials = self._config if self._process is None else self._process.get()
        with self._mutex:
            if credentials != self._credentials:
                self._credentials, self._clients = credentials, {}
            if (checksums, retries) not in self._clients:
                self._clients[checksums, retries] = self._create(checksums, retries)
            return self._clients[checksums, retries]

    def _create(self, checksums: bool, retries: int) -> S3Store:
        from obstore.store import S3Store  # noqa: PLC0415

        config, credentials = self._config, self._credentials
        settings: dict[str, Any] = {
            "region": config.region,
            "endpoint": config.endpoint,
            # Otherwise the variable of this name would override the endpoint.
            "aws_endpoint_url_s3": config.endpoint,
            "web_identity_token_file": config.web_identity_token_file,
            "role_arn": config.role_arn,
            "role_session_name": config.role_session_name,
            "endpoint_url_sts": config.sts_endpoint,
            "access_key_id": credentials.access_key_id,
            "secret_access_key": credentials.secret_access_key,
            "session_token": credentials.session_token,
            "checksum_algorithm": "SHA256" if checksums else "",
        }
        has_other_token = not credentials.session_token and any(
            name in os.environ for name in ("AWS_SESSION_TOKEN", "AWS_TOKEN")
        )
        if credentials.access_key_id and has_other_token:
            # obstore would add the token of the environment to keys from any source. Only a
            # provider can state that there is no token.
            settings["credential_provider"] = lambda: {
                "access_key_id": credentials.access_key_id,
                "secret_access_key": credentials.secret_access_key,
                "token": None,
                "expires_at": None,
            }
        return S3Store(
            self._bucket,
            prefix=self._prefix or None,
            client_options=self._options,
            retry_config={
                "max_retries": retries,
                "retry_timeout": timedelta(seconds=_RETRY_TIMEOUT_S),
            },
            **{name: value for name, value in settings.items() if value},
        )


def _read_file(path: str, description: str) -> bytes:
    try:
        return Path(path).read_bytes()
    except OSError as error:
        raise AwsConfigError(f"cannot read the {description} {path}: {error.strerror}") from None
