"""Reads from the Java test suites of James which mailboxes and rights each script expects."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

USER = "imapuser"
_MODULE = "mpt/impl/imap-mailbox/core/src/main"
SUITES = Path(_MODULE, "java/org/apache/james/mpt/imapmailbox/suite")
_SCRIPTS = Path(_MODULE, "resources/org/apache/james/imap/scripts")
_RELEVANT = re.compile(r"ACL|Shar(ed|ing)|^Rights$")
_RUN = re.compile(r'\.run\("([\w/]+)"\)')
_DEFINITION = re.compile(r"(\w+) = ([^;\n]+);")
_MAILBOX = re.compile(r"\.with(Filled)?Mailbox\((.+)\)")
_GRANT = re.compile(r"\.with(?:Grant)?Rights\((.+), USER, (.+)\)")

MailboxPath = tuple[str, str]  # This is an owner and a path in the owner's account.


@dataclass
class JamesCase:
    """A script, and the state that it expects.

    `mailboxes` holds the flags of each message, and `rights` holds the rights of USER.
    """

    script: Path
    mailboxes: dict[MailboxPath, list[str]] = field(default_factory=dict)
    rights: dict[MailboxPath, str] = field(default_factory=dict)


class _Definitions:
    """Evaluates the Java expressions with which a suite names users, mailboxes and rights."""

    def __init__(self, source: str, path_prefix: str) -> None:
        self._path_prefix = path_prefix
        self._values = {"USER": f'"{USER}"', **dict(_DEFINITION.findall(source))}

    def evaluate_string(self, expression: str) -> str:
        return self._values.get(expression, expression).split('"')[1]

    def evaluate_path(self, expression: str) -> MailboxPath:
        expression = self._values.get(expression, expression)
        if child := re.match(r'(\w+)\.child\("([^"]+)"', expression):
            owner, parent = self.evaluate_path(child[1])
            return owner, f"{parent}/{child[2]}"
        if call := re.fullmatch(r'MailboxPath\.\w+\((\w+)(?:, ?"(.*)")?\)', expression):
            path = self._path_prefix + call[2].replace(".", "/") if call[2] else "INBOX"
            return self.evaluate_string(call[1]).lower(), path
        raise ValueError(f"cannot evaluate the mailbox path {expression}")


def _read_suite(checkout: Path, suite: Path) -> Iterator[JamesCase]:
    setup, *tests = suite.read_text("utf-8").split("@Test")
    # James runs the suites named ACL* only against Cyrus, whose adapter appends other messages.
    # It marks the second one as seen, but only for the administrator, who runs no script.
    is_for_cyrus = suite.name.startswith("ACL")
    messages = ["", "", "\\Flagged", "\\Deleted"] if is_for_cyrus else [""] * 10
    for test in tests:
        script = _RUN.search(test)
        if script is None or not _RELEVANT.search(script[1]):
            continue
        case, source = JamesCase(checkout / _SCRIPTS / f"{script[1]}.test"), setup + test
        definitions = _Definitions(source, "INBOX/" if is_for_cyrus else "")
        for filled, path in _MAILBOX.findall(source):
            case.mailboxes[definitions.evaluate_path(path)] = messages if filled else []
        for path, rights in _GRANT.findall(source):
            case.rights[definitions.evaluate_path(path)] = definitions.evaluate_string(rights)
        yield case


def read_cases(checkout: Path) -> list[JamesCase]:
    """Return one case for each script. James repeats some of them with other Java locales."""
    suites = (checkout / SUITES).glob("*.java")
    cases = {case.script.stem: case for suite in suites for case in _read_suite(checkout, suite)}
    return [cases[name] for name in sorted(cases)]
