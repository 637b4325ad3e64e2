"""Accesses the objects below `s3://bucket/prefix`, with bounded timeouts and retries.

All calls block and are thread-safe, so asynchronous code makes them in a thread. Every failure of
the S3 library is raised as a BucketError.
"""

from __future__ import annotations

import random
import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Protocol

from mailraft.objects.aws_config import AwsConfig, AwsConfigError
from mailraft.objects.obstore_clients import ObstoreClients

SCHEME = "s3://"
REQUEST_TIMEOUT_S = 120.0
# No attempt starts later than this after the first one.
RETRY_S_MAX = 60.0
BACKOFF_S_MIN, BACKOFF_S_MAX = 0.1, 5.0
_PAGE_SIZE = 1000  # This is the limit of ListObjectsV2 and of DeleteObjects.
_PAGE_RETRIES = 4
_URL = re.compile(r"s3://([A-Za-z0-9][\w.-]*)((?:/(?!\.\.?(?:/|$))[\w.=+-]+)*)/?", re.ASCII)
_NETWORK_CAUSE = re.compile(r"dns error|Connection re\w+|TimedOut")
_CERTIFICATE_CAUSE = re.compile(r"InvalidCertificate\W+(\w+)")
_CHECKSUM_CAUSE = re.compile(r"checksum|content-?md5", re.IGNORECASE)
# The second form is the failure of one object in DeleteObjects.
_ERROR_CODE = re.compile(r"(?:<Code>|\(code: )\s*(\w+)")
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
    """The server has stated with the error code NoSuchKey that the object does not exist."""


class ObjectChangedError(BucketError):
    """The condition of a conditional write did not hold."""


class ConditionUnsupportedError(BucketError):
    """The server rejects conditional writes, whether or not their condition holds."""


class _NotImplementedError(BucketError):
    """The server does not implement a header of the request."""


class _ChecksumRequiredError(BucketError):
    """The server accepts a write only with a checksum header."""


class _RangeError(BucketError):
    """The object ends before the requested range."""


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

        Returns the new ETag, or raises ObjectChangedError or ConditionUnsupportedError. No other
        writer may use the same `data`, because it identifies a write whose response was lost.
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
    """A Bucket on a server that implements the S3 API.

    Servers differ in the form of If-Match and in their need for checksums. The client adapts to
    both when the server first rejects a write.
    """

    def __init__(self, url: str, config: AwsConfig, *, timeout_s: float | None = None) -> None:
        """Prepare the client without sending a request. Raises ValueError or BucketError.

        With `timeout_s`, an attempt takes at most that long, and only one retry is made.
        """
        self.url = url
        self._retries_once = timeout_s is not None
        self._has_access_key = bool(config.access_key_id)
        self._sends_checksums, self._quotes_etags = False, True
        try:
            self._clients = ObstoreClients(*parse_url(url), config, timeout_s or REQUEST_TIMEOUT_S)
            if not config.credential_process:
                self._attempt(self._clients.get)
        except AwsConfigError as error:
            raise BucketError(str(error)) from None
        except BucketUnavailableError as error:  # No request was sent, so a setting is wrong.
            raise BucketError(str(error)) from error

    def get(self, name: str, size_bytes: int | None = None) -> StoredObject:
        def read() -> StoredObject:
            options: Any = {"range": (0, size_bytes)} if size_bytes else None
            response = self._clients.get().get(name, options=options)
            etag = response.meta["e_tag"] or ""
            return StoredObject(bytes(response.bytes()), etag)

        return self._retry(read)

    def get_range(self, name: str, start: int, end: int) -> bytes:
        try:
            return self._retry(
                lambda: bytes(self._clients.get().get_range(name, start=start, end=end))
            )
        except _RangeError:
            return b""

    def put(self, name: str, data: bytes) -> None:
        self._write(name, data, "overwrite")

    def put_if(self, name: str, data: bytes, etag: str | None) -> str:
        # Ceph accepts the ETag in If-Match only without its quotes, contrary to RFC 9110.
        for is_quoted in (self._quotes_etags, not self._quotes_etags):
            mode: Any = "create"
            if etag is not None:
                mode = {"e_tag": etag if is_quoted else etag.strip('"')}
            with suppress(ObjectChangedError, ObjectMissingError):
                new_etag = self._write(name, data, mode)
                if etag is not None:
                    self._quotes_etags = is_quoted
                return new_etag
            current = self._find(name)
            # An earlier attempt may have succeeded although its response was lost.
            if current is not None and current.data == data:
                return current.etag
            if (current and current.etag.strip('"')) != (etag and etag.strip('"')):
                raise ObjectChangedError(f"{self.url}: another process has changed {name}")
        raise ConditionUnsupportedError(
            f"the server of {self.url} rejects a conditional write whose condition holds"
        )

    def list(self, directory: str) -> Sequence[tuple[str, int]]:
        sizes: dict[str, int] = {}
        pages: Iterator[Sequence[Any]] | None = None

        def read_page() -> Sequence[Any]:
            nonlocal pages
            # Only obstore can repeat the request for a page, because it hides the continuation
            # token. After a failure that it does not retry, a new listing follows the last name.
            current, pages = pages, None
            if current is None:
                client = self._clients.get(retries=0 if self._retries_once else _PAGE_RETRIES)
                after = next(reversed(sizes), None)
                current = iter(client.list(directory or None, offset=after, chunk_size=_PAGE_SIZE))
            page, pages = next(current, ()), current
            return page

        try:
            while page := self._retry(read_page):
                sizes.update((each["path"], each["size"]) for each in page)
        except ObjectMissingError as error:  # This response says nothing about any object.
            raise BucketUnavailableError(str(error)) from error
        folders = {directory, *(name.rpartition("/")[0] for name in sizes)}
        # The "Create folder" of a console writes an empty object whose name ends with a slash.
        # obstore removes that slash, so no object has the name that it reports.
        return sorted(
            (name, size_bytes)
            for name, size_bytes in sizes.items()
            if size_bytes or (name not in folders and self._find(name) is not None)
        )

    def delete(self, names: Sequence[str]) -> None:
        for start in range(0, len(names), _PAGE_SIZE):
            self._delete_batch(names[start : start + _PAGE_SIZE])

    def _delete_batch(self, names: Sequence[str]) -> None:
        try:
            self._retry(lambda: self._clients.get().delete([*names]))
        except ObjectMissingError:
            # obstore reports only the first failure, which may hide those of other objects.
            if middle := len(names) // 2:
                self._delete_batch(names[:middle])
                self._delete_batch(names[middle:])

    def _find(self, name: str) -> StoredObject | None:
        try:
            return self.get(name)
        except ObjectMissingError:
            return None

    def _write(self, name: str, data: bytes, mode: Any) -> str:
        """Write an object, and return its ETag."""

        def write() -> str:
            client = self._clients.get(checksums=self._sends_checksums)
            # An interrupted multipart upload would leave invisible parts that cost money.
            return client.put(name, data, mode=mode, use_multipart=False)["e_tag"] or ""

        try:
            try:
                return self._retry(write)
            except _ChecksumRequiredError:
                # Object Lock requires the header, but some servers without Object Lock reject it.
                self._sends_checksums = True
                return self._retry(write)
        except _NotImplementedError as error:
            if mode == "overwrite":
                raise
            raise ConditionUnsupportedError(
                f"the server does not implement conditional writes: {error}"
            ) from error

    def _retry[T](self, request: Callable[[], T]) -> T:
        deadline_s, backoff_s = time.monotonic() + RETRY_S_MAX, BACKOFF_S_MIN
        is_first = True
        while True:
            try:
                return self._attempt(request)
            except BucketUnavailableError:
                # The first attempt alone may outlast the deadline, if it ends with a timeout.
                if not is_first and (self._retries_once or time.monotonic() >= deadline_s):
                    raise
            time.sleep(random.uniform(backoff_s / 2, backoff_s))
            backoff_s, is_first = min(2 * backoff_s, BACKOFF_S_MAX), False

    def _attempt[T](self, request: Callable[[], T]) -> T:
        """Call obstore once, and turn each of its failures into a BucketError."""
        try:
            return request()
        except AwsConfigError as error:
            raise BucketDeniedError(f"{self.url}: {error}") from None
        except self._clients.request_errors as error:
            raise self._classify(error) from error
        except BaseException as error:
            # A panic in Rust is not an Exception, and its class cannot be imported.
            if not isinstance(error, Exception) and type(error).__name__ != "PanicException":
                raise
            raise BucketError(f"{self.url}: the S3 client failed: {_summarize(error)}") from error

    def _classify(self, error: Exception) -> BucketError:
        """Translate an error by its text, because obstore has one type for most failures."""
        text, message = str(error), f"{self.url}: {_summarize(error)}"
        match = re.search(r"status code: (\d{3})", text)
        status = int(match[1]) if match else 0
        match = _ERROR_CODE.search(text)
        code = match[1] if match else ""
        if code == "NoSuchBucket":
            return BucketMissingError(f"the bucket of {self.url} does not exist")
        if code == "NoSuchKey":
            return ObjectMissingError(message)
        if status == 404:  # A reverse proxy responds like this while its back end is down.
            return BucketUnavailableError(
                f"{self.url}: the server responded with 404 Not Found, but not with NoSuchKey"
            )
        if status in (304, 412):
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
        return _choose_error_type(status, code, text)(message)


def _choose_error_type(status: int, code: str, text: str) -> type[BucketError]:
    if status == 416:
        return _RangeError
    if status == 501 or code == "NotImplemented":
        return _NotImplementedError
    if status in (0, 408, 409, 429) or status >= 500 or code in _TEMPORARY_CODES:
        return BucketUnavailableError
    return _ChecksumRequiredError if status == 400 and _CHECKSUM_CAUSE.search(text) else BucketError


def _explain_misconfiguration(text: str) -> str:
    """Return the wrong setting that an error of obstore points to, or "" if there is none."""
    if cause := _CERTIFICATE_CAUSE.search(text):
        return (
            f"the server's TLS certificate was rejected ({cause[1]}); check the endpoint's host "
            "name, and set AWS_CA_BUNDLE if a private CA has issued the certificate"
        )
    return "the bucket is in another region; set AWS_REGION" if "redirect" in text.lower() else ""


def _summarize(error: BaseException) -> str:
    """Reduce obstore's description of an error to one line."""
    text = str(error)
    match = re.search(r"<Code>(.*?)</Code>\s*(?:<Message>(.*?)</Message>)?", text, re.DOTALL)
    summary, _, details = text.partition("Debug source")
    if match:
        summary = ": ".join(filter(None, match.groups()))  # Ceph often sends no message.
    elif cause := _NETWORK_CAUSE.search(details):
        # The rest of the text names the object and the elapsed time, which vary by request.
        server = re.search(r"https?://[^/\s]+", summary)
        summary = f"no response from {server[0]}" if server else summary.strip()
        summary += f" ({cause[0]})"
    return " ".join(summary.split())[:400]
