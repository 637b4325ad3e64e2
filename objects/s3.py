"""Accesses the objects below `s3://bucket/prefix`, with bounded timeouts and retries.

This is the only module that uses obstore, which it imports when a bucket is opened. All calls
block and are thread-safe, so asynchronous code makes them in a thread.
"""

from __future__ import annotations

import random
import re
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, Protocol, TypeVar

from mailraft.objects.aws_config import AwsConfig, AwsConfigError
from mailraft.objects.credential_process import CredentialProcess, ProcessCredentials

T = TypeVar("T")

SCHEME = "s3://"
CONNECT_TIMEOUT_S, REQUEST_TIMEOUT_S = 5.0, 120.0
# No attempt starts later than this after the first one.
RETRY_S_MAX = 60.0
BACKOFF_S_MIN, BACKOFF_S_MAX = 0.1, 5.0
_DELETE_BATCH = 1000  # This is the limit of DeleteObjects.
_URL = re.compile(r"s3://([A-Za-z0-9][\w.-]*)((?:/(?!\.\.?(?:/|$))[\w.=+-]+)*)/?", re.ASCII)
_NETWORK_CAUSE = re.compile(r"dns error|Connection re\w+|TimedOut")
_CERTIFICATE_CAUSE = re.compile(r"InvalidCertificate\W+(\w+)")
_TEMPORARY_CODES = ("RequestTimeout", "SlowDown", "OperationAborted", "IncompleteBody")


class BucketError(Exception):
    """A request failed for a reason that a retry does not remove."""


class BucketMissingError(BucketError):
    """The bucket does not exist."""


class BucketDeniedError(BucketError):
    """The server rejected the credentials, or they do not permit the request."""


class BucketUnavailableError(BucketError):
    """The server did not respond in time. The outcome of a write is unknown."""


class ObjectMissingError(BucketError):
    """The object does not exist."""


class ObjectChangedError(BucketError):
    """The condition of a conditional write did not hold."""


@dataclass(frozen=True, slots=True)
class StoredObject:
    data: bytes
    etag: str


class Bucket(Protocol):
    """The objects below a prefix. Every method may raise BucketError."""

    url: str

    def get(self, name: str, size_bytes: int | None = None) -> StoredObject:
        """Read an object, or its first `size_bytes`. Raises ObjectMissingError."""

    def get_range(self, name: str, start: int, end: int) -> bytes:
        """Read the bytes from `start` up to `end`, or fewer if the object ends before that.

        Raises ObjectMissingError.
        """

    def put(self, name: str, data: bytes) -> None:
        """Create or replace an object."""

    def put_if(self, name: str, data: bytes, etag: str | None) -> str:
        """Write an object if it has the given ETag, or does not exist if `etag` is None.

        Returns the new ETag, or raises ObjectChangedError. No other writer may use the same
        `data`, because it identifies a write whose response was lost.
        """

    def list(self, directory: str) -> Sequence[tuple[str, int]]:
        """Return the name and size in bytes of each object below a directory, sorted by name."""

    def delete(self, names: Sequence[str]) -> None:
        """Delete those of the objects that exist, in any order."""


def parse_url(url: str) -> tuple[str, str]:
    """Split `s3://bucket/prefix` into the bucket and the prefix. Raises ValueError."""
    match = _URL.fullmatch(url)
    if match is None:
        raise ValueError("expected s3://BUCKET/PREFIX, made of letters, digits and . _ - = +")
    return match[1], match[2].lstrip("/")


class S3Bucket:
    """A Bucket on a server that implements the S3 API."""

    def __init__(self, url: str, config: AwsConfig, *, timeout_s: float | None = None) -> None:
        """Prepare the client without sending a request. Raises ValueError or BucketError.

        With `timeout_s`, an attempt takes at most that long, and only one retry is made.
        """
        from obstore.exceptions import BaseError  # noqa: PLC0415
        from obstore.store import S3Store  # noqa: PLC0415

        self.url = url
        self._retries_once = timeout_s is not None
        self._has_access_key = bool(config.access_key_id)
        command = config.credential_process
        self._process = CredentialProcess(command) if command else None
        self._process_credentials: ProcessCredentials | None = None
        self._errors = (BaseError, FileNotFoundError)
        bucket, prefix = parse_url(url)
        settings: dict[str, Any] = {
            "region": config.region,
            "endpoint": config.endpoint,
            # Otherwise the variable of this name would override the endpoint.
            "aws_endpoint_url_s3": config.endpoint,
            "web_identity_token_file": config.web_identity_token_file,
            "role_arn": config.role_arn,
            "role_session_name": config.role_session_name,
            "endpoint_url_sts": config.sts_endpoint,
            "access_key_id": config.access_key_id,
            "secret_access_key": config.secret_access_key,
            "session_token": config.session_token,
        }
        client: Any = {
            "allow_http": config.endpoint.startswith("http://"),
            "connect_timeout": timedelta(seconds=CONNECT_TIMEOUT_S),
            "timeout": timedelta(seconds=timeout_s or REQUEST_TIMEOUT_S),
        }
        if config.ca_bundle:
            client["root_certificate"] = _read_file(config.ca_bundle, "CA bundle")
        if config.web_identity_token_file:  # obstore would report this as a temporary failure.
            _read_file(config.web_identity_token_file, "web identity token file")

        def create_store(**credentials: str) -> S3Store:
            try:
                return S3Store(
                    bucket,
                    prefix=prefix or None,
                    client_options=client,
                    # obstore would not repeat a conditional write, so all retries are made here.
                    retry_config={"max_retries": 0},
                    **{name: value for name, value in (settings | credentials).items() if value},
                )
            except BaseError as error:
                raise BucketError(f"{url}: {_summarize(error)}") from error

        self._create_store = create_store
        self._store = create_store()

    def get(self, name: str, size_bytes: int | None = None) -> StoredObject:
        def read() -> StoredObject:
            options: Any = {"range": (0, size_bytes)} if size_bytes else None
            response = self._store.get(name, options=options)
            etag = response.meta["e_tag"] or ""
            return StoredObject(bytes(response.bytes()), etag)

        return self._retry(read)

    def get_range(self, name: str, start: int, end: int) -> bytes:
        def read() -> bytes:
            try:
                return bytes(self._store.get_range(name, start=start, end=end))
            except self._errors as error:
                if "status code: 416" in str(error):  # The object ends before `start`.
                    return b""
                raise

        return self._retry(read)

    def put(self, name: str, data: bytes) -> None:
        # An interrupted multipart upload would leave invisible parts that cost money.
        self._retry(lambda: self._store.put(name, data, use_multipart=False))

    def put_if(self, name: str, data: bytes, etag: str | None) -> str:
        mode: Any = "create" if etag is None else {"e_tag": etag}
        try:
            result = self._retry(
                lambda: self._store.put(name, data, mode=mode, use_multipart=False)
            )
            return result["e_tag"] or ""
        except (ObjectChangedError, ObjectMissingError):
            pass
        # An earlier attempt may have succeeded although its response was lost.
        try:
            current = self.get(name)
        except ObjectMissingError:
            current = None
        if current is None or current.data != data:
            raise ObjectChangedError(f"{self.url}: another process has changed {name}")
        return current.etag

    def list(self, directory: str) -> Sequence[tuple[str, int]]:
        def collect() -> Sequence[tuple[str, int]]:
            pages = self._store.list(directory or None, chunk_size=1000)
            return sorted((each["path"], each["size"]) for page in pages for each in page)

        return self._retry(collect)

    def delete(self, names: Sequence[str]) -> None:
        for start in range(0, len(names), _DELETE_BATCH):
            self._retry(partial(self._store.delete, [*names[start : start + _DELETE_BATCH]]))

    def _retry(self, request: Callable[[], T]) -> T:
        deadline_s, backoff_s = time.monotonic() + RETRY_S_MAX, BACKOFF_S_MIN
        is_first = True
        while True:
            self._renew_credentials()
            try:
                return request()
            except self._errors as cause:
                error = self._classify(cause)
                # The first attempt alone may outlast the deadline, if it ends with a timeout.
                is_late = not is_first and (self._retries_once or time.monotonic() >= deadline_s)
                if is_late or not isinstance(error, BucketUnavailableError):
                    raise error from cause
            time.sleep(random.uniform(backoff_s / 2, backoff_s))
            backoff_s, is_first = min(2 * backoff_s, BACKOFF_S_MAX), False

    def _renew_credentials(self) -> None:
        """Replace the client if the profile's credential_process has supplied new credentials."""
        if self._process is None:
            return
        try:
            current = self._process.get()
        except AwsConfigError as error:
            raise BucketDeniedError(f"{self.url}: {error}") from None
        if current != self._process_credentials:
            self._store = self._create_store(
                access_key_id=current.access_key_id,
                secret_access_key=current.secret_access_key,
                session_token=current.session_token,
            )
            self._process_credentials = current

    def _classify(self, error: Exception) -> BucketError:
        """Translate an error by its text, because obstore has one type for most failures."""
        text, message = str(error), f"{self.url}: {_summarize(error)}"
        match = re.search(r"status code: (\d{3})", text)
        status = int(match[1]) if match else 0
        if "NoSuchBucket" in text:
            return BucketMissingError(f"the bucket of {self.url} does not exist")
        if isinstance(error, FileNotFoundError):
            return ObjectMissingError(message)
        if status == 412 or type(error).__name__ == "PreconditionError":
            return ObjectChangedError(message)
        if not self._has_access_key and "/latest/api/token" in text:
            return BucketDeniedError(
                f"{self.url}: no AWS credentials were found in the environment, in a profile or "
                "in the instance metadata"
            )
        if status in (401, 403) or "AccessDenied" in text or "ExpiredToken" in text:
            return BucketDeniedError(message)
        if cause := _explain_misconfiguration(text):
            return BucketError(f"{self.url}: {cause}")
        is_temporary = status in (0, 408, 409, 429) or (status >= 500 and status != 501)
        if is_temporary or any(f"<Code>{code}<" in text for code in _TEMPORARY_CODES):
            return BucketUnavailableError(message)
        return BucketError(message)


def _explain_misconfiguration(text: str) -> str:
    """Return the wrong setting that an error of obstore points to, or "" if there is none."""
    if cause := _CERTIFICATE_CAUSE.search(text):
        return (
            f"the server's TLS certificate was rejected ({cause[1]}); check the endpoint's host "
            "name, and set AWS_CA_BUNDLE if a private CA has issued the certificate"
        )
    return "the bucket is in another region; set AWS_REGION" if "redirect" in text.lower() else ""


def _read_file(path: str, description: str) -> bytes:
    try:
        return Path(path).read_bytes()
    except OSError as error:
        raise BucketError(f"cannot read the {description} {path}: {error.strerror}") from None


def _summarize(error: Exception) -> str:
    """Reduce obstore's description of an error to one line."""
    text = str(error)
    match = re.search(r"<Code>(.*?)</Code>\s*<Message>(.*?)</Message>", text, re.DOTALL)
    summary, _, details = text.partition("Debug source")
    if match:
        summary = f"{match[1]}: {match[2]}"
    elif cause := _NETWORK_CAUSE.search(details):
        # The rest of the text names the object and the elapsed time, which vary by request.
        server = re.search(r"https?://[^/\s]+", summary)
        summary = f"no response from {server[0]}" if server else summary.strip()
        summary += f" ({cause[0]})"
    return " ".join(summary.split())[:400]
