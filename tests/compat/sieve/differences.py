"""The known differences between mailraft's Sieve and Pigeonhole 0.5, each with its reason.

A difference is recognized in a case that has been reduced to the fewest commands. Where possible,
the recognition is an experiment: it removes the supposed cause and checks the result.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Callable
from dataclasses import dataclass, replace

from tests.compat.sieve import malformed
from tests.compat.sieve.generator import Case, Statement
from tests.compat.sieve.outcome import CRASH, Outcome
from tests.compat.sieve.samples import Sample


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


@dataclass(frozen=True)
class Difference:
    """A class of mismatches. `commands` is a regex that the reduced script must contain."""

    name: str
    reason: str
    commands: str
    check: Check


def _rewrite(case: Case, pattern: str, replacement: Replacement) -> Case:
    def apply(statements: tuple[Statement, ...]) -> tuple[Statement, ...]:
        return tuple(Statement(re.sub(pattern, replacement, each.text)) for each in statements)

    return replace(case, statements=apply(case.statements), included=apply(case.included))


def _dovecot_ignores(pattern: str, replacement: Replacement = "") -> Check:
    """Check that Dovecot has done what mailraft does for the script without this text."""
    return lambda m, run: run(_rewrite(m.case, pattern, replacement)).mailraft == m.dovecot


def _agrees_without(pattern: str) -> Check:
    """Check that both agree once the script lacks this text."""
    return lambda m, run: not run(_rewrite(m.case, pattern, "")).differs


def _replace_message(case: Case, raw: bytes) -> Case:
    return replace(case, sample=Sample(case.sample.name, raw))


def _dovecot_sorts_punctuation_first(mismatch: Mismatch, run: Runner) -> bool:
    """Replace the characters between "Z" and "a" with one that precedes all letters."""
    case = _rewrite(mismatch.case, _STRING, lambda m: re.sub(r"[][^_`]|\\\\", "@", m[0]))
    case = _replace_message(case, re.sub(rb"[][^_`\\]", b"@", case.sample.raw))
    return run(case).mailraft == mismatch.dovecot


def _dovecot_sees_empty_parameter(mismatch: Mismatch, run: Runner) -> bool:
    """Give the parameter an empty value in the fields that have only other parameters."""
    name = re.findall(r':param "(.*?)"', mismatch.case.commands)[0].encode()

    def extend(field: re.Match[bytes]) -> bytes:
        has_it = re.search(rb";\s*%b[*=]" % re.escape(name), field[0], re.IGNORECASE)
        return (
            field[0]
            if has_it or b";" not in field[0]
            else b'%b; %b=""' % (field[0].rstrip(b"; "), name)
        )

    raw = _substitute(rb"^content-(?:[^\r]|\r\n[ \t])*", extend)(mismatch.case.sample.raw)
    return run(_replace_message(mismatch.case, raw)).mailraft == mismatch.dovecot


def _agrees_after(repair: Callable[[bytes], bytes], *, same_outcome: bool = True) -> Check:
    """Check that both agree on a repaired message, by default with mailraft's original outcome."""

    def check(mismatch: Mismatch, run: Runner) -> bool:
        sample = mismatch.case.sample
        if (raw := repair(sample.raw)) == sample.raw:
            return False
        repaired = run(_replace_message(mismatch.case, raw))
        return not repaired.differs and (repaired.mailraft == mismatch.mailraft or not same_outcome)

    return check


def _substitute(
    pattern: bytes, replacement: bytes | Callable[[re.Match[bytes]], bytes]
) -> Callable[[bytes], bytes]:
    return lambda raw: re.sub(pattern, replacement, raw, flags=re.IGNORECASE | re.MULTILINE)


def _has_one_command(case: Case) -> bool:
    statements = (*case.statements, *case.included)
    return sum(not statement.text.startswith("include") for statement in statements) == 1


def _agrees_without_futile_deletion(mismatch: Mismatch, run: Runner) -> bool:
    """Remove a deleteheader command that has no effect in mailraft."""
    deletions = [edit for edit in re.findall(_EDIT, mismatch.case.commands) if edit[0] == "d"]
    pairs = (run(_rewrite(mismatch.case, re.escape(deletion), "")) for deletion in deletions)
    return any(pair.mailraft == pair.dovecot == mismatch.mailraft for pair in pairs)


def _dovecot_parses_edited_header(mismatch: Mismatch, run: Runner) -> bool:
    """Remove the first MIME field of that name from the message before the script runs."""
    name = re.findall(r'(?i)deleteheader[^;]*?"(content-[\w-]+)"', mismatch.case.commands)[0]
    raw = re.sub(rb"(?im)^(%b):" % name.encode(), rb"X-\1:", mismatch.case.sample.raw, count=1)
    return run(_replace_message(mismatch.case, raw)).mailraft == mismatch.dovecot


def _dovecot_cuts_by_bytes(mismatch: Mismatch, _run: Runner) -> bool:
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


def _involves_binary_content(mismatch: Mismatch, _run: Runner) -> bool:
    case = mismatch.case
    if "extracttext" in case.commands and "[\ufffd" not in str(mismatch.dovecot.actions):
        return False
    return _has_one_command(case) and malformed.has_binary_part(case.sample)


def _tests_field(is_malformed: Callable[[str, bytes], bool]) -> Check:
    """Check that the script names a header field that is malformed in this way."""

    def check(mismatch: Mismatch, _run: Runner) -> bool:
        if not _has_one_command(mismatch.case):
            return False
        commands = mismatch.case.commands.lower()
        parts = mismatch.case.sample.parts[: None if ":mime" in commands else 1]
        return any(
            f'"{name.lower()}"' in commands
            and is_malformed(name.lower(), value.encode("utf-8", "surrogateescape"))
            for part in parts
            for name, value in part.raw_items()
        )

    return check


_MIME = r"\bbody\b|:mime|foreverypart"
_REPEATED_TAG = r"(:\w+) \1\b"
_STRING = r'"(?:[^"\\]|\\.)*"'
_EDIT = rf'(?:add|delete)header (?:{_STRING}|[^";])*;'

# Only these can explain that one implementation fails and the other does not.
_STATUS_DIFFERENCES = (
    Difference(
        "Pigeonhole crashes",
        "It aborts or reports a corrupt binary for some uses of editheader and of nested loops.",
        "header|foreverypart",
        lambda m, _run: m.dovecot.status == CRASH,
    ),
    Difference(
        "repeated tag",
        "Pigeonhole accepts some tags twice in one command, and mailraft refuses the script.",
        _REPEATED_TAG,
        _dovecot_ignores(_REPEATED_TAG, r"\1"),
    ),
)
DIFFERENCES = (
    *_STATUS_DIFFERENCES,
    Difference(
        "date with :index",
        "Pigeonhole 0.5 ignores the index and uses the first field. RFC 5260 section 6 does not.",
        r"\bdate :index",
        _dovecot_ignores(r"\bdate :index \d( :last)?", "date"),
    ),
    Difference(
        "body after a header edit",
        "After an edit, Pigeonhole 0.5 can miss text in the body.",
        r"(?s)(add|delete)header.*\bbody\b",
        _agrees_without(_EDIT),
    ),
    Difference(
        "duplicate after a header edit",
        "Pigeonhole reads the key from the unedited header. RFC 5293 section 7 requires the edits.",
        r"(?s)(add|delete)header.*duplicate[^{]* :header",
        _dovecot_ignores(_EDIT),
    ),
    Difference(
        "an action with and without :copy",
        "Pigeonhole merges the two and keeps the message. By RFC 3894, the keep is cancelled.",
        r"(?s)(fileinto|redirect).*\1",
        _dovecot_ignores(r"(fileinto|redirect)(?![^;]*:copy)", r"\1 :copy"),
    ),
    Difference(
        "order of punctuation and letters",
        "Pigeonhole compares letters in lower case. RFC 4790 section 9.2 uses upper case.",
        ':value "[gl]',
        _dovecot_sorts_punctuation_first,
    ),
    Difference(
        "missing MIME parameter",
        "Pigeonhole treats it as an empty string, and mailraft as no value.",
        ":param",
        _dovecot_sees_empty_parameter,
    ),
    Difference(
        "deletion of the last field",
        "Tests in Pigeonhole 0.5 still see the last field of the header after it was deleted.",
        "deleteheader",
        _agrees_after(lambda raw: raw.replace(b"\r\n\r\n", b"\r\nX-Last: 1\r\n\r\n", 1)),
    ),
    Difference(
        "deletion of a MIME field",
        "Pigeonhole then parses the body differently. In mailraft, edits never change the parts.",
        r'(?i)deleteheader[^;]*?"content-[\w-]+"',
        _dovecot_parses_edited_header,
    ),
    Difference(
        "deletion of a missing field",
        "If deleteheader finds nothing, Pigeonhole 0.5 loses MIME parts or edits too early.",
        r"(?s)deleteheader.*((add|delete)header|:mime|foreverypart)",
        _agrees_without_futile_deletion,
    ),
    Difference(
        "MIME test after a header edit",
        "Pigeonhole 0.5 does not see the edit if it has already parsed the MIME parts.",
        r"(?s)(:mime|foreverypart).*(add|delete)header.*:mime",
        _dovecot_ignores(_EDIT),
    ),
    Difference(
        "descendants of a nested part",
        "From the last child of a nested multipart, Pigeonhole 0.5 continues with the next part.",
        r"foreverypart.*(:anychild|foreverypart)",
        lambda m, _run: _has_one_command(m.case) and m.case.sample.has_part_after_container,
    ),
    Difference(
        "white space before a value",
        "Pigeonhole keeps it if the value starts on a continuation line. RFC 5228 section 5.7 "
        "ignores it.",
        "header|address",
        _agrees_after(_substitute(rb"^([\w-]+:)[ \t]*\r\n[ \t]+", rb"\1 ")),
    ),
    Difference(
        "letter case of a MIME type",
        "mailraft converts the type to lower case, because its case has no meaning.",
        ":type|:subtype|:contenttype",
        _agrees_after(
            _substitute(rb"^content-(type|disposition):[^;]*?(;|\r$)", lambda m: m[0].lower())
        ),
    ),
    Difference(
        "extracttext :first",
        "Pigeonhole counts bytes. RFC 5703 section 7 counts characters.",
        "extracttext.* :first",
        _dovecot_cuts_by_bytes,
    ),
    Difference(
        "text of HTML",
        "The conversions differ, mostly in white space. RFC 5173 section 5.3 allows any.",
        r"\bbody (?!:raw|:content)",
        _agrees_after(_substitute(rb"text/html", b"text/plain"), same_outcome=False),
    ),
    Difference(
        "MIME part without a header",
        "Pigeonhole 0.5 loses the header fields of the parts that follow it.",
        ":mime",
        _agrees_after(_substitute(rb"^(--.*\r\n)\r\n", rb"\1X-Part: 1\r\n\r\n")),
    ),
    Difference(
        "carriage return without a line feed",
        "The parsers recover differently from it, and Dovecot changes it in a stored message.",
        "",
        _agrees_after(_substitute(rb"\r(?!\n)", b"\r\n"), same_outcome=False),
    ),
    Difference(
        "NUL in an edited header",
        "After an edit, Pigeonhole 0.5 can miss the text after a NUL in a field.",
        "(add|delete)header",
        _agrees_after(_substitute(b"\0", b"")),
    ),
    Difference(
        "deeply nested parts",
        "mailraft parses only 32 levels of MIME parts.",
        _MIME,
        lambda m, _run: _has_one_command(m.case) and malformed.measure_depth(m.case.sample) > 32,
    ),
    Difference(
        "invalid text in a header field",
        "For invalid UTF-8 and damaged encoded words, mailraft guesses the text as in IMAP.",
        "header|address",
        _tests_field(malformed.has_invalid_text),
    ),
    Difference(
        "invalid text in the body",
        "If a part is not valid text in its charset, mailraft guesses the text as in IMAP.",
        r"\bbody\b|extracttext",
        lambda m, _run: (
            _has_one_command(m.case)
            and malformed.has_invalid_body_text(m.case.sample, ":raw" in m.case.commands)
        ),
    ),
    Difference(
        "binary content",
        "mailraft decodes it as text of a guessed charset. Pigeonhole's patterns end at a NUL, and "
        "an incomplete character at its end moves into the next part.",
        r'body :content "(?!text)|extracttext',
        _involves_binary_content,
    ),
    Difference(
        "invalid address",
        "The parsers recover different addresses from a malformed field.",
        r"\baddress\b",
        _tests_field(malformed.has_invalid_address),
    ),
    Difference(
        "invalid date",
        "The parsers accept different nonstandard dates.",
        r"\bdate\b",
        _tests_field(malformed.has_invalid_date),
    ),
    Difference(
        "invalid message structure",
        "The parsers recover differently from invalid header lines, MIME fields and boundaries.",
        _MIME,
        lambda m, _run: _has_one_command(m.case) and malformed.has_invalid_structure(m.case.sample),
    ),
)


def find_difference(mismatch: Mismatch, run: Runner) -> Difference | None:
    """Return the known difference that explains a reduced mismatch, if there is one."""
    has_same_status = mismatch.dovecot.status == mismatch.mailraft.status
    for difference in DIFFERENCES if has_same_status else _STATUS_DIFFERENCES:
        if re.search(difference.commands, mismatch.case.commands) and difference.check(
            mismatch, run
        ):
            return difference
    return None
