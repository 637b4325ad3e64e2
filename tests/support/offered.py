"""List the public interface: CLI commands, client API, settings and metrics.

At each release, run: python tests/support/offered.py > tests/data/offered/VERSION.txt
"""

import enum
import inspect
import re
import typing
from pathlib import Path

import typer

from mailraft import client
from mailraft.cluster.cli import app

DOCS = Path(__file__).parents[2] / "docs"


def list_public_interface():
    """Map each public name to its flags, arguments, labels or members."""
    return dict([*_commands("mailraft", typer.main.get_command(app)), *_client(), *_tables()])


def _commands(name, command):
    flags = [flag for each in command.params for flag in (*each.opts, *each.secondary_opts)]
    yield name, [flag for flag in flags if flag.startswith("-")]
    if hasattr(command, "list_commands"):
        context = typer.Context(command)
        for subcommand in command.list_commands(context):
            yield from _commands(f"{name} {subcommand}", command.get_command(context, subcommand))


def _client():
    for name in client.__all__:
        item = getattr(client, name)
        if inspect.ismodule(item):
            yield from ((f"{name}.{each}", []) for each in dir(item) if each.endswith("Error"))
        elif isinstance(item, enum.EnumType):
            yield name, list(item.__members__)
        elif inspect.isclass(item):
            yield name, _arguments(item.__init__)
            for member, value in inspect.getmembers(item):
                if not member.startswith("_"):
                    yield f"{name}.{member}", _arguments(value)
        else:
            yield name, _arguments(item)


def _arguments(function):
    """Return a function's argument names, with the position of each positional argument."""
    if not inspect.isfunction(function):
        return []
    arguments = []
    for position, each in enumerate(inspect.signature(function).parameters.values()):
        if each.kind is each.VAR_KEYWORD:  # Unpack[a TypedDict]
            for options in typing.get_args(typing.get_type_hints(function).get(each.name)):
                arguments += options.__annotations__
        elif each.kind is each.KEYWORD_ONLY:
            arguments.append(each.name)
        elif each.name != "self":
            arguments.append(f"{position}={each.name}")
    return arguments


def _tables():
    """Yield the settings and metrics from the docs, which `make lint` checks against the code."""
    settings = (DOCS / "reference/configuration.md").read_text("utf-8")
    for name in re.findall(r"^\| `(\w+)`", settings, re.MULTILINE):
        yield f"setting {name}", []
    metrics = (DOCS / "reference/metrics.md").read_text("utf-8")
    for name, labels, kind in re.findall(r"^\| `(\w+)(.*?)` \| (\w+)", metrics, re.MULTILINE):
        yield f"{kind} {name}", re.findall(r"\w+", labels)


if __name__ == "__main__":
    for item, parts in sorted(list_public_interface().items()):
        print(f"{item}:", *parts)
