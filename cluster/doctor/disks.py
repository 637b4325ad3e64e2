"""Checks the free space for the nodes' data, the audit logs and a gateway's temporary files."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from mailraft.cluster.doctor.findings import Finding
from mailraft.cluster.doctor.host import DiagnosedHost, Process
from mailraft.cluster.process.settings import MIB, GatewaySettings, NodeSettings
from mailraft.cluster.setup.installer.paths import TEMPORARY_DIRECTORY
from mailraft.common.temporary_files import choose_temporary_directory
from mailraft.node.engine.backend import DiskUsage
from mailraft.node.engine.disk_space import DiskReserve, is_nearly_full

FREE_BYTES_MIN = 128 * MIB  # This holds one message of the maximum size.
UNIT_TEMPORARY_DIRECTORY = Path(TEMPORARY_DIRECTORY)


def check_disks(host: DiagnosedHost) -> Iterator[Finding]:
    for node in host.select(NodeSettings):
        yield _check_data_directory(node)
    files = (each.settings.audit_file for each in host.processes)
    purposes = {file.parent: "audit logs" for file in files if file is not None}
    if host.select(GatewaySettings):
        is_local = host.is_local_cluster
        directory = choose_temporary_directory() if is_local else UNIT_TEMPORARY_DIRECTORY
        purposes[directory] = "large incoming messages"
    for path, purpose in purposes.items():
        if (usage := _measure(path)).free_bytes < FREE_BYTES_MIN:
            message = f"only {_format_usage(usage)} for {purpose}"
            yield Finding.warning(str(path), message, "delete files there, or enlarge the disk")


def _check_data_directory(node: Process[NodeSettings]) -> Finding:
    settings = node.settings
    usage = _measure(settings.data_dir)
    reserve = DiskReserve(settings.disk_reserve_bytes, settings.disk_reserve_ratio)
    message = f"{settings.data_dir}: {_format_usage(usage)}"
    advice = "free space or enlarge the disk (docs/runbooks/disk-full.md)"
    if usage.free_bytes < reserve.bytes_for(usage.total_bytes):
        message += ", which is below the reserve, so the node accepts no new mail"
        return Finding.failed(node.name, message, advice)
    if is_nearly_full(usage):
        return Finding.warning(node.name, message, advice)
    return Finding.ok(node.name, message)


def _measure(path: Path) -> DiskUsage:
    """Return the usage of the file system on which a directory is, or would be created."""
    usage = shutil.disk_usage(next(filter(os.path.exists, (path, *path.absolute().parents))))
    return DiskUsage(free_bytes=usage.free, total_bytes=usage.total)


def _format_usage(usage: DiskUsage) -> str:
    return f"{usage.free_bytes // MIB:,} of {usage.total_bytes // MIB:,} MiB are free"
