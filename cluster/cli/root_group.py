"""The top-level command group, with help in sections and the --json and --version options."""

from __future__ import annotations

import sys
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

from mailraft.cluster.cli.released_options import add_released_spellings

END_OF_OPTIONS = "--"


class SectionedGroup(TyperGroup):
    """A command group whose help lists the commands in sections, by `rich_help_panel`.

    Commands without a section come last. Help is plain text, so it looks the same in a pipe as on a
    terminal. The group also accepts --json as shorthand for `--output json` in any command.
    """

    def __init__(self, **arguments: Any) -> None:
        super().__init__(**arguments)
        add_released_spellings(self)
        _keep_summaries_whole(self)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Expand --json to --output=json, then parse the arguments as usual."""
        end = args.index(END_OF_OPTIONS) if END_OF_OPTIONS in args else len(args)
        words = ["--output=json" if each == "--json" else each for each in args[:end]]
        return super().parse_args(ctx, words + args[end:])

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write the command list in sections, instead of the single list that typer writes."""
        visible = {name: command for name, command in self.commands.items() if not command.hidden}
        width = max(map(len, visible), default=0)
        panels: dict[str, list[tuple[str, str]]] = {}
        for name, command in visible.items():
            panel = getattr(command, "rich_help_panel", None) or "Others"
            text = command.get_short_help_str()
            panels.setdefault(panel, []).append((name.ljust(width), text))
        for panel in sorted(panels, key="Others".__eq__):
            with formatter.section(panel):
                formatter.write_dl(panels[panel])


def _keep_summaries_whole(group: Any) -> None:
    """Make the lists of commands wrap a long summary, which they would otherwise cut off."""
    for command in getattr(group, "commands", {}).values():
        command.short_help = command.get_short_help_str(sys.maxsize)
        _keep_summaries_whole(command)


def _print_version(requested: bool) -> None:
    if requested:
        from mailraft.cluster.cli.observe.status import version

        version()
        raise typer.Exit


def declare_root_options(
    version: Annotated[
        bool,
        typer.Option(
            "--version", callback=_print_version, is_eager=True, help="Show the version and exit."
        ),
    ] = False,
) -> None:
    """Declare the options that precede the subcommand."""
