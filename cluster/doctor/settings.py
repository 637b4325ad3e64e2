"""Runs `config check` for every process, with the file permissions of the user that runs it."""

from __future__ import annotations

import os
import pwd
from collections.abc import Iterator
from contextlib import contextmanager

from mailraft.cluster.doctor.findings import Finding
from mailraft.cluster.doctor.host import DiagnosedHost, Process, use_environment
from mailraft.cluster.errors import ClusterError
from mailraft.cluster.process import preflight
from mailraft.cluster.process.settings import ProcessSettings


def check_settings(host: DiagnosedHost) -> Iterator[Finding]:
    for file, error in host.load_errors.items():
        yield Finding.failed(file.name, error.message, error.hint or f"correct {file.path}")
    if host.postponed_files:
        yield Finding.warning(
            ", ".join(each.name for each in host.postponed_files),
            "this host serves no mail yet, because its bundle was installed with --storage-only",
            "when the restore or the migration has finished, install it again without that option",
        )
    users = {}
    can_switch = os.geteuid() == 0 and not host.is_local_cluster
    for name in sorted(set(map(host.get_user, host.files))) if can_switch else ():
        try:
            users[name] = pwd.getpwnam(name)
        except KeyError:
            yield Finding.failed(
                "user",
                f"the user {name} does not exist",
                "install this host's bundle again, or name the user of the processes with --user",
            )
    for process in host.processes:
        with use_environment(process.file):
            yield from list(_check_process(process, users.get(host.get_user(process.file))))


def _check_process(
    process: Process[ProcessSettings], user: pwd.struct_passwd | None
) -> Iterator[Finding]:
    path = process.file.path
    advice = f"correct {path}, then run `mailraft config check {path}`"
    try:
        preflight.check(process.settings)
        warnings = preflight.collect_warnings(process.settings)
        if user is not None and user.pw_uid != 0:
            # Whatever fails only in the second pass is a matter of permissions.
            advice = (
                f"give the user {user.pw_name} access: `chgrp {user.pw_name}` and `chmod g+rX` for "
                f"what it reads, `chown -R {user.pw_name}` for what it writes"
            )
            with _switch_user(user):
                path.read_bytes()
                preflight.check(process.settings)
    except ClusterError as error:
        yield Finding.failed(process.name, error.message, error.hint or advice)
    except OSError as error:
        yield Finding.failed(process.name, f"cannot use {error.filename}: {error.strerror}", advice)
    else:
        yield Finding.ok(process.name, f"{path} is valid")
        for warning in warnings:
            yield Finding.warning(process.name, warning, f"correct {path}")


@contextmanager
def _switch_user(user: pwd.struct_passwd) -> Iterator[None]:
    """Act as another user. The saved user ID stays 0, which allows switching back."""
    user_ids, group_ids, groups = os.getresuid(), os.getresgid(), os.getgroups()
    try:
        os.initgroups(user.pw_name, user.pw_gid)
        os.setresgid(user.pw_gid, user.pw_gid, -1)
        os.setresuid(user.pw_uid, user.pw_uid, 0)
        yield
    finally:
        os.setresuid(*user_ids)
        os.setresgid(*group_ids)
        os.setgroups(groups)
