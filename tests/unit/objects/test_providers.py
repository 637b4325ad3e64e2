"""Tests of the S3 client against the ways in which providers and proxies differ from Amazon S3."""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from mailraft.cluster.backup.stores.bucket import BucketStore
from mailraft.cluster.backup.stores.lease import UnsafeBucketError
from mailraft.node.cold.access import ColdAccess, ColdOptions
from mailraft.objects import s3
from mailraft.objects.aws_config import AwsConfigError, load_aws_config
from mailraft.objects.encryption import EncryptionKey, KeyRing
from s3_server import ScriptedS3Server, run_scripted_server


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[ScriptedS3Server]:
    """Yield a server that behaves like Amazon S3 until the test changes it."""
    with run_scripted_server(monkeypatch) as running:
        yield running


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("", s3.BucketUnavailableError),
        ("NotFound", s3.BucketUnavailableError),
        ("NoSuchBucket", s3.BucketMissingError),
    ],
)
def test_only_no_such_key_means_missing(
    server: ScriptedS3Server, code: str, expected: type
) -> None:
    """No request takes another 404 for a missing object, an empty listing or a deletion."""
    bucket, server.intercept = server.open(), lambda _: (404, code)
    for request in (
        lambda: bucket.get("NoSuchKey"),
        lambda: bucket.get_range("name", 0, 1),
        lambda: bucket.put("name", b"data"),
        lambda: bucket.put_if("name", b"data", '"etag"'),
        lambda: bucket.list("directory"),
        lambda: bucket.delete(["name"]),
    ):
        with pytest.raises(expected):
            request()


def test_a_missing_object_does_not_fail_a_deletion(server: ScriptedS3Server) -> None:
    """A deletion can be repeated on a server that reports NoSuchKey for a deleted object."""
    server.objects["mail/b"] = b"data"
    server.open().delete(["a", "b", "c"])
    assert not server.objects


def test_unquoted_etags(server: ScriptedS3Server) -> None:
    """The client learns that the server wants no quotes, and still detects a real conflict."""
    bucket, server.format_condition = server.open(), lambda etag: etag.strip('"')
    first = bucket.put_if("lock", b"one", None)
    second = bucket.put_if("lock", b"two", first)
    server.requests.clear()
    bucket.put_if("lock", b"three", second)
    assert len(server.requests) == 1
    with pytest.raises(s3.ObjectChangedError):
        bucket.put_if("lock", b"four", second)
    with BucketStore(server.open()).lock():
        pass


@pytest.mark.parametrize("header", ["If-Match", "If-None-Match"])
@pytest.mark.parametrize("failure", [(501, "NotImplemented"), (412, "PreconditionFailed")])
def test_rejected_conditions_make_a_store_unsafe(
    server: ScriptedS3Server, header: str, failure: tuple
) -> None:
    """A server that rejects valid conditional writes gets the documented error every time."""
    server.intercept = lambda request: failure if header in request.headers else None
    for _ in range(2):
        with pytest.raises(UnsafeBucketError), BucketStore(server.open()).lock():
            pass


def test_checksums_are_sent_when_required(server: ScriptedS3Server) -> None:
    """A bucket with Object Lock gets a checksum header, and other buckets do not."""
    bucket, header = server.open(), "x-amz-checksum-sha256"
    bucket.put("plain", b"data")
    assert header not in server.requests[0].headers
    failure = 400, "InvalidRequest", "Content-MD5 OR x-amz-checksum- HTTP header is required"
    server.intercept = lambda request: None if header in request.headers else failure
    bucket.put_if("first", b"data", None)
    bucket.put("second", b"data")
    assert (len(server.objects), len(server.requests)) == (3, 4)


@pytest.mark.parametrize("failure", [(503, "SlowDown"), (404, ""), (400, "RequestTimeout")])
def test_each_page_is_retried(server: ScriptedS3Server, failure: tuple) -> None:
    """A listing completes although every second request fails, and no page is read twice."""
    names = [f"chunks/{number:05}" for number in range(3_500)]
    server.objects |= {f"mail/{name}": b"x" for name in names}
    server.intercept = lambda _: failure if len(server.requests) % 2 else None
    assert server.open().list("chunks") == [(name, 1) for name in names]
    assert len(server.requests) == 8


def test_folder_objects_are_not_listed(server: ScriptedS3Server) -> None:
    """The objects that a console creates for folders are ignored, but an emptied file is not."""
    folders = ("", "clusters/", "clusters/c/", "clusters/c/backups/", "clusters/new/")
    server.objects |= {f"mail/{name}": b"" for name in (*folders, "clusters/c/backups/b-1")}
    for directory in ("", "clusters", "clusters/c/backups"):
        assert server.open().list(directory) == [("clusters/c/backups/b-1", 0)]


def test_a_token_of_the_environment_is_not_sent_with_other_keys(
    server: ScriptedS3Server, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The keys of cold_credentials_file are used without AWS_SESSION_TOKEN."""
    monkeypatch.setenv("AWS_SESSION_TOKEN", "token")
    key_file, credentials = tmp_path / "key", tmp_path / "credentials"
    key_file.write_bytes(KeyRing((EncryptionKey.generate(),)).encode())
    credentials.write_text("[default]\naws_access_key_id = filed\naws_secret_access_key = s\n")
    ColdAccess(ColdOptions("s3://bucket", key_file, credentials)).open().bucket.put("name", b"x")
    server.open().put("name", b"x")
    from_file, from_environment = (each.headers for each in server.requests)
    assert "Credential=filed/" in from_file["Authorization"]
    assert "x-amz-security-token" not in from_file
    assert from_environment["x-amz-security-token"] == "token"


@pytest.mark.usefixtures("server")
def test_a_panic_is_a_bucket_error() -> None:
    """A value that makes obstore panic cannot stop the process that uses the bucket."""
    config = load_aws_config(os.environ)
    for broken in (
        replace(config, endpoint=f"{config.endpoint} "),
        replace(config, access_key_id="line\nbreak"),
    ):
        with pytest.raises(s3.BucketError):
            s3.S3Bucket("s3://bucket", broken).get("name")


@pytest.mark.usefixtures("server")
def test_malformed_settings_are_named() -> None:
    """White space around a value is ignored, and any other malformed value is reported."""
    padded = {name: f" {value}\n" for name, value in os.environ.items()}
    assert load_aws_config(padded) == load_aws_config(os.environ)
    for endpoint in ("http://", "http://a b", "http://a:port", "http://a:99999", "http://[::1"):
        with pytest.raises(AwsConfigError, match="is not a URL"):
            load_aws_config({**os.environ, "AWS_ENDPOINT_URL": endpoint})
    with pytest.raises(AwsConfigError, match="region"):
        load_aws_config({**os.environ, "AWS_REGION": "eu west"})
