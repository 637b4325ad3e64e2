"""Checks that this interpreter can create .venv, and otherwise names what to install.

This file must run on old versions of Python, to be able to reject them.
"""

import importlib.util
import platform
import sys

OLDEST = (3, 11)
# rocksdict has no wheel for a later version.
NEWEST = (3, 14)


def find_problem() -> str:
    """Return what is missing, with the remedy, or an empty string."""
    version = ".".join(map(str, sys.version_info[:2]))
    if platform.system() != "Linux":
        return (
            "A storage node needs Linux. Run the cluster in a container (deploy/container) or a "
            "Linux virtual machine. The client and the commands work here: pip install '.[cli]'"
        )
    if not OLDEST <= sys.version_info[:2] <= NEWEST:
        return (
            f"A storage node needs Python 3.{OLDEST[1]} to 3.{NEWEST[1]}, but {sys.executable} is "
            f"Python {version}. Install another version, such as the package python3.12 on RHEL 9, "
            "and run: make PYTHON=python3.12"
        )
    if importlib.util.find_spec("ensurepip") is None:
        return (
            f"Python {version} lacks the module ensurepip, which creates virtual environments. On "
            f"Debian and Ubuntu, install the package python3-venv or python{version}-venv."
        )
    return ""


if __name__ == "__main__":
    sys.exit(find_problem() or None)
