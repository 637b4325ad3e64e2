"""Experiments that confirm the cause of a mismatch, by changing the script or the message."""

from __future__ import annotations

import ast
import itertools
import re
from collections.abc import Callable
from dataclasses import dataclass, replace

from tests.compat.sieve import malformed, site
from tests.compat.sieve.generator import Case, Statement
from tests.compat.sieve.outcome import Outcome
from tests.compat.sieve.samples import Sample

_STRING = r'"(?:[^"\\]|\\.)*"'
EDIT = rf'(?:add|delete)header (?:{_STRING}|[^";])*;'


@dataclass(frozen=True)
class Mismatch:
    """The two outcomes of a case."""

    case: Case
    mailraft: Outcome
    dovecot: Outcome

    @property
    def differs(self) -> bool:
        """Whether the outcomes differ."""
        return self.mailraft != self.dovecot

    def __str__(self) -> str:
        lines = [f"message {self.case.sample.name}", *self.case.commands.split("\n")]
        for name, one, other in (
            ("mailraft", self.mailraft, self.dovecot),
            ("Dovecot", self.dovecot, self.mailraft),
        ):
            actions = [action[:300] for action in one.actions if action not in other.actions]
            lines.append(f"{name}: {one.status} {actions} {one.error[:200]!r}")
        return "\n    ".join(lines)


Replacement = str | Callable[[re.Match[str]], str]
Runner = Callable[[Case], Mismatch]
Check = Callable[[Mismatch, Runner], bool]


def _rewrite(case: Case, pattern: str, replacement: Replacement) -> Case:
    def apply(statements: tuple[Statement, ...]) -> tuple[Statement, ...]:
        return tuple(Statement(re.sub(pattern, replacement, each.text)) for each in statements)

    return replace(case, statements=apply(case.statements), included=apply(case.included))


def dovecot_ignores(pattern: str, replacement: Replacement = "") -> Check:
    """Check that Dovecot has done what mailraft does for the script without this text."""
    return lambda m, run: run(_rewrite(m.case, pattern, replacement)).mailraft == m.dovecot


def agrees_without(pattern: str) -> Check:
    """Check that both agree once the script lacks this text."""
    return lambda m, run: not run(_rewrite(m.case, pattern, "")).differs


def agrees_when_written(pattern: str, replacement: Replacement) -> Check:
    """Check that Dovecot has mailraft's outcome for an equivalent script."""

    def check(mismatch: Mismatch, run: Runner) -> bool:
        pair = run(_rewrite(mismatch.case, pattern, replacement))
        return pair.mailraft == pair.dovecot == mismatch.mailraft

    return check


def either(*checks: Check) -> Check:
    """Check that one of several experiments succeeds."""
    return lambda m, run: any(check(m, run) for check in checks)


def _replace_message(case: Case, raw: bytes) -> Case:
    return replace(case, sample=Sample(case.sample.name, raw))


def dovecot_sorts_punctuation_first(mismatch: Mismatch, run: Runner) -> bool:
    """Replace the characters between "Z" and "a" with one that precedes all letters."""
    case = _rewrite(mismatch.case, _STRING, lambda m: re.sub(r"[][^_`]|\\\\", "@", m[0]))
    case = _replace_message(case, re.sub(rb"[][^_`\\]", b"@", case.sample.raw))
    return run(case).mailraft == mismatch.dovecot


def dovecot_sees_empty_parameter(mismatch: Mismatch, run: Runner) -> bool:
    """Give the parameter an empty value in the fields that have only other parameters."""
    name = re.findall(r':param "(.*?)"', mismatch.case.commands)[0].encode()

    def extend(field: re.Match[bytes]) -> bytes:
        has_it = re.search(rb";\s*%b[*=]" % re.escape(name), field[0], re.IGNORECASE)
        return (
            field[0]
            if has_it or b";" not in field[0]
            else b'%b; %b=""' % (field[0].rstrip(b"; "), name)
        )

    raw = substitute(rb"^content-(?:[^\r]|\r\n[ \t])*", extend)(mismatch.case.sample.raw)
    return run(_replace_message(mismatch.case, raw)).mailraft == mismatch.dovecot


def agrees_after(repair: Callable[[bytes], bytes], *, same_outcome: bool = True) -> Check:
    """Check that both agree on a repaired message, by default with mailraft's original outcome."""

    def check(mismatch: Mismatch, run: Runner) -> bool:
        sample = mismatch.case.sample
        if (raw := repair(sample.raw)) == sample.raw:
            return False
        repaired = run(_replace_message(mismatch.case, raw))
        return not repaired.differs and (repaired.mailraft == mismatch.mailraft or not same_outcome)

    return check


def substitute(
    pattern: bytes, replacement: bytes | Callable[[re.Match[bytes]], bytes]
) -> Callable[[bytes], bytes]:
    """Return a repair that replaces a pattern in a message, ignoring letter case."""
    return lambda raw: re.sub(pattern, replacement, raw, flags=re.IGNORECASE | re.MULTILINE)


def replace_leading_text(raw: bytes) -> bytes:
    """Replace the lines before the first header field with a valid field."""
    return re.sub(rb"\A(?:(?![!-9;-~]+:|\r\n).*\n)+", b"X-First: 1\r\n", raw)


def add_empty_line(raw: bytes) -> bytes:
    """Turn a message that has no empty line into a header that ends with one."""
    return raw if b"\r\n\r\n" in raw else replace_leading_text(raw) + b"\r\n"


def has_one_command(case: Case) -> bool:
    """Return whether a case has a single command besides its include commands."""
    statements = (*case.statements, *case.included)
    return sum(not statement.text.startswith("include") for statement in statements) == 1


def agrees_without_futile_deletion(mismatch: Mismatch, run: Runner) -> bool:
    """Remove a deleteheader command that has no effect in mailraft."""

    def remove(position: int) -> Case:
        positions = itertools.count()
        return _rewrite(
            mismatch.case,
            f"(?=delete){EDIT}",
            lambda m: "" if next(positions) == position else m[0],
        )

    pairs = map(run, map(remove, range(mismatch.case.commands.count("deleteheader"))))
    return any(pair.mailraft == pair.dovecot == mismatch.mailraft for pair in pairs)


def dovecot_parses_edited_header(mismatch: Mismatch, run: Runner) -> bool:
    """Remove the first MIME field of that name from the message before the script runs."""
    name = re.findall(r'(?i)deleteheader[^;]*?"(content-[\w-]+)"', mismatch.case.commands)[0]
    raw = re.sub(rb"(?im)^(%b):" % name.encode(), rb"X-\1:", mismatch.case.sample.raw, count=1)
    return run(_replace_message(mismatch.case, raw)).mailraft == mismatch.dovecot


def agrees_without_inclusion(mismatch: Mismatch, run: Runner) -> bool:
    """Replace each include command with the included commands."""
    commands = re.sub(r"(?m)^include .*", "", mismatch.case.commands)
    pair = run(replace(mismatch.case, statements=(Statement(commands),), included=()))
    return bool(mismatch.case.included) and pair.mailraft == pair.dovecot == mismatch.mailraft


def dovecot_uses_first_score(mismatch: Mismatch, run: Runner) -> bool:
    """Leave only the first field of the scanner before each test."""

    def delete_other_fields(test: re.Match[str]) -> str:
        name = site.SPAM_FIELD if test[1] == "spam" else site.VIRUS_FIELD
        return f'deleteheader :index 2 "{name}"; ' * 4 + test[0]

    case = _rewrite(mismatch.case, r"^if (spam|virus)test", delete_other_fields)
    return run(case).mailraft == mismatch.dovecot


def dovecot_cuts_by_bytes(mismatch: Mismatch, _run: Runner) -> bool:
    """Check that each text of Dovecot has as many bytes as mailraft's may have characters."""
    limit = int(re.findall(r":first (\d+)", mismatch.case.commands)[-1])
    ours, theirs = (
        [ast.literal_eval(action[9:])[3] for action in outcome.actions if action[:9] == "vacation "]
        for outcome in (mismatch.mailraft, mismatch.dovecot)
    )
    remainder = "".join(theirs)
    # The script encloses each text in square brackets, which the text itself may also contain.
    for text in re.findall(rf"(?s)\[(.{{{limit}}}|.*?)\](?=\[|$)", "".join(ours)):
        expected = f"[{text.encode()[:limit].decode(errors='replace')}]"
        if not remainder.startswith(expected):
            return False
        remainder = remainder.removeprefix(expected)
    return bool(ours) and not remainder


def involves_binary_content(mismatch: Mismatch, _run: Runner) -> bool:
    """Check that the only command reads a message that has a binary part."""
    case = mismatch.case
    if "extracttext" in case.commands and "[\ufffd" not in str(mismatch.dovecot.actions):
        return False
    return has_one_command(case) and malformed.has_binary_part(case.sample)


def tests_field(is_malformed: Callable[[str, bytes], bool]) -> Check:
    """Check that the script names a header field that is malformed in this way."""

    def check(mismatch: Mismatch, _run: Runner) -> bool:
        if not has_one_command(mismatch.case):
            return False
        commands = mismatch.case.commands.lower()
        # Python's parser ends the header at a field that has white space before its colon.
        raw = substitute(rb"^([\w-]+)[ \t]+:", rb"\1:")(mismatch.case.sample.raw)
        parts = Sample("", raw).parts[: None if ":mime" in commands else 1]
        return any(
            f'"{name.lower()}"' in commands
            and is_malformed(name.lower(), value.encode("utf-8", "surrogateescape"))
            for part in parts
            for name, value in part.raw_items()
        )

    return check


def tests_invalid_address_after_edit(mismatch: Mismatch, run: Runner) -> bool:
    """Check that the script only tests an invalid address, and agrees without its deletions."""
    statements = tuple(s for s in mismatch.case.statements if not s.text.startswith("deleteheader"))
    pair = run(replace(mismatch.case, statements=statements))
    agrees = pair.mailraft == pair.dovecot == mismatch.mailraft
    return agrees and tests_field(malformed.has_invalid_address)(pair, run)
