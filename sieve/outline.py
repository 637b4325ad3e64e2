"""Finds the commands with which a script may send mail, without running the script."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from mailraft.sieve.parser import parse
from mailraft.sieve.syntax import CommandNode, StringsNode, TagNode


@dataclass(slots=True)
class ScriptOutline:
    """What a script may do for some message. Variables in the strings are not expanded."""

    redirects: list[str] = field(default_factory=list)
    notifications: list[str] = field(default_factory=list)
    includes: list[str] = field(default_factory=list)
    has_global_include: bool = False
    has_vacation: bool = False


def outline_script(source: bytes) -> ScriptOutline:
    """Return the outline of a script, or raise ScriptError. A large script takes seconds."""
    outline = ScriptOutline()
    for command in _walk(parse(source.decode("utf-8-sig", "replace"))):
        tags = [each.name for each in command.arguments if isinstance(each, TagNode)]
        match command.name:
            case "redirect":
                outline.redirects += _get_strings(command, -1)
            case "notify":
                outline.notifications += _find_notified(command)
            case "include" if ":global" in tags:
                outline.has_global_include = True
            case "include":
                outline.includes += _get_strings(command, -1)
            case "vacation":
                outline.has_vacation = True
            case _:
                pass
    return outline


def _walk(commands: Sequence[CommandNode]) -> Iterator[CommandNode]:
    for command in commands:
        # Roundcube turns a rule off by replacing its test with `false`.
        if [each.name for each in command.tests] != ["false"]:
            yield command
            yield from _walk(command.block or ())


def _get_strings(command: CommandNode, index: int) -> list[str]:
    argument = next(iter(command.arguments[index:]), None)
    return argument.values if isinstance(argument, StringsNode) else []


def _find_notified(command: CommandNode) -> list[str]:
    """Return the URI of RFC 5435, or else the recipients in the `:options` of its draft."""
    options: list[str] = []
    tag = ""
    for argument in command.arguments:
        if isinstance(argument, StringsNode):
            if not tag:
                return [each.removeprefix("mailto:") for each in argument.values]
            if tag == ":options":
                options = argument.values
        tag = argument.name if isinstance(argument, TagNode) else ""
    return options
