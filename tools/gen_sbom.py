"""Writes the bills of materials of the wheel, the bundles and the image to deploy/sbom.

With --check, it only reports those that are out of date.

The documents are committed, so that no build needs the generator. They have no timestamp and no
serial number, so that equal inputs give equal files. The command `cyclonedx-py` is not used,
because it ignores environment markers and finds no dependency graph in a requirements file.
"""

from __future__ import annotations

import argparse
import json
import re
import sys
import tomllib
from collections.abc import Collection
from dataclasses import dataclass

from cyclonedx.model import Property
from cyclonedx.model.bom import Bom
from cyclonedx.model.component import Component, ComponentType
from cyclonedx.model.license import DisjunctiveLicense
from cyclonedx.output.json import JsonV1Dot6
from packageurl import PackageURL
from packaging.requirements import Requirement

import lock_entries
from mailraft.cluster.setup.host_bundle import EXTRA_BY_SETTING, STANDARD_EXTRAS

DIRECTORY = lock_entries.ROOT / "deploy/sbom"
CONTAINERFILE = lock_entries.ROOT / "deploy/container/Containerfile"
# deploy/install.sh leaves these installed, and a host compiles the LDAP client with them.
BUILD_TOOLS = ("setuptools", "wheel")
# Markers are evaluated for the image, so that the result does not depend on this machine.
MARKER_ENVIRONMENT = {
    "implementation_name": "cpython",
    "os_name": "posix",
    "platform_machine": "x86_64",
    "platform_python_implementation": "CPython",
    "platform_system": "Linux",
    "python_full_version": "3.14.0",
    "python_version": "3.14",
    "sys_platform": "linux",
}
COMMON_OMISSIONS = (
    "The C, C++ and Rust libraries inside third-party wheels are not listed.",
    "The licences of third-party packages are not listed.",
    # A component has the hashes of one file, but a package has a wheel for each platform.
    "The hashes of the packages' files are in requirements.lock.",
    "Python, pip and the system's C and C++ libraries are not listed.",
)


@dataclass(frozen=True)
class Artifact:
    """Something that the project builds. `omission` says what only its document leaves out."""

    name: str
    type: ComponentType
    extras: Collection[str]
    build_tools: Collection[str]
    omission: str


def list_artifacts() -> list[Artifact]:
    """Return the artifacts, with the extras that their own build procedures name."""
    [image_extras] = re.findall(r"install\.sh /opt/mailraft (.+)", CONTAINERFILE.read_text("utf-8"))
    return [
        Artifact(
            name="wheel",
            type=ComponentType.LIBRARY,
            extras=(),
            build_tools=(),
            omission="The packages of the extras are not listed. The wheel only requires the "
            "listed packages, and pip may install other versions than these tested ones.",
        ),
        # `mailraft setup` removes the packages that a particular bundle does not contain.
        Artifact(
            name="bundle",
            type=ComponentType.APPLICATION,
            extras={*STANDARD_EXTRAS, *EXTRA_BY_SETTING.values()},
            build_tools=BUILD_TOOLS,
            omission="The Debian packages that the installer adds, such as Postfix, are not "
            "listed.",
        ),
        Artifact(
            name="image",
            type=ComponentType.CONTAINER,
            extras=image_extras.split(),
            build_tools=BUILD_TOOLS,
            omission="The base image and the Debian packages are not listed.",
        ),
    ]


def read_components(lock: str, names: Collection[str]) -> dict[str, Component]:
    """Return a component for each of the named packages that is installed on Linux."""
    components = {}
    for entry in lock_entries.select_entries(lock, names).replace("\\\n", "").splitlines():
        text, _, _ = entry.partition("--hash=")
        requirement = Requirement(text.strip())
        if requirement.marker and not requirement.marker.evaluate(MARKER_ENVIRONMENT):
            continue
        [pin] = requirement.specifier
        components[requirement.name] = Component(
            bom_ref=requirement.name,
            name=requirement.name,
            version=pin.version,
            purl=PackageURL("pypi", name=requirement.name, version=pin.version),
        )
    return components


def describe_project(pyproject: str, component_type: ComponentType) -> Component:
    """Return the component for mailraft itself."""
    project = tomllib.loads(pyproject)["project"]
    # It has no package URL, which would claim that a registry has the project under this name.
    return Component(
        bom_ref=project["name"],
        type=component_type,
        name=project["name"],
        version=project["version"],
        licenses=[DisjunctiveLicense(id=project["license"])],
    )


def render(artifact: Artifact, lock: str, pyproject: str) -> str:
    """Return an artifact's bill of materials as CycloneDX JSON."""
    required = lock_entries.find_required(lock, pyproject, artifact.extras)
    components = read_components(lock, [*required, *artifact.build_tools])
    root = describe_project(pyproject, artifact.type)
    bom = Bom(components=components.values())
    bom.metadata.component = root
    bom.metadata.tools.components.add(Component(name="cyclonedx-python-lib"))
    for omission in (*COMMON_OMISSIONS, artifact.omission):
        bom.metadata.properties.add(Property(name="mailraft:not-covered", value=omission))

    direct = {*lock_entries.find_declared(pyproject, artifact.extras), *artifact.build_tools}
    bom.register_dependency(root, [components[name] for name in direct & components.keys()])
    dependents = lock_entries.find_dependents(lock)
    for name, component in components.items():
        for dependent in dependents[name] & components.keys():
            bom.register_dependency(components[dependent], [component])

    document = json.loads(JsonV1Dot6(bom).output_as_string())
    del document["serialNumber"]
    del document["metadata"]["timestamp"]
    return json.dumps(document, indent=2, sort_keys=True) + "\n"


def main(arguments: list[str]) -> int:
    """Write or check the documents, and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true")
    options = parser.parse_args(arguments)
    lock = lock_entries.LOCK.read_text("utf-8")
    pyproject = lock_entries.PYPROJECT.read_text("utf-8")
    status = 0
    for artifact in list_artifacts():
        path = DIRECTORY / f"{artifact.name}.cdx.json"
        text = render(artifact, lock, pyproject)
        if not options.check:
            path.write_text(text, "utf-8")
        elif not path.exists() or path.read_text("utf-8") != text:
            print(f"{path} is out of date: run `make sbom`", file=sys.stderr)
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
