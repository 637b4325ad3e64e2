"""The entry point of the `mailraft` command and its table of subcommands.

Only the invoked subcommand is imported, and the help lists the others from their generated
summaries. The import happens inside `main`, so that Ctrl-C or a missing package does not produce a
traceback.
"""

from __future__ import annotations

import atexit
import gc
import importlib.util
import os
import re
import signal
import sys
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import typer

START, MAIL, OPERATE, OTHERS = "Start processes", "Manage mail", "Operate a cluster", "Others"
# For each subcommand: its module, the attribute that holds the command or group, and its help
# section.
COMMANDS = {
    "up": ("mailraft.cluster.cli.start.up", "up", START),
    "test-kit": ("mailraft.cluster.cli.start.kit", "run_test_kit", START),
    "setup": ("mailraft.cluster.cli.start.setup", "setup", START),
    "node": ("mailraft.cluster.cli.operate.node", "app", START),
    "router": ("mailraft.cluster.cli.start.processes", "router", START),
    "gateway": ("mailraft.cluster.cli.start.processes", "gateway", START),
    "web": ("mailraft.cluster.cli.start.processes", "web", START),
    "account": ("mailraft.cluster.cli.mail.account", "app", MAIL),
    "alias": ("mailraft.cluster.cli.mail.alias", "aliases", MAIL),
    "share": ("mailraft.cluster.cli.mail.share", "app", MAIL),
    "group": ("mailraft.cluster.cli.mail.group", "app", MAIL),
    "domain": ("mailraft.cluster.cli.mail.domain", "app", MAIL),
    "migration": ("mailraft.cluster.cli.mail.migration", "app", MAIL),
    "admin": ("mailraft.cluster.cli.mail.web_admin", "app", MAIL),
    "token": ("mailraft.cluster.cli.mail.api_token", "app", MAIL),
    "mailbox": ("mailraft.cluster.cli.mail.mailbox", "app", MAIL),
    "mail": ("mailraft.cluster.cli.mail.mail", "app", MAIL),
    "queue": ("mailraft.cluster.cli.mail.queue", "app", MAIL),
    "sieve": ("mailraft.cluster.cli.mail.sieve", "app", MAIL),
    "out-of-office": ("mailraft.cluster.cli.mail.out_of_office", "app", MAIL),
    "who": ("mailraft.cluster.cli.mail.sessions", "who", MAIL),
    "kick": ("mailraft.cluster.cli.mail.sessions", "kick", MAIL),
    "locate": ("mailraft.cluster.cli.mail.account", "locate", MAIL),
    "cluster": ("mailraft.cluster.cli.observe.status", "cluster", OPERATE),
    "top": ("mailraft.cluster.cli.observe.top", "top", OPERATE),
    "hot": ("mailraft.cluster.cli.observe.hot", "hot", OPERATE),
    "slow-log": ("mailraft.cluster.cli.observe.logs", "slow_log", OPERATE),
    "shard": ("mailraft.cluster.cli.operate.shard", "app", OPERATE),
    "rebalance": ("mailraft.cluster.cli.operate.rebalance", "app", OPERATE),
    "job": ("mailraft.cluster.cli.operate.job", "app", OPERATE),
    "alarm": ("mailraft.cluster.cli.observe.status", "alarm", OPERATE),
    "doctor": ("mailraft.cluster.cli.operate.doctor", "doctor", OPERATE),
    "check": ("mailraft.cluster.cli.operate.check", "app", OPERATE),
    "load-test": ("mailraft.cluster.cli.operate.load_test", "load_test", OPERATE),
    "index": ("mailraft.cluster.cli.operate.search_index", "app", OPERATE),
    "clock": ("mailraft.cluster.cli.operate.clock", "app", OPERATE),
    "cold": ("mailraft.cluster.cli.operate.cold_storage", "app", OPERATE),
    "backup": ("mailraft.cluster.cli.backup.backup", "app", OPERATE),
    "restore": ("mailraft.cluster.cli.backup.restore", "app", OPERATE),
    "unsafe": ("mailraft.cluster.cli.operate.unsafe", "app", OPERATE),
    "settings": ("mailraft.cluster.cli.operate.settings", "app", OPERATE),
    "upgrade": ("mailraft.cluster.cli.operate.upgrade", "app", OPERATE),
    "downgrade": ("mailraft.cluster.cli.operate.upgrade", "downgrade", OPERATE),
    "config": ("mailraft.cluster.cli.start.config", "app", OPERATE),
    "audit": ("mailraft.cluster.cli.observe.logs", "audit", OPERATE),
    "debug": ("mailraft.cluster.cli.observe.debug", "app", OPERATE),
    "certs": ("mailraft.cluster.cli.start.certs", "app", OPERATE),
    "protos": ("mailraft.cluster.cli.protos", "protos", OTHERS),
    "version": ("mailraft.cluster.cli.observe.status", "version", OTHERS),
}
# The pyproject.toml extras that a subcommand requires. All others require only "cli". Somebody who
# runs no subcommand is probably new, and will run `mailraft up` next.
EXTRAS = {
    "": "local",
    "up": "local",
    "test-kit": "test-kit",
    "node": "cli,node",
    "router": "cli,router",
    "gateway": "gateway",
    "web": "web",
    "load-test": "load-test",
    "unsafe": "cli,node",
}
# Some other commands need one of these packages, for example to open the shards of a backup.
_EXTRAS_BY_PACKAGE = {
    "grpc_health": "cli,router",
    "numpy": "cli,node",
    "pysyncobj": "cli,node",
    "rocksdict": "cli,node",
}


def main() -> None:
    """Run the `mailraft` console script."""
    atexit.register(gc.freeze)  # The interpreter would otherwise scan every object at shutdown.
    invoked = _find_invoked_command(sys.argv[1:] or _get_completion_words()[1:])
    try:
        if invoked == "protos" and importlib.util.find_spec("typer") is None:
            from mailraft.cluster.cli.protos_fallback import run_without_typer

            run_without_typer(sys.argv[2:])
        else:
            with _pause_garbage_collection():
                root = _build_app([invoked] if invoked else [])
            root()
    except KeyboardInterrupt:
        sys.exit(130)  # The exit codes here are literals because ExitCode may not be imported yet.
    except ModuleNotFoundError as error:
        if (error.name or "").startswith("mailraft"):
            raise
        print(f"error: {_describe_missing_package(invoked, error)}", file=sys.stderr)
        sys.exit(2)
    finally:
        # A Ctrl-C during interpreter shutdown would otherwise print a traceback.
        signal.signal(signal.SIGINT, signal.SIG_DFL)


@contextmanager
def _pause_garbage_collection() -> Iterator[None]:
    """Keep the collector from scanning what a block imports, which stays until the program ends."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def _find_invoked_command(arguments: list[str]) -> str:
    """Return the subcommand that the arguments run, or "" if they run none."""
    # Each option of the top level ends the program, so only "--" can precede a subcommand.
    if arguments[:1] == ["--"]:
        arguments = arguments[1:]
    return arguments[0] if arguments and arguments[0] in COMMANDS else ""


def _describe_missing_package(command: str, error: ModuleNotFoundError) -> str:
    from mailraft.common.extras import format_install_command

    extras = EXTRAS.get(command) or _EXTRAS_BY_PACKAGE.get(error.name or "", "cli")
    return f"{error.name} is missing: install it with: {format_install_command(extras)}"


def _get_completion_words() -> list[str]:
    """Return the words that the shell is completing, or [] if the subcommand is still
    incomplete.
    """
    typed = os.environ.get("COMP_WORDS") or os.environ.get("_TYPER_COMPLETE_ARGS") or ""
    words = re.split(r"\s", typed)
    return words if len(words) > 2 else []


def __getattr__(name: str) -> Any:
    """Build the module attribute `app`, which contains all subcommands, on first access."""
    if name != "app":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    globals()["app"] = root = _build_app(COMMANDS)
    return root


def _build_app(names: Collection[str]) -> typer.Typer:
    """Build the command line with the named subcommands.

    Without names, each subcommand is an empty placeholder. That suffices for the help, for the
    completion of a name and for the suggestions after a misspelled one.
    """
    import typer

    from mailraft.cluster.cli.root_group import SectionedGroup, declare_root_options
    from mailraft.cluster.cli.summaries import SUMMARIES

    root = typer.Typer(
        name="mailraft",
        help="Replicated mailbox store. To start a local cluster, run: mailraft up",
        no_args_is_help=True,
        cls=SectionedGroup,
        # Without Rich, errors take one line and help looks the same in a pipe as on a terminal.
        rich_markup_mode=None,
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": ["-h", "--help"]},
    )
    root.callback()(declare_root_options)
    for name in names:
        module, attribute, panel = COMMANDS[name]
        command = getattr(importlib.import_module(module), attribute)
        if isinstance(command, typer.Typer):
            root.add_typer(command, name=name, rich_help_panel=panel)
        else:
            root.command(name, rich_help_panel=panel)(command)
    if not names:
        for name, (_, _, panel) in COMMANDS.items():
            root.add_typer(typer.Typer(help=SUMMARIES.get(name)), name=name, rich_help_panel=panel)
    return root
