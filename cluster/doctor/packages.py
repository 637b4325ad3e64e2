"""Checks that the installation has the tested version of each pinned package."""

from __future__ import annotations

from collections.abc import Iterator

from mailraft.cluster.doctor.findings import Finding
from mailraft.cluster.doctor.host import DiagnosedHost
from mailraft.common.extras import format_install_command
from mailraft.common.pins import list_pinned_packages


def check_packages(_host: DiagnosedHost) -> Iterator[Finding]:
    packages = list_pinned_packages()
    untested = [each for each in packages if not each.is_tested]
    for package in untested:
        advice = f"run `{format_install_command(package.extra)}`, and restart the services"
        yield Finding.warning(package.name, package.describe_mismatch(), advice)
    if not untested:
        yield Finding.ok("versions", f"all {len(packages)} pinned packages have the tested version")
