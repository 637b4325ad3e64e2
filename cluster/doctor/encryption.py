"""Checks that mail reaches only encrypted volumes, on a host that sets `require_encryption`."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from mailraft.cluster.doctor.findings import Finding, Status
from mailraft.cluster.doctor.host import DiagnosedHost, read_variables
from mailraft.cluster.doctor.postfix_instance import Postfix
from mailraft.cluster.doctor.programs import find_program
from mailraft.cluster.errors import ClusterError
from mailraft.cluster.process.mail_directories import get_policy, list_mail_directories
from mailraft.cluster.process.settings import GatewaySettings
from mailraft.cluster.volumes.commands import list_store_directories
from mailraft.cluster.volumes.directories import MailDirectory, list_temporary_directories
from mailraft.cluster.volumes.policy import VolumePolicy, load_command_policy

SYSTEM_LOG_DIRECTORY = Path("/var/log")
JOURNAL_DIRECTORY = SYSTEM_LOG_DIRECTORY / "journal"


class _MailWriter(NamedTuple):
    name: str
    policy: VolumePolicy
    directories: list[MailDirectory]


def check_encryption(host: DiagnosedHost) -> Iterator[Finding]:
    services = list(_iter_services(host))
    command_policy = load_command_policy()
    policies = [command_policy, *(each.policy for each in services)]
    if not any(each.require_encryption for each in policies):
        yield Finding.skipped("volumes", "require_encryption is not set")
        return
    trusted = {path for each in policies for path in each.trusted_volumes}
    host_policy = VolumePolicy(True, sorted(trusted))
    for service in services:
        if service.policy.require_encryption:
            for each in service.directories:
                yield _inspect(service.name, each, service.policy, Status.FAILED)
        elif service.directories:
            advice = "set it for this service too (docs/encryption.md#encrypted-volumes)"
            yield Finding.warning(service.name, "require_encryption is not set", advice)
            for each in service.directories:
                yield _inspect(service.name, each, host_policy, Status.WARNING)
    yield from _check_other_files(host, host_policy)


def _inspect(
    subject: str, directory: MailDirectory, policy: VolumePolicy, severity: Status
) -> Finding:
    try:
        return Finding.ok(subject, f"{directory.path}: {policy.inspect(directory)}")
    except ClusterError as error:
        return Finding(severity, subject, error.message, error.hint)


def _iter_services(host: DiagnosedHost) -> Iterator[_MailWriter]:
    for process in host.processes:
        if host.is_local_cluster:  # `mailraft up` checks on behalf of its processes.
            policy = load_command_policy()
            variables = dict(os.environ)
        else:
            policy = get_policy(process.settings)
            variables = read_variables(process.file.path.with_suffix(".env"))
        yield _MailWriter(process.name, policy, list_mail_directories(process.settings, variables))
    if variables := read_variables(host.directory / "backup.env"):
        directories = [*_list_backup_store(variables), *list_temporary_directories(variables)]
        yield _MailWriter("backup", load_command_policy(variables), directories)


def _list_backup_store(variables: dict[str, str]) -> list[MailDirectory]:
    words = shlex.split(variables.get("BACKUP_OPTIONS", "").replace("=", " "))
    options = dict(pairwise(words))
    store = options.get("--store") or variables.get("MAILRAFT_BACKUP_STORE")
    key_file = options.get("--key-file") or variables.get("MAILRAFT_BACKUP_KEY_FILE")
    return list_store_directories(store, Path(key_file) if key_file else None) if store else []


def _check_other_files(host: DiagnosedHost, policy: VolumePolicy) -> Iterator[Finding]:
    """Warn of what may hold mail or addresses, but keeps no process from starting."""
    swap = policy.inspect_swap()
    if swap.is_encrypted:
        yield Finding.ok("swap", swap.reason)
    else:
        advice = "encrypt the swap, run `swapoff -a`, or add it to trusted_volumes"
        yield Finding.warning("swap", f"mail in memory may reach the disk: {swap.reason}", advice)
    for subject, directory in _iter_other_directories(host):
        yield _inspect(subject, directory, policy, Status.WARNING)


def _iter_other_directories(host: DiagnosedHost) -> Iterator[tuple[str, MailDirectory]]:
    files = (each.settings.audit_file for each in host.processes)
    logs = {each.parent for each in files if each is not None}
    if host.is_local_cluster:
        logs.add(host.directory / "logs")
    else:
        logs |= {SYSTEM_LOG_DIRECTORY, JOURNAL_DIRECTORY}
    for path in sorted(logs):
        yield "logs", MailDirectory(path, "log directory", includes_entries=False)
    has_postfix = host.postfix_directory is not None or not host.is_local_cluster
    if has_postfix and host.select(GatewaySettings) and find_program("postconf"):
        queue = Postfix(host.postfix_directory).parameters["queue_directory"]
        yield "Postfix", MailDirectory(Path(queue), "queue directory", includes_entries=False)
