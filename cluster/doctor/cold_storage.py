"""Checks that each node with a bucket for cold storage can list it with its own credentials."""

from __future__ import annotations

from collections.abc import Iterator

from mailraft.cluster.doctor.findings import Finding
from mailraft.cluster.doctor.host import DiagnosedHost
from mailraft.cluster.process.compose import build_cold_options
from mailraft.cluster.process.settings import NodeSettings
from mailraft.node.cold.access import ColdAccess
from mailraft.objects.s3 import BucketError


def check_cold_storage(host: DiagnosedHost) -> Iterator[Finding]:
    for node in host.select(NodeSettings):
        url = node.settings.cold_url
        if not url:
            continue
        if node.settings.cold_credentials_file is None:
            yield Finding.skipped(
                node.name,
                f"the credentials for {url} come from the environment of the node",
                "run `mailraft cold check` on the administrator's machine",
            )
            continue
        try:
            # This directory does not exist, so the listing is short.
            ColdAccess(build_cold_options(node.settings)).open().quick_bucket.list("doctor")
        except BucketError as error:
            yield Finding.failed(
                node.name,
                f"cannot use cold storage: {error}",
                "follow docs/runbooks/cold-storage-unavailable.md",
            )
        else:
            yield Finding.ok(node.name, f"the bucket {url} responds")
