"""Prints entries of requirements.lock with their hashes.

Usage:
    NAME...            the named packages, such as the build tools that `make venv` needs first
    --site             the site generator, for `make site`
    --extras EXTRA...  everything that mailraft needs with these extras, for deploy/install.sh
    --all              every package except the site generator, for `make venv`

The last two forms leave out bonsai, with a notice, on a machine that would have to compile it
and cannot.
"""

import os
import platform
import re
import shlex
import subprocess
import sys
import sysconfig
import tomllib
from collections.abc import Iterable
from pathlib import Path

ROOT = Path(__file__).parent.parent
LOCK = ROOT / "requirements.lock"
PYPROJECT = ROOT / "pyproject.toml"
# An entry is `name==version` followed by its hashes, with a backslash before each line break.
_ENTRY = re.compile(
    r"^(?P<name>[\w.-]+)==(?:.*\\\n)*.*\n(?P<via>(?:    # .*\n)*)", re.MULTILINE | re.ASCII
)
SITE_PACKAGES = ["markdown", "pymdown-extensions", "zensical", "zensical-ui"]
# bonsai, the LDAP client, has a wheel only for x86-64. Elsewhere, it needs these headers.
LDAP_HEADERS = ("Python.h", "ldap.h", "sasl/sasl.h")
LDAP_NOTICE = (
    "notice: bonsai is not installed, so LDAP logins are unavailable; "
    "building it needs gcc, Python's headers, libldap2-dev and libsasl2-dev"
)


def select_entries(lock: str, names: Iterable[str]) -> str:
    """Return the lock file entries of the named packages. Raise KeyError if one is not pinned."""
    # A package has several entries if its version depends on that of Python.
    entries_by_name: dict[str, list[str]] = {}
    for match in _ENTRY.finditer(lock):
        entry = match[0].removesuffix(match["via"])
        entries_by_name.setdefault(match["name"].lower(), []).append(entry)
    return "".join(entry for name in dict.fromkeys(names) for entry in entries_by_name[name])


def find_required(lock: str, pyproject: str, extras: Iterable[str]) -> list[str]:
    """Return the names of all pinned packages that mailraft needs with the given extras.

    The lock file's "via" comments do not record extras, so the result may have a few extra
    packages.
    """
    wanted = find_declared(pyproject, extras)
    previous = set[str]()
    dependents = find_dependents(lock)
    while wanted != previous:
        previous = wanted
        wanted = previous | {
            name for name, required_by in dependents.items() if required_by & previous
        }
    return sorted(wanted)


def find_declared(pyproject: str, extras: Iterable[str]) -> set[str]:
    """Return the names of the packages that mailraft requires directly with the given extras."""
    project = tomllib.loads(pyproject)["project"]
    declared = {_parse_name(each) for each in project["dependencies"]}
    extras = list(extras)
    while extras:
        for each in project["optional-dependencies"][extras.pop()]:
            if _parse_name(each) == project["name"]:
                extras += re.findall(r"[\w-]+", each.partition("[")[2])
            else:
                declared.add(_parse_name(each))
    return declared


def find_dependents(lock: str) -> dict[str, set[str]]:
    """Return the words of each package's "via" comment, which names those that require it."""
    return {
        match["name"].lower(): set(re.findall(r"[\w.-]+", match["via"]))
        for match in _ENTRY.finditer(lock)
    }


def _parse_name(requirement: str) -> str:
    return re.split(r"[^\w.-]", requirement, maxsplit=1)[0].lower()


def has_headers(headers: Iterable[str]) -> bool:
    """Return whether the C compiler that builds extension modules exists and finds the headers."""
    compiler = os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc"
    flags = " ".join(os.environ.get(name, "") for name in ("CFLAGS", "CPPFLAGS"))
    command = [*shlex.split(f"{compiler} {flags}"), "-I", sysconfig.get_path("include")]
    source = "".join(f"#include <{name}>\n" for name in headers).encode()
    try:
        subprocess.run([*command, "-E", "-"], input=source, capture_output=True, check=True)
    except OSError, subprocess.CalledProcessError:
        return False
    return True


def can_install_bonsai() -> bool:
    """Return whether bonsai has a wheel for this machine, or can be compiled here."""
    return platform.machine() == "x86_64" or has_headers(LDAP_HEADERS)


def drop_unbuildable(names: list[str]) -> list[str]:
    """Return the names without the optional packages that this machine cannot compile."""
    if "bonsai" not in names or can_install_bonsai():
        return names
    print(LDAP_NOTICE, file=sys.stderr)
    return [name for name in names if name != "bonsai"]


def select_names(arguments: list[str]) -> list[str]:
    """Return the names of the packages that a command line selects."""
    lock = LOCK.read_text("utf-8")
    if arguments[:1] == ["--extras"]:
        return drop_unbuildable(find_required(lock, PYPROJECT.read_text("utf-8"), arguments[1:]))
    if arguments == ["--all"]:
        pinned = [match["name"].lower() for match in _ENTRY.finditer(lock)]
        return drop_unbuildable([name for name in pinned if name not in SITE_PACKAGES])
    if arguments == ["--site"]:
        return SITE_PACKAGES
    return arguments


def main(arguments: list[str]) -> None:
    """Print the lock file entries that the command line selects."""
    print(select_entries(LOCK.read_text("utf-8"), select_names(arguments)), end="")


if __name__ == "__main__":
    main(sys.argv[1:])
