"""The command line of a bundle."""

from __future__ import annotations

import argparse
import fcntl
import json
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from . import steps
from .archive import Bundle
from .context import DEFAULT_TIMEOUT_S, Installation, InstallOptions
from .errors import InstallError, RefusedError
from .host import Host
from .state import State

_LOCK_FILE = "/run/mailraft-installer.lock"
_INTERRUPTED = 130


def main(arguments: Sequence[str]) -> int:
    """Install the bundle at the path `arguments[0]`, and return the exit status."""
    values = vars(_build_parser(arguments[0]).parse_args(arguments[1:]))
    as_json = values.pop("json")
    os.umask(0o022)  # The user mailraft must be able to read the program.
    try:
        host = Host()
        with _lock(host):
            bundle = Bundle(Path(arguments[0]))
            options = InstallOptions(**values)
            emit = _write_error if as_json else _write
            run = Installation(host, bundle.manifest, State.load(host), options, emit)
            steps.install(run, bundle)
    except InstallError as error:
        return _report_error(error, as_json=as_json)
    except OSError as error:
        hint = "correct the cause and run this command again"
        return _report_error(InstallError(str(error), hint), as_json=as_json)
    except KeyboardInterrupt:
        _write_error("interrupted; run this command again to complete the installation")
        return _INTERRUPTED
    _write(_format_json(run) if as_json else _summarize(run))
    return 0


def _build_parser(path: str) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog=f"sh {path}",
        description="Install or update mailraft on this host. The command can be repeated.",
        allow_abbrev=False,
    )
    add = parser.add_argument
    add("--dry-run", action="store_true", help="list the changes without making them")
    add("--json", action="store_true", help="print the result as JSON")
    add(
        "--on-conflict",
        choices=("fail", "keep", "replace"),
        default="fail",
        help="what to do with a local setting that conflicts with the bundle (default: fail)",
    )
    add(
        "--storage-only",
        action="store_true",
        help="do not start the gateways or configure Postfix, for a migration from another server",
    )
    add("--allow-older", action="store_true", help="accept a bundle older than the installed one")
    add(
        "--skip-quorum-check",
        action="store_true",
        help="restart nodes even if a shard loses its majority meanwhile",
    )
    add(
        "--timeout",
        dest="timeout_s",
        type=float,
        default=DEFAULT_TIMEOUT_S,
        metavar="SECONDS",
        help="how long to wait for a quorum and for each service (default: %(default)g)",
    )
    return parser


@contextmanager
def _lock(host: Host) -> Iterator[None]:
    """Check that the installer can work on this host, and exclude other runs."""
    if os.geteuid() != 0:
        raise RefusedError("a bundle must be installed by root", "run this command with sudo")
    if not host.path("/run/systemd/system").is_dir() or host.read("/etc/debian_version") is None:
        raise RefusedError(
            "a bundle needs Debian with a running systemd",
            "docs/install-by-hand.md describes an installation by hand",
        )
    with host.path(_LOCK_FILE).open("w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise InstallError("another installation is running on this host") from None
        yield


def _summarize(run: Installation) -> str:
    manifest = run.manifest
    if not run.changes:
        return f"{manifest.host} is up to date with mailraft {manifest.version}"
    if run.options.dry_run:
        return "nothing was changed (--dry-run)"
    return f"{manifest.host} runs mailraft {manifest.version}; check it with `mailraft doctor`"


def _format_json(run: Installation) -> str:
    return json.dumps(
        {
            "host": run.manifest.host,
            "version": run.manifest.version,
            "dry_run": run.options.dry_run,
            "changes": run.changes,
            "notes": run.notes,
        }
    )


def _report_error(error: InstallError, *, as_json: bool) -> int:
    if as_json:
        _write(json.dumps({"error": {"message": error.message, "hint": error.hint}}))
    else:
        _write_error(f"error: {error.message}" + (f"\nhint: {error.hint}" if error.hint else ""))
    return error.exit_code


def _write(line: str) -> None:
    print(line, flush=True)  # noqa: T201 - This module is a command.


def _write_error(line: str) -> None:
    print(line, file=sys.stderr, flush=True)  # noqa: T201 - This module is a command.
