"""Makes the `mailraft` script of a virtual environment explain a change of Python.

The environment's interpreter is a link to the system's, and its packages belong to one version of
Python. After an upgrade of the operating system, no module of mailraft may be importable, so the
check must be in the script itself.

deploy/install.sh runs this file with the arguments SCRIPT CHECKOUT COMMAND...
"""

import shlex
import sys
from pathlib import Path

_IMPORT = "from mailraft.cluster.cli import main\n"
_GUARD = """\
from importlib.util import find_spec
if find_spec("mailraft") is None:
    print(
        "error: Python has changed to version %d.%d, for which mailraft is not installed in %s"
        % (*sys.version_info[:2], sys.prefix),
        file=sys.stderr,
    )
    print("hint:", {hint!r}, file=sys.stderr)
    sys.exit(2)  # The systemd units do not restart after this exit status.
"""


def add_guard(script: Path, hint: str) -> None:
    """Add the check to a script that pip has just written."""
    text = script.read_text("utf-8")
    script.write_text(text.replace(_IMPORT, _GUARD.format(hint=hint) + _IMPORT), "utf-8")


def main(script: str, checkout: str, *command: str) -> None:
    """Add a check whose hint is the command that repeats an installation by hand."""
    hint = (
        f"run `{shlex.join(command)}` in a checkout of this release, such as {checkout}, and "
        "restart the mailraft services"
    )
    add_guard(Path(script), hint)


if __name__ == "__main__":
    main(*sys.argv[1:])
