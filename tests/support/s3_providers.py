"""Runs the real S3 server that the variable S3_PROVIDER selects, by default SeaweedFS.

With the suffix -object-lock, the bucket retains every version of every object for a day.
"""

from __future__ import annotations

import hashlib
import hmac
import os
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing, contextmanager
from email.utils import formatdate
from http.client import HTTPConnection
from pathlib import Path

import pytest

import ceph
from seaweedfs import ACCESS_KEY, BUCKET, SECRET_KEY, SeaweedFs, run_seaweedfs, use_endpoint

PROVIDERS = ("seaweedfs", "seaweedfs-object-lock", "ceph", "ceph-object-lock")
_VERSIONING = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
_DEFAULT_RETENTION = (
    b"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule>"
    b"<DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention>"
    b"</Rule></ObjectLockConfiguration>"
)

S3Server = SeaweedFs | ceph.Ceph


@contextmanager
def run_s3_server(directory: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[S3Server]:
    """Run a server with an empty bucket, and point the AWS environment at it."""
    provider = os.environ.get("S3_PROVIDER") or PROVIDERS[0]
    assert provider in PROVIDERS, f"S3_PROVIDER must be one of {', '.join(PROVIDERS)}"
    has_lock = provider.endswith("-object-lock")
    if provider.startswith("seaweedfs"):
        with run_seaweedfs(directory, monkeypatch) as running:
            if has_lock:
                _put_bucket(running.port, "?versioning", _VERSIONING)
                _put_bucket(running.port, "?object-lock", _DEFAULT_RETENTION)
            yield running
        return
    assert ceph.is_installed(), "install the packages ceph-mon, ceph-osd and radosgw"
    with closing(ceph.Ceph(directory)) as server:
        use_endpoint(monkeypatch, server.port)
        server.start()
        headers = {"x-amz-bucket-object-lock-enabled": "true"} if has_lock else {}
        _put_bucket(server.port, headers=headers)
        if has_lock:
            _put_bucket(server.port, "?object-lock", _DEFAULT_RETENTION)
        yield server


def _put_bucket(
    port: int, query: str = "", body: bytes = b"", headers: dict[str, str] | None = None
) -> None:
    """Create or configure the bucket, which obstore cannot do, with a signature of version 2."""
    date, headers = formatdate(usegmt=True), headers or {}
    digest = b64encode(hashlib.md5(body, usedforsecurity=False).digest()).decode()
    # Object Lock is newer than this version of the signature, which therefore omits it.
    resource = f"/{BUCKET}{query.removesuffix('?object-lock')}"
    text = "\n".join(["PUT", digest, "", date, *map(":".join, headers.items()), resource])
    signature = b64encode(hmac.digest(SECRET_KEY.encode(), text.encode(), "sha1")).decode()
    signed = {"Date": date, "Content-MD5": digest, "Authorization": f"AWS {ACCESS_KEY}:{signature}"}
    with closing(HTTPConnection("127.0.0.1", port, timeout=120)) as connection:
        connection.request("PUT", f"/{BUCKET}{query}", body, signed | headers)
        response = connection.getresponse()
        assert response.status == 200, response.read()
