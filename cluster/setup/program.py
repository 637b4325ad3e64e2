"""Builds the wheels that a bundle contains, so that a host needs neither a compiler nor PyPI.

The dependencies are those of requirements.lock, and pip verifies their hashes. They are fetched for
the Python of the hosts, whichever version runs the setup. The LDAP client has a wheel only for
x86-64. Elsewhere, its source is kept in `wheels/sources`, for the hosts that cannot use the
workstation's build.
"""

from __future__ import annotations

import hashlib
import json
import os
import platform
import shutil
import subprocess
import sys
import tempfile
import tomllib
import zipfile
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from mailraft.cluster.errors import ClusterError, SettingsError
from mailraft.cluster.setup import sbom
from mailraft.common import file_status, private_files

STEP_TIMEOUT_S = 1_800
OUTPUT_LINES = 12
# rocksdict has no wheel for a later version. installer/find_python.sh looks for the same one.
_HOST_PYTHON = "cpython-314"
PLATFORM = f"{_HOST_PYTHON} {platform.machine()}"
_GLIBC_MINOR_MAX = 36  # A wheel must not need a newer glibc than that of Debian 12.
_TOP_FILES = ("pyproject.toml", "setup.py", "README.md", "LICENSE", "requirements.lock")
_LOCK_TOOL = "tools/lock_entries.py"
_WHEEL_SBOM = "deploy/sbom/wheel.cdx.json"
_GENERATED_SUFFIXES = (".pyc", ".so")
_SOURCES = "sources"
_RECORD = "program.json"
_SBOM = "sbom.cdx.json"
_BUILD_HINT = (
    "the build needs access to PyPI and the Debian package g++; except on x86-64, LDAP logins "
    "also need libldap2-dev, libsasl2-dev and the header files of Python"
)
# The default commands of conda and pyenv would make the hosts search for shared libraries in the
# directory of the workstation's Python, which may belong to any user there.
_LINKER_VARIABLES = {"LDSHARED": "cc -shared", "LDCXXSHARED": "c++ -shared"}


@dataclass(frozen=True, slots=True)
class Program:
    """One build of mailraft with its dependencies. `directory` exists once it is built."""

    id: str
    version: str
    extras: tuple[str, ...]
    directory: Path
    source: Path | None

    @property
    def is_built(self) -> bool:
        return file_status.exists(self.directory / _RECORD)

    def read_members(self) -> dict[str, bytes]:
        """Return the program's members of a bundle. Raises ClusterError if a wheel is damaged."""
        wheels = _read_wheels(self.directory / "wheels")
        if _hash_wheels(wheels) != json.loads((self.directory / _RECORD).read_bytes())["wheels"]:
            raise ClusterError(
                f"the wheels in {self.directory} do not match their hashes",
                "delete that directory, so that they are built again",
            )
        return {
            "program/platform.txt": f"{PLATFORM}\n".encode(),
            f"program/{_SBOM}": (self.directory / _SBOM).read_bytes(),
            **{f"program/wheels/{name}": content for name, content in wheels.items()},
        }

    def has_native_core(self) -> bool:
        [wheel] = self.directory.glob("wheels/mailraft-*.whl")
        with zipfile.ZipFile(wheel) as archive:
            return any("/libcore." in name for name in archive.namelist())


def select(cache: Path, version: str, extras: Collection[str], source: Path | None) -> Program:
    """Return the program for the bundles, without building it. Raises SettingsError.

    Without a checkout, a program of this version that an earlier run has built is used.
    """
    if source is not None and _read_project(source) is None:
        raise SettingsError(f"{source} is not a checkout of mailraft")
    candidates = (source,) if source else (Path.cwd(), Path(__file__).resolve().parents[2])
    for checkout in candidates:
        if (project := _read_project(checkout)) is not None:
            if project["project"]["version"] != version:
                # The running release renders and validates the settings for the bundled one.
                raise SettingsError(
                    f"the checkout {checkout} is mailraft {project['project']['version']}, but "
                    f"this command is {version}",
                    "install the checkout with deploy/install.sh, and run that mailraft command",
                )
            return _describe_build(cache, version, tuple(sorted(extras)), checkout)
    for path in cache.glob(f"*/{_RECORD}"):
        record = json.loads(path.read_text("utf-8"))
        is_same_release = (record["version"], record["platform"]) == (version, PLATFORM)
        if is_same_release and set(extras) <= set(record["extras"]):
            return Program(path.parent.name, version, tuple(record["extras"]), path.parent, None)
    raise SettingsError(
        f"a checkout of mailraft {version} is needed to build the program for the hosts",
        "run this command in the checkout, or name it with --source",
    )


def _describe_build(cache: Path, version: str, extras: tuple[str, ...], source: Path) -> Program:
    digest = hashlib.sha256(repr((PLATFORM, extras)).encode())
    for name in _iter_source_files(source):
        digest.update(f"{name}\0".encode() + hashlib.sha256((source / name).read_bytes()).digest())
    program_id = digest.hexdigest()[:16]
    return Program(program_id, version, extras, cache / program_id, source)


def _read_project(checkout: Path) -> dict[str, Any] | None:
    """Return the pyproject.toml of a checkout of mailraft, or None for any other directory."""
    try:
        project = tomllib.loads((checkout / "pyproject.toml").read_text("utf-8"))
    except OSError, ValueError:
        return None
    is_mailraft = project.get("project", {}).get("name") == "mailraft"
    return project if is_mailraft and file_status.exists(checkout / _LOCK_TOOL) else None


def _iter_source_files(checkout: Path) -> Iterator[Path]:
    """Yield the relative paths of the files from which the program is built."""
    project = _read_project(checkout)
    assert project is not None
    yield from map(Path, (*_TOP_FILES, _LOCK_TOOL, _WHEEL_SBOM, sbom.SOURCE))
    for directory in sorted(project["tool"]["setuptools"]["package-dir"].values()):
        for path in sorted((checkout / directory).rglob("*")):
            name = path.relative_to(checkout)
            is_ignored = path.suffix in _GENERATED_SUFFIXES or "__pycache__" in name.parts
            if file_status.is_file(path) and not is_ignored:
                yield name


def build(program: Program) -> None:
    """Build a program, and delete earlier builds. Raises ClusterError."""
    assert program.source is not None
    cache = program.directory.parent
    private_files.make_directory(cache)
    with tempfile.TemporaryDirectory(dir=cache, prefix=".build-") as name:
        work = Path(name).resolve()
        # The build runs in a copy, because the checkout may be read-only or hold stale output.
        for each in _iter_source_files(program.source):
            (work / "source" / each).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(program.source / each, work / "source" / each)
        result = work / "result"
        _build_wheels(work, program.extras, result / "wheels")
        wheels = _hash_wheels(_read_wheels(result / "wheels"))
        # Without the headers of libldap, the tool that reads the lock file leaves bonsai out.
        if "ldap" in program.extras and not any("bonsai-" in each for each in wheels):
            raise ClusterError("cannot build bonsai, which LDAP logins need", _BUILD_HINT)
        all_packages = (work / "source" / sbom.SOURCE).read_text("utf-8")
        (result / _SBOM).write_text(sbom.select_packages(all_packages, wheels), "utf-8")
        record: dict[str, object] = {
            "version": program.version,
            "platform": PLATFORM,
            "extras": program.extras,
        }
        (result / _RECORD).write_text(json.dumps(record | {"wheels": wheels}, indent=1), "utf-8")
        for earlier in cache.iterdir():
            if earlier.name != work.name:
                shutil.rmtree(earlier)
        result.rename(program.directory)


def _build_wheels(work: Path, extras: Sequence[str], wheels: Path) -> None:
    python = work / "venv/bin/python"
    source = work / "source"
    pip = (str(python), "-m", "pip", "--quiet", "--disable-pip-version-check", "--no-input")
    _run("create a virtual environment", sys.executable, "-m", "venv", work / "venv")
    for file, arguments in (
        ("build.txt", ("setuptools", "wheel")),
        ("run.txt", ("--extras", *extras)),
    ):
        entries = _run("read requirements.lock", python, source / _LOCK_TOOL, *arguments)
        (work / file).write_text(entries, "utf-8")
    _run(
        "install the build tools",
        *(*pip, "install", "--require-hashes", "--no-deps", "--only-binary", ":all:"),
        *("--requirement", work / "build.txt"),
    )
    options = ("--no-deps", "--no-build-isolation")
    download = (*pip, "download", *options, "--require-hashes", *_list_platform_options())
    download += ("--python-version", _HOST_PYTHON.removeprefix("cpython-"))
    _run("fetch the dependencies", *download, "--dest", wheels, "-r", work / "run.txt")
    for archive in sorted(wheels.glob("*.tar.gz")):
        output = work / archive.name
        _run(f"build {archive.name}", *pip, "wheel", *options, "--wheel-dir", output, archive)
        [wheel] = output.iterdir()
        _replace_source(archive, wheel)
    if file_status.exists(sources := wheels / _SOURCES):
        _run("fetch the build tools", *download, "--dest", sources, "-r", work / "build.txt")
    _run("build mailraft", *pip, "wheel", *options, "--wheel-dir", wheels, source)
    # ctypes loads the native core, so the wheel does not depend on the version of Python.
    retag = (python, "-m", "wheel", "tags", "--remove", "--python-tag=py3", "--abi-tag=none")
    _run("tag the wheel of mailraft", *retag, *wheels.glob("mailraft-*.whl"))


def _list_platform_options() -> list[str]:
    """Return the options with which pip selects wheels for Debian and for this machine."""
    library, version = platform.libc_ver()
    local = int(version.split(".")[1]) if library == "glibc" else _GLIBC_MINOR_MAX
    tags = [f"manylinux_2_{minor}" for minor in range(min(local, _GLIBC_MINOR_MAX), 4, -1)]
    return [f"--platform={tag}_{platform.machine()}" for tag in (*tags, "manylinux2014")]


def _replace_source(archive: Path, wheel: Path) -> None:
    """Add the wheel if the hosts' Python can use it, and keep the source of compiled code."""
    wheels = archive.parent
    is_pure = wheel.name.endswith("-none-any.whl")
    if is_pure or sys.implementation.cache_tag == _HOST_PYTHON:
        shutil.copy(wheel, wheels)
    if is_pure:
        archive.unlink()
    else:
        (wheels / _SOURCES).mkdir(exist_ok=True)
        archive.move_into(wheels / _SOURCES)


def _run(purpose: str, *command: str | Path) -> str:
    try:
        result = subprocess.run(
            command,
            env={**_LINKER_VARIABLES, **os.environ},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=STEP_TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise ClusterError(f"cannot {purpose} within {STEP_TIMEOUT_S} s", _BUILD_HINT) from None
    if result.returncode:
        lines = (result.stderr or result.stdout).strip().splitlines()[-OUTPUT_LINES:]
        raise ClusterError("\n".join([f"cannot {purpose}:", *lines, ""]), _BUILD_HINT)
    return result.stdout


def _read_wheels(directory: Path) -> dict[str, bytes]:
    paths = sorted([*directory.rglob("*.whl"), *directory.rglob("*.tar.gz")])
    return {str(each.relative_to(directory)): each.read_bytes() for each in paths}


def _hash_wheels(wheels: Mapping[str, bytes]) -> dict[str, str]:
    return {name: hashlib.sha256(content).hexdigest() for name, content in wheels.items()}
