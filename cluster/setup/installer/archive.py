"""Writes and reads a bundle: a shell script followed by a ZIP archive that Python can run."""

from __future__ import annotations

import hashlib
import os
import zipfile
import zlib
from collections.abc import Mapping
from importlib import resources
from pathlib import Path

from .errors import RefusedError
from .host import sync_directory
from .manifest import FileEntry, Manifest

MANIFEST = "manifest.json"
# The installer has a name of its own in a bundle, because importing mailraft.cluster needs gRPC.
PACKAGE = "mailraft_installer"
# Someone may pass the bundle to an older Python, which could not parse the installer.
MAIN = f"""\
import sys
if sys.version_info < (3, 14):
    sys.stderr.write("error: a bundle needs Python 3.14; install it with `sh %s`\\n" % sys.argv[0])
    sys.exit(2)
from {PACKAGE}.command import main
sys.exit(main(sys.argv))
"""
HEADER = """\
#!/bin/sh
# A mailraft bundle. Install it as root with `sh FILE`, or list its content with `unzip -l FILE`.
set -e
if [ "$(wc -c < "$0")" -ne {size:<12} ]; then
    echo "error: $0 is incomplete or was changed; copy it to this host again" >&2
    exit 2
fi
{find_python}
# The last candidate is the interpreter that the variable PYTHON has selected in an earlier run.
python=$(find_python 3.14 services $PYTHON_CANDIDATES /opt/mailraft/bin/python)
exec "$python" -I "$0" "$@"
"""
_COPY_AGAIN = "copy the bundle to this host again"


def write_bundle(path: Path, manifest: Manifest, members: Mapping[str, bytes]) -> None:
    """Write a bundle atomically, with mode 0600. Equal arguments produce equal files."""
    package = resources.files(__package__)
    find_python = package.joinpath("find_python.sh").read_text("utf-8")
    sources = {
        f"{PACKAGE}/{each.name}": each.read_bytes()
        for each in package.iterdir()
        if each.name.endswith(".py")
    }
    contents = {"__main__.py": MAIN.encode(), MANIFEST: manifest.to_json().encode()}
    temporary = path.with_name(f".{path.name}.tmp")
    temporary.unlink(missing_ok=True)
    temporary.touch(0o600)
    with temporary.open("r+b") as file:
        file.write(HEADER.format(size=0, find_python=find_python).encode())
        with zipfile.ZipFile(file, "w") as archive:
            for name, content in sorted({**contents, **sources, **members}.items()):
                # Wheels are already compressed.
                method = zipfile.ZIP_STORED if name.endswith(".whl") else zipfile.ZIP_DEFLATED
                archive.writestr(zipfile.ZipInfo(name), content, method)
        size = file.tell()
        file.seek(0)
        file.write(HEADER.format(size=size, find_python=find_python).encode())
        file.flush()
        os.fsync(file.fileno())
    temporary.replace(path)
    sync_directory(path.parent)


class Bundle:
    """A bundle file. All methods raise RefusedError if it is damaged."""

    def __init__(self, path: Path) -> None:
        self.path = path
        try:
            with zipfile.ZipFile(path) as archive:
                self.names = archive.namelist()
            self.manifest = Manifest.from_json(self.read(MANIFEST))
        except (zipfile.BadZipFile, ValueError) as error:
            raise RefusedError(f"{path} is not a valid bundle: {error}", _COPY_AGAIN) from error

    def read(self, name: str) -> bytes:
        try:
            with zipfile.ZipFile(self.path) as archive:
                return archive.read(name)
        except (zipfile.BadZipFile, zlib.error, KeyError) as error:
            raise RefusedError(f"{self.path} is damaged: {error}", _COPY_AGAIN) from error

    def read_file(self, entry: FileEntry) -> bytes:
        """Return the content of a file of the manifest."""
        content = self.read(entry.member)
        if hashlib.sha256(content).hexdigest() != entry.sha256:
            raise RefusedError(f"{entry.path} does not match the bundle's manifest", _COPY_AGAIN)
        return content
