"""Tests of range requests against a real S3 server."""

import os

import pytest

from mailraft.objects.aws_config import load_aws_config
from mailraft.objects.s3 import BucketUnavailableError, ObjectMissingError, S3Bucket
from s3_providers import run_s3_server
from seaweedfs import BUCKET

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(400)]


def test_a_short_object_is_distinguished_from_an_outage(tmp_path, monkeypatch):
    """A range beyond the end is cut off, whereas a server that does not respond is an outage."""
    with run_s3_server(tmp_path / "s3", monkeypatch) as server:
        bucket = server.open("cold")
        bucket.put("pack", b"0123456789")
        bucket.put("empty", b"")
        ranges = {(2, 5): b"234", (8, 20): b"89", (10, 20): b"", (15, 20): b""}
        assert {each: bucket.get_range("pack", *each) for each in ranges} == ranges
        assert bucket.get_range("empty", 5, 10) == b""
        with pytest.raises(ObjectMissingError):
            bucket.get_range("absent", 0, 10)
        quick = S3Bucket(f"s3://{BUCKET}/cold", load_aws_config(os.environ), timeout_s=0.2)
        with server.freeze(), pytest.raises(BucketUnavailableError):
            quick.get_range("pack", 2, 5)
