"""The `mailraft` command, with a setup that writes empty wheels instead of building real ones."""

from __future__ import annotations

import json
import zipfile
from collections.abc import Sequence
from pathlib import Path
from unittest import mock

from mailraft.cluster.cli import main
from mailraft.cluster.setup import program, sbom

_SBOM = {
    "metadata": {"component": {"name": "mailraft"}},
    "components": [{"name": "bonsai", "version": "1"}],
    "dependencies": [],
}


def write_empty_wheels(work: Path, extras: Sequence[str], wheels: Path) -> None:
    """Write the files that the setup expects of a build."""
    document = work / "source" / sbom.SOURCE
    document.parent.mkdir(parents=True)
    document.write_text(json.dumps(_SBOM))
    wheels.mkdir(parents=True)
    if "ldap" in extras:
        (wheels / "bonsai-1-py3-none-any.whl").touch()
    with zipfile.ZipFile(wheels / "mailraft-1-py3-none-any.whl", "w") as wheel:
        wheel.writestr("mailraft/node/native/core/libcore.so", "")


if __name__ == "__main__":
    with (
        mock.patch.object(program, "_build_wheels", write_empty_wheels),
        mock.patch.object(program, "_iter_source_files", return_value=[Path("pyproject.toml")]),
    ):
        main()
