"""Writes a `mailraft` script that explains the loss or a change of its Python.

The interpreter of a virtual environment is a link to the host's, and its packages belong to one
version of Python. If the link dangles, only the shell can still print a message. If it leads to
another version, no module of mailraft is importable. The script is therefore valid in both
languages: the shell makes the first check, and passes the same file to Python for the second.

deploy/install.sh runs this file with the arguments SCRIPT CHECKOUT COMMAND...
"""

import shlex
import sys
from pathlib import Path

# The systemd units do not restart after the exit status 2.
_SCRIPT = """\
#!/bin/sh
''':'
python={python}
[ ! -x "$python" ] || exec "$python" "$0" "$@"
echo "error: the Python of mailraft is missing: $python leads to $(readlink -m "$python")" >&2
printf 'hint: %s\\n' {quoted_hint} >&2
exit 2
'''
import sys
from contextlib import suppress
from importlib.util import find_spec

if find_spec("mailraft") is None:
    print(
        "error: Python has changed to version %d.%d, for which mailraft is not installed in %s"
        % (*sys.version_info[:2], sys.prefix),
        file=sys.stderr,
    )
    print("hint:", {hint!r}, file=sys.stderr)
    sys.exit(2)

# The kernel has named the process after the interpreter, but ps and pgrep should show mailraft.
with suppress(OSError), open("/proc/self/comm", "w") as name:
    name.write("mailraft")

from mailraft.cluster.cli import main

sys.exit(main())
"""


def render_script(python: str, remedy: str) -> str:
    """Return the script for an environment's interpreter. `remedy` repeats the installation."""
    hint = f"restore Python 3.14 (docs/install-by-hand.md#python), and {remedy}"
    return _SCRIPT.format(python=shlex.quote(python), quoted_hint=shlex.quote(hint), hint=hint)


def main(script: str, checkout: str, *command: str) -> None:
    """Replace pip's script with one whose hint is the command that repeats the installation."""
    remedy = (
        f"run `{shlex.join(command)}` in a checkout of this release, such as {checkout}; then "
        "restart the mailraft services"
    )
    path = Path(script).absolute()
    path.write_text(render_script(str(path.with_name("python")), remedy), "utf-8")


if __name__ == "__main__":
    main(*sys.argv[1:])
