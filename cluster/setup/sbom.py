"""Reduces the bill of materials that `make sbom` has written to the packages of one bundle."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from pathlib import PurePosixPath

from mailraft.cluster.errors import ClusterError

# This document lists every package that a bundle can contain.
SOURCE = "deploy/sbom/bundle.cdx.json"
_FILE_NAME = re.compile(r"(?P<name>.+?)-(?P<version>\d[^-]*)(?:-.+\.whl|\.tar\.gz)")


def select_packages(text: str, files: Iterable[str]) -> str:
    """Return a CycloneDX document with only the packages of these wheels and source archives.

    Raises ClusterError if the document lacks one of them.
    """
    document = json.loads(text)
    root = document["metadata"]["component"]["name"]
    listed = {each["name"]: each["version"] for each in document["components"]}
    kept = set()
    for file in files:
        name, version = _parse_file_name(file)
        if name != root and listed.get(name) != version:
            raise ClusterError(
                f"{SOURCE} does not list {name} {version}", "run `make sbom` in the checkout"
            )
        kept.add(name)
    document["components"] = [each for each in document["components"] if each["name"] in kept]
    # The reference of a component is its name.
    document["dependencies"] = [each for each in document["dependencies"] if each["ref"] in kept]
    for dependency in document["dependencies"]:
        dependency["dependsOn"] = [name for name in dependency.get("dependsOn", []) if name in kept]
    return json.dumps(document, indent=2) + "\n"


def _parse_file_name(path: str) -> tuple[str, str]:
    """Return the normalized name and the version of a wheel or a source archive."""
    match = _FILE_NAME.fullmatch(PurePosixPath(path).name)
    assert match is not None, path
    return re.sub(r"[-_.]+", "-", match["name"]).lower(), match["version"]
