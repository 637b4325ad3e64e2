"""Tests of the S3 client against a faulty server on loopback, and of the AWS configuration."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from mailraft.objects import s3 as object_storage
from mailraft.objects.aws_config import AwsConfig, AwsConfigError, load_aws_config
from mailraft.objects.s3 import S3Bucket, parse_url
from memory_bucket import compute_etag
from seaweedfs import use_endpoint

LOST, TRUNCATED = (0, "lost response"), (0, "truncated body")


class FaultyHandler(BaseHTTPRequestHandler):
    """Serves GET and conditional PUT, and applies one of the server's faults to each request."""

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        objects, faults = self.server.objects, self.server.faults
        status, code = fault = faults.pop(0) if faults else (0, "")
        etag = compute_etag(objects[self.path]) if self.path in objects else None
        if not status and self.command == "PUT":
            if self.headers.get("If-Match", etag) != etag or (
                etag and self.headers["If-None-Match"]
            ):
                status, code = 412, "PreconditionFailed"
            else:
                objects[self.path] = body
        if not status and self.path not in objects:
            status, code = 404, "NoSuchKey"
        if fault == LOST:
            return
        error = f"<Error><Code>{code}</Code><Message>Text</Message></Error>".encode()
        data = error if status else objects[self.path]
        self.send_response(status or 200)
        self.send_header("ETag", compute_etag(data))
        self.send_header("Last-Modified", self.date_time_string())
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data[:-1] if fault == TRUNCATED else data)

    do_PUT = do_GET  # noqa: N815

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[HTTPServer]:
    """Yield a server whose list `faults` holds the status and code of the next responses."""
    with HTTPServer(("127.0.0.1", 0), FaultyHandler) as running:
        running.objects, running.faults = {}, []
        use_endpoint(monkeypatch, running.server_port)
        monkeypatch.setattr(object_storage, "BACKOFF_S_MIN", 0.001)
        thread = threading.Thread(target=running.serve_forever, args=(0.01,))
        thread.start()
        yield running
        running.shutdown()
        thread.join()


@pytest.fixture
def bucket(server: HTTPServer) -> S3Bucket:  # noqa: ARG001
    """Return a client of the server."""
    return S3Bucket("s3://bucket/prefix", load_aws_config(os.environ))


@pytest.mark.parametrize(
    "fault", [LOST, TRUNCATED, (503, "SlowDown"), (409, "Conflict"), (400, "RequestTimeout")]
)
def test_temporary_faults_are_retried(server: HTTPServer, bucket: S3Bucket, fault: tuple) -> None:
    """A write whose response was lost counts as successful, and a real conflict does not."""
    etag = None
    for data in (b"one", b"two"):
        server.faults += [fault]
        etag = bucket.put_if("lock", data, etag)
        server.faults += [fault]
        assert bucket.get("lock") == object_storage.StoredObject(data, etag)
    for outdated in (None, compute_etag(b"one")):
        server.faults += [fault]
        with pytest.raises(object_storage.ObjectChangedError):
            bucket.put_if("lock", b"three", outdated)
    assert server.objects == {"/bucket/prefix/lock": b"two"}


def test_a_client_with_a_timeout_retries_once(server: HTTPServer) -> None:
    """A client for waiting readers gives up after its second attempt."""
    quick = S3Bucket("s3://bucket/prefix", load_aws_config(os.environ), timeout_s=30.0)
    server.faults += [(503, "SlowDown")] * 3
    with pytest.raises(object_storage.BucketUnavailableError):
        quick.get_range("pack", 0, 10)
    assert len(server.faults) == 1


@pytest.mark.parametrize(
    ("fault", "expected"),
    [
        ((404, "NoSuchKey"), object_storage.ObjectMissingError),
        ((404, "NoSuchBucket"), object_storage.BucketMissingError),
        ((403, "AccessDenied"), object_storage.BucketDeniedError),
        ((400, "InvalidArgument"), object_storage.BucketError),
        ((500, "InternalError"), object_storage.BucketUnavailableError),
    ],
)
def test_errors_are_classified(
    server: HTTPServer,
    bucket: S3Bucket,
    monkeypatch: pytest.MonkeyPatch,
    fault: tuple,
    expected: type,
) -> None:
    """An outage is never taken for a missing object, and retries end."""
    monkeypatch.setattr(object_storage, "RETRY_S_MAX", 0)
    server.faults += [fault] * 2
    with pytest.raises(object_storage.BucketError) as raised:
        bucket.get("name")
    assert raised.type is expected
    assert "\n" not in str(raised.value)


def test_a_stopped_server_is_named(
    server: HTTPServer, bucket: S3Bucket, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The message gives the network error, which obstore omits from its summary."""
    monkeypatch.setattr(object_storage, "RETRY_S_MAX", 0)
    server.shutdown()
    server.server_close()
    with pytest.raises(object_storage.BucketUnavailableError, match="Connection refused"):
        bucket.get("name")


def test_urls() -> None:
    """A URL has a bucket and an optional prefix, and nothing that a server could reinterpret."""
    assert parse_url("s3://mail.backups") == ("mail.backups", "")
    assert parse_url("s3://bucket/a/b/") == ("bucket", "a/b")
    for url in ("s3://", "s3://b//a", "s3://b/../a", "s3://b/a b", "s3://key:secret@b/a"):
        with pytest.raises(ValueError, match="expected s3://"):
            parse_url(url)


def test_the_sources_of_the_configuration(tmp_path: Path) -> None:
    """The environment overrides the credentials file, which overrides the config file."""
    (tmp_path / ".aws").mkdir()
    (tmp_path / ".aws/config").write_text(
        "[default]\nregion = r0\naws_access_key_id = c\naws_secret_access_key = c\n"
        "[profile mail]\nregion = r1\nservices = own\n[profile role]\nrole_arn = arn\n"
        "[services own]\ns3 =\n  endpoint_url = http://127.0.0.1:1\n"
    )
    (tmp_path / ".aws/credentials").write_text(
        "[default]\naws_access_key_id = d\naws_secret_access_key = d%\n"
        "[mail]\naws_access_key_id = m\naws_secret_access_key = n\naws_session_token = t\n"
    )

    def load(**variables: str) -> AwsConfig:
        return load_aws_config({"HOME": str(tmp_path), **variables})

    assert load() == AwsConfig("r0", "", "", "d", "d%")
    assert load(AWS_PROFILE="mail") == AwsConfig("r1", "http://127.0.0.1:1", "", "m", "n", "t")
    assert load(
        AWS_PROFILE="mail", AWS_ACCESS_KEY_ID="e", AWS_SECRET_ACCESS_KEY="f", AWS_REGION="r2"
    ) == AwsConfig("r2", "http://127.0.0.1:1", "", "e", "f")
    for variables, cause in (
        ({"AWS_PROFILE": "typo"}, "does not exist"),
        ({"AWS_PROFILE": "role"}, "profile 'role' uses role_arn"),
        ({"AWS_DEFAULT_PROFILE": "typo"}, "does not exist"),
        ({"AWS_WEB_IDENTITY_TOKEN_FILE": "token"}, "needs AWS_ROLE_ARN"),
        (
            {"HOME": str(tmp_path / "none"), "AWS_CONTAINER_CREDENTIALS_FULL_URI": "http://[::1]"},
            "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
        ),
        ({"AWS_ACCESS_KEY_ID": "e"}, "must both be set"),
        ({"AWS_ENDPOINT_URL": "localhost"}, "must begin with"),
        ({"HOME": str(tmp_path / "none"), "AWS_EC2_METADATA_DISABLED": "true"}, "no AWS cred"),
    ):
        with pytest.raises(AwsConfigError, match=cause):
            load(**variables)
