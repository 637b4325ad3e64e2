"""Parses a script of James, and translates its mailbox names into those of mailraft.

A script has commands ("C:") and regular expressions for the responses ("S:"). These expressions
prescribe the order and the wording of one server, so they are converted back into responses, whose
meaning can be compared.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field

from tests.compat.dovecot.protocol import Response, parse
from tests.compat.james.cases import USER

_STATUS = re.compile(r"(\S+) (OK|NO|BAD)(?: \[([^\]]*)\])?")
_NAME = re.compile(r'[^\s"()]+')


@dataclass
class Exchange:
    """A command of a script, with the response that the script expects."""

    tag: str
    command: str
    expected: Response = field(default_factory=Response)


def _translate_name(word: re.Match[str]) -> str:
    match word[0].split("."):
        case ["#user", *parts]:
            return "/".join(["Shared", *parts])
        case ["#private", *parts]:
            return "/".join(parts)
        case ["user", owner, *parts]:  # In Cyrus, all mailboxes are below their owner's INBOX.
            prefix = [] if owner == USER else ["Shared", owner]
            return "/".join([*prefix, "INBOX", *parts])
        case parts:
            return "/".join(parts)


def _translate(text: str) -> str:
    text = text.replace('"user." "Boby"', '"" "user.Boby"').replace("Boby", "boby")
    # James inserts a separator between the reference and the pattern (RFC 9051 section 6.3.9).
    text = text.replace('"#user" "', '"#user." "')
    return _NAME.sub(_translate_name, text)


def _add_response(expected: Response, pattern: str) -> None:
    # The alternatives of an expression differ only in their order.
    line = re.sub(r"\\(.)", r"\1", pattern.partition("|")[0])
    if status := _STATUS.match(line):
        code = [] if re.search(r"\.[*+]", status[3] or "") else parse(status[3] or "")
        if status[1] == "*":
            expected.untagged_codes.append(code)
        else:
            expected.status, expected.code = status[2], code
    elif line.startswith("* ") and ".*" not in line:
        expected.data.append(parse(_translate(line[2:]).replace('"owner"', USER)))


def _inline_literal(command: str) -> str:
    """Make a literal non-synchronizing, and fill it if the script expects an early rejection."""
    literal = re.fullmatch(r"(.*?)\{(\d+)\}(?:\r\n(.*))?", command, re.DOTALL)
    if literal is None:
        return command
    return f"{literal[1]}{{{literal[2]}+}}\r\n{literal[3] or 'x' * int(literal[2])}"


def parse_script(text: str) -> Iterator[Exchange]:
    """Yield the exchanges of a script, without the greeting and the login."""
    exchange = None
    for line in text.splitlines():
        if line.startswith("C:") and exchange is None:
            tag, _, command = line[3:].partition(" ")
            exchange = Exchange(tag, _translate(command))
        elif line.startswith("C:"):
            exchange.command += f"\r\n{line[3:]}"
        elif line.startswith("S:") and exchange is not None:
            _add_response(exchange.expected, line[3:])
            if exchange.expected.status:
                exchange.command = _inline_literal(exchange.command)
                if not exchange.command.startswith("LOGIN"):
                    yield exchange
                exchange = None
