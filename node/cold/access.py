"""Opens the bucket and the keys that a node's configuration names, and follows their changes."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from mailraft.objects.aws_config import AwsConfig, AwsConfigError, load_aws_config
from mailraft.objects.encryption import PURPOSE_COLD_STORAGE, KeyRing
from mailraft.objects.s3 import Bucket, BucketError, S3Bucket

CACHE_BYTES_DEFAULT = 64 * 1024 * 1024
# One attempt to read a body for a waiting client may take this long.
READ_TIMEOUT_S = 4.0
_KEY_FILE_BYTES_MAX = 1 << 20
_CREDENTIAL_VARIABLES = (
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_PROFILE",
    "AWS_DEFAULT_PROFILE",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
)


class ColdAccessError(BucketError):
    """The node has no bucket, or cannot load its keys or credentials."""


@dataclass(frozen=True, slots=True)
class ColdOptions:
    """The `cold_*` settings of a node. An empty `url` means that the node has no bucket."""

    url: str = ""
    key_file: Path | None = None
    credentials_file: Path | None = None
    endpoint: str = ""
    region: str = ""
    cache_bytes: int = CACHE_BYTES_DEFAULT
    # If this is set, it replaces the S3 client, and no AWS configuration is read.
    open_bucket: Callable[[], Bucket] | None = None


@dataclass(frozen=True, slots=True)
class OpenBucket:
    """Two clients of one bucket, and the keys of its packs."""

    bucket: Bucket  # This one retries for a minute, which suits background work.
    quick_bucket: Bucket  # This one fails within seconds, which suits a waiting client.
    keys: KeyRing


class ColdAccess:
    """A node's access to cold storage. It does nothing until `open` is called."""

    def __init__(self, options: ColdOptions) -> None:
        self.options = options
        self._clients: tuple[AwsConfig, Bucket, Bucket] | None = None

    @property
    def is_configured(self) -> bool:
        return bool(self.options.url)

    def open(self) -> OpenBucket:
        """Return the bucket with the keys and credentials that their files hold now.

        This reads small files and sends no request. It blocks and is thread-safe. Callers that
        open the bucket for each round of their work follow the rotation of keys and credentials.
        Raises ColdAccessError, which names the cause.
        """
        options = self.options
        if not options.url or options.key_file is None:
            raise ColdAccessError("cold_url and cold_key_file are not set on this node")
        keys = _load_keys(options.key_file)
        if options.open_bucket is not None:
            bucket = options.open_bucket()
            return OpenBucket(bucket, bucket, keys)
        try:
            config, clients = _load_config(options), self._clients
            if clients is None or clients[0] != config:
                quick = S3Bucket(options.url, config, timeout_s=READ_TIMEOUT_S)
                self._clients = clients = config, S3Bucket(options.url, config), quick
        except (AwsConfigError, BucketError, ImportError, OSError, ValueError) as error:
            raise ColdAccessError(f"cannot open {options.url}: {error}") from error
        return OpenBucket(clients[1], clients[2], keys)


def _load_keys(path: Path) -> KeyRing:
    try:
        with path.open("rb") as file:
            return KeyRing.parse(file.read(_KEY_FILE_BYTES_MAX), PURPOSE_COLD_STORAGE)
    except OSError as error:
        raise ColdAccessError(f"cannot read cold_key_file {path}: {error.strerror}") from None
    except ValueError as error:
        raise ColdAccessError(f"cold_key_file {path} is not a valid key file: {error}") from None


def _load_config(options: ColdOptions) -> AwsConfig:
    """Resolve the AWS configuration, in which the node's settings take precedence."""
    environment = dict(os.environ)
    if options.endpoint:
        environment["AWS_ENDPOINT_URL_S3"] = options.endpoint
    if options.region:
        environment["AWS_REGION"] = options.region
    path = options.credentials_file
    if path is None:
        return load_aws_config(environment)
    for name in _CREDENTIAL_VARIABLES:
        environment.pop(name, None)
    environment |= {"AWS_SHARED_CREDENTIALS_FILE": str(path), "AWS_CONFIG_FILE": os.devnull}
    path.stat()  # The AWS tools ignore a missing file.
    config = load_aws_config(environment)
    if not config.access_key_id:
        raise AwsConfigError(f"cold_credentials_file {path} has no access key in [default]")
    return config
