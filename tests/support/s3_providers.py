"""Runs the real S3 server that the variable S3_PROVIDER selects, by default SeaweedFS."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

import ceph
from seaweedfs import SeaweedFs, run_seaweedfs, use_endpoint

PROVIDERS = ("seaweedfs", "ceph", "ceph-object-lock")

S3Server = SeaweedFs | ceph.Ceph


@contextmanager
def run_s3_server(directory: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[S3Server]:
    """Run a server with an empty bucket, and point the AWS environment at it."""
    provider = os.environ.get("S3_PROVIDER") or PROVIDERS[0]
    assert provider in PROVIDERS, f"S3_PROVIDER must be one of {', '.join(PROVIDERS)}"
    if provider == "seaweedfs":
        with run_seaweedfs(directory, monkeypatch) as running:
            yield running
        return
    assert ceph.is_installed(), "install the packages ceph-mon, ceph-osd and radosgw"
    with closing(ceph.Ceph(directory, object_lock=provider.endswith("lock"))) as server:
        use_endpoint(monkeypatch, server.port)
        server.start()
        yield server
