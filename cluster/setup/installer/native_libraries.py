"""Checks that a virtual environment can import its native libraries.

pip selects wheels by architecture alone. Those of numpy need the instructions of x86-64-v2, which
the default CPU models of some hypervisors lack.

deploy/install.sh runs this file in the environment, with the names of the packages to check.
"""

import signal
import subprocess
import sys
from collections.abc import Iterable

_DEADLINE_S = 900
# An illegal instruction kills the process, so each name is printed before its import.
_IMPORT_ALL = """\
import importlib, importlib.machinery, importlib.metadata, re, sys
for package in importlib.metadata.distributions():
    name = re.sub(r"[-_.]+", "-", package.name or "").lower()
    # The native core is optional, and ctypes loads it.
    if name == "mailraft" or (sys.argv[1:] and name not in sys.argv[1:]):
        continue
    for file in package.files or ():
        path, _, suffix = str(file).partition(".")
        # A library with the plain suffix is not a module, and tests have further dependencies.
        if suffix == "so" or "tests" in file.parts:
            continue
        if f".{suffix}" in importlib.machinery.EXTENSION_SUFFIXES:
            print(name, flush=True)
            importlib.import_module(path.replace("/", "."))
"""
_CPU_HINT = (
    "on x86-64, the CPU must support x86-64-v2; give a virtual machine the CPU model `host` or "
    "`x86-64-v2` instead of `qemu64` or `kvm64`"
)
_GENERAL_HINT = "correct the cause and run this command again"


def build_command(python: str, packages: Iterable[str] = ()) -> tuple[str, ...]:
    """Return the command that imports the extension modules of these packages, or else of all."""
    return (python, "-I", "-c", _IMPORT_ALL, *packages)


def describe_failure(result: subprocess.CompletedProcess[str]) -> tuple[str, str]:
    """Return the problem and its remedy for a run of that command which has failed."""
    package = (result.stdout.splitlines() or ["its packages"])[-1]
    if result.returncode < 0:
        cause = signal.strsignal(-result.returncode)
    else:
        cause = "\n".join(result.stderr.strip().splitlines()[-5:])
    # numpy may notice the missing instructions before it executes one of them.
    is_cpu = result.returncode == -signal.SIGILL or "baseline optimizations" in result.stderr
    hint = _CPU_HINT if is_cpu else _GENERAL_HINT
    return f"mailraft cannot import {package} on this machine: {cause}", hint


def main(*packages: str) -> int:
    """Check the environment that runs this file, and return the exit status."""
    command = build_command(sys.executable, packages)
    result = subprocess.run(
        command, capture_output=True, text=True, timeout=_DEADLINE_S, check=False
    )
    if not result.returncode:
        return 0
    problem, hint = describe_failure(result)
    sys.stderr.write(f"error: {problem}\nhint: {hint}\n")
    return 2


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
