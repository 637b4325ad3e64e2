"""Runs the checks in an order in which a cause is reported before its consequences."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence

from mailraft.cluster.doctor.certificates import check_certificates
from mailraft.cluster.doctor.clock import check_clock
from mailraft.cluster.doctor.cold_storage import check_cold_storage
from mailraft.cluster.doctor.delivery import check_delivery
from mailraft.cluster.doctor.disks import check_disks
from mailraft.cluster.doctor.domains import check_domains
from mailraft.cluster.doctor.encryption import check_encryption
from mailraft.cluster.doctor.findings import Finding
from mailraft.cluster.doctor.health import check_cluster
from mailraft.cluster.doctor.host import DiagnosedHost
from mailraft.cluster.doctor.jmap import check_jmap
from mailraft.cluster.doctor.name_service import check_dns
from mailraft.cluster.doctor.packages import check_packages
from mailraft.cluster.doctor.ports import check_ports
from mailraft.cluster.doctor.postfix import check_postfix
from mailraft.cluster.doctor.postmaster import check_postmaster
from mailraft.cluster.doctor.processes import check_processes
from mailraft.cluster.doctor.programs import ProgramError
from mailraft.cluster.doctor.services import check_services
from mailraft.cluster.doctor.settings import check_settings
from mailraft.cluster.doctor.units import check_units
from mailraft.cluster.doctor.web import check_web
from mailraft.cluster.errors import ClusterError, SettingsError

Check = Callable[[DiagnosedHost], Iterator[Finding]]


CHECKS: Mapping[str, Check] = {
    "settings": check_settings,
    "packages": check_packages,
    "certificates": check_certificates,
    "clock": check_clock,
    "disks": check_disks,
    "encryption": check_encryption,
    "units": check_units,
    "ports": check_ports,
    "cluster": check_cluster,
    "processes": check_processes,
    "services": check_services,
    "cold": check_cold_storage,
    "web": check_web,
    "jmap": check_jmap,
    "postfix": check_postfix,
    "domains": check_domains,
    "postmaster": check_postmaster,
    "delivery": check_delivery,
    "dns": check_dns,
}


def select_checks(only: Sequence[str], skip: Sequence[str]) -> list[str]:
    """Return the names of the checks to run. Raises SettingsError for an unknown name."""
    for name in (*only, *skip):
        if name not in CHECKS:
            raise SettingsError(f"unknown check {name!r}", f"the checks are {', '.join(CHECKS)}")
    if "postfix" in skip and "postmaster" not in only:
        # This check also reads Postfix, and the scripts for 1.0.0 do not know its name.
        skip = [*skip, "postmaster"]
    return [name for name in CHECKS if (name in only or not only) and name not in skip]


def run_check(name: str, host: DiagnosedHost) -> Iterator[Finding]:
    """Yield the findings of one check. An error ends that check, but not the following ones."""
    try:
        yield from CHECKS[name](host)
    except (ClusterError, ProgramError, OSError) as error:
        advice = "correct the earlier failures, and run the command again as root"
        yield Finding.failed(name, f"the check could not be completed: {error}", advice)
