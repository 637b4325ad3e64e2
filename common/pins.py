"""Compares the installed packages with the versions that pyproject.toml pins.

pip does not remember extras, so a later `pip install` can replace a pinned package without a
warning. The pins are read from the metadata of this installation, so they are declared only once.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from importlib import metadata

_PIN = re.compile(r'(?P<name>[\w.-]+)==(?P<version>[\w.]+); extra == "(?P<extra>[\w-]+)"')


@dataclass(frozen=True, slots=True)
class PinnedPackage:
    """An installed package whose internals or file formats mailraft uses."""

    name: str
    extra: str
    pinned_version: str
    installed_version: str

    @property
    def is_tested(self) -> bool:
        return self.installed_version == self.pinned_version

    def describe_mismatch(self) -> str:
        return (
            f"{self.name} {self.installed_version} is installed, but this release has been "
            f"tested only with {self.pinned_version}"
        )


def list_pinned_packages() -> list[PinnedPackage]:
    """Return the pinned packages that are installed, in whichever version."""
    packages = []
    for requirement in metadata.requires("mailraft") or ():
        pin = _PIN.fullmatch(requirement)
        if pin is None:
            continue
        try:
            installed_version = metadata.version(pin["name"])
        except metadata.PackageNotFoundError:
            continue  # This host does not use the extra.
        packages.append(PinnedPackage(pin["name"], pin["extra"], pin["version"], installed_version))
    return packages
