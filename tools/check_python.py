"""Checks that this interpreter can create .venv, and otherwise names what to install.

This file must run on old versions of Python, to be able to reject them.
"""

import importlib.util
import platform
import sys

# rocksdict has no wheel for a later version.
REQUIRED = (3, 14)


def find_problem() -> str:
    """Return what is missing, with the remedy, or an empty string."""
    version = ".".join(map(str, sys.version_info[:2]))
    if platform.system() != "Linux":
        return (
            "A storage node needs Linux. Run the cluster in a container (deploy/container) or a "
            "Linux virtual machine. The client and the commands work here: pip install '.[cli]'"
        )
    if sys.version_info[:2] != REQUIRED:
        required = ".".join(map(str, REQUIRED))
        return (
            f"A storage node needs Python {required}, but {sys.executable} is Python {version}. "
            f"Install that version as README.md describes, and run: make PYTHON=python{required}"
        )
    if importlib.util.find_spec("ensurepip") is None:
        return (
            f"Python {version} lacks the module ensurepip, which creates virtual environments. On "
            f"Debian and Ubuntu, install the package python3-venv or python{version}-venv."
        )
    return ""


if __name__ == "__main__":
    sys.exit(find_problem() or None)
