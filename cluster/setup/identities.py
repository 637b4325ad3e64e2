"""Decides which certificates each host needs, and issues those that are missing or unusable."""

from __future__ import annotations

import datetime as dt
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from mailraft.cluster.errors import CertificateError
from mailraft.cluster.ops.certs import authority
from mailraft.cluster.setup.host_plan import HostPlan
from mailraft.common import file_status
from mailraft.wire.server.access import Role, parse_role

# A run renews certificates this early, so that any run in their last quarter prevents an outage.
RENEW_DAYS = 90
DOCTOR_ACCOUNTS = "mailraft-doctor-*"


@dataclass(frozen=True, slots=True)
class CertificateRequest:
    """A certificate that must exist in the setup directory."""

    name: str
    role: Role
    installed_name: str = ""  # The name of its files on the host.
    accounts: tuple[str, ...] = ()
    is_for_root: bool = False  # The user mailraft cannot read such a key.


# These stay on the administrator's machine, for the `mailraft` command.
ADMINISTRATOR = (
    CertificateRequest("admin", Role.OPERATOR),
    CertificateRequest("client", Role.SERVICE),
)


def list_all(plans: Iterable[HostPlan]) -> list[CertificateRequest]:
    return [*ADMINISTRATOR, *(each for plan in plans for each in list_for_host(plan))]


def list_for_host(plan: HostPlan) -> list[CertificateRequest]:
    """Return the certificates of one host. No two hosts share one."""

    def request(
        name: str, role: Role, accounts: tuple[str, ...] = (), *, is_for_root: bool = False
    ) -> CertificateRequest:
        return CertificateRequest(f"{name}-{plan.name}", role, name, accounts, is_for_root)

    names = [f"node-{node.id}" for node in plan.nodes]
    for_mail = (
        request("gateway", Role.SERVICE if plan.may_have_old_nodes else Role.GATEWAY),
        request("doctor", Role.SERVICE, (DOCTOR_ACCOUNTS,), is_for_root=True),
    )
    requests = [
        *(CertificateRequest(name, Role.NODE, name) for name in names),
        *(() if plan.host.witness else for_mail),
        request("auditor", Role.AUDITOR, is_for_root=True),
    ]
    if plan.host.router is not None:
        requests.append(request("router", Role.ROUTER))
    if plan.backup is not None:
        requests.append(request("backup", Role.BACKUP))
    if plan.has_web:
        requests.append(request("web", Role.WEB))
    return requests


def list_due(
    folder: Path, requests: Iterable[CertificateRequest], *, renew_all: bool = False
) -> list[CertificateRequest]:
    """Return the certificates that must be issued.

    Raises CertificateError if there are some and the existing CA has expired or lacks its key.
    """
    if not file_status.exists(folder / "ca.pem"):
        return list(requests)
    existing = {each.name: each for each in authority.inspect(folder)}
    due = [
        each
        for each in requests
        if renew_all or not _is_usable(folder, each, existing.get(each.name))
    ]
    if due and not file_status.exists(folder / "ca.key"):
        raise CertificateError(
            f"{folder}/ca.key is needed to issue {', '.join(each.name for each in due)}",
            "put it back for this run",
        )
    if due:
        authority.check_authority(folder)
    return due


def _is_usable(
    folder: Path, request: CertificateRequest, info: authority.CertificateInfo | None
) -> bool:
    if info is None or info.is_revoked or not file_status.exists(folder / f"{request.name}.key"):
        return False
    authority.check(folder, request.name)
    is_fresh = info.days_left(dt.datetime.now(dt.UTC)) >= RENEW_DAYS
    return is_fresh and parse_role(info.role) is request.role and info.accounts == request.accounts


def issue(folder: Path, requests: Sequence[CertificateRequest]) -> None:
    """Issue certificates, and create the CA first if there is none."""
    if not requests:
        return
    is_new = authority.CA_NAME in authority.ensure(folder, ())
    for each in requests:
        kept = authority.plan_restrictions(folder, each.name, each.role, is_new_authority=is_new)
        authority.issue(
            folder,
            each.name,
            each.role,
            hosts=kept.hosts,
            accounts=each.accounts,
            domains=kept.domains,
            permissions=kept.permissions,
        )


def find_first_expiry(folder: Path, requests: Iterable[CertificateRequest]) -> dt.date:
    """Return the day on which the first of these certificates, or their CA, expires."""
    names = {authority.CA_NAME, *(each.name for each in requests)}
    return min(each.not_after for each in authority.inspect(folder) if each.name in names).date()
