"""The known differences between mailraft's Sieve and Pigeonhole 0.5, each with its reason.

A difference is recognized in a case that has been reduced to the fewest commands. Where possible,
the recognition is an experiment: it removes the supposed cause and checks the result.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Callable
from dataclasses import dataclass, replace

from tests.compat.sieve import malformed, site
from tests.compat.sieve.generator import Case, Statement
from tests.compat.sieve.outcome import COMPILE_ERROR, CRASH, Outcome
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


def _agrees_when_written(pattern: str, replacement: Replacement) -> Check:
    """Check that Dovecot has mailraft's outcome for an equivalent script."""

    def check(mismatch: Mismatch, run: Runner) -> bool:
        pair = run(_rewrite(mismatch.case, pattern, replacement))
        return pair.mailraft == pair.dovecot == mismatch.mailraft

    return check


def _either(*checks: Check) -> Check:
    return lambda m, run: any(check(m, run) for check in checks)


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


def _agrees_without_inclusion(mismatch: Mismatch, run: Runner) -> bool:
    """Replace each include command with the included commands."""
    commands = re.sub(r"(?m)^include .*", "", mismatch.case.commands)
    pair = run(replace(mismatch.case, statements=(Statement(commands),), included=()))
    return bool(mismatch.case.included) and pair.mailraft == pair.dovecot == mismatch.mailraft


def _dovecot_uses_first_score(mismatch: Mismatch, run: Runner) -> bool:
    """Leave only the first field of the scanner before each test."""

    def delete_other_fields(test: re.Match[str]) -> str:
        name = site.SPAM_FIELD if test[1] == "spam" else site.VIRUS_FIELD
        return f'deleteheader :index 2 "{name}"; ' * 4 + test[0]

    case = _rewrite(mismatch.case, r"^if (spam|virus)test", delete_other_fields)
    return run(case).mailraft == mismatch.dovecot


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
        # Python's parser ends the header at a field that has white space before its colon.
        raw = _substitute(rb"^([\w-]+)[ \t]+:", rb"\1:")(mismatch.case.sample.raw)
        parts = Sample("", raw).parts[: None if ":mime" in commands else 1]
        return any(
            f'"{name.lower()}"' in commands
            and is_malformed(name.lower(), value.encode("utf-8", "surrogateescape"))
            for part in parts
            for name, value in part.raw_items()
        )

    return check


def _tests_invalid_address_after_edit(mismatch: Mismatch, run: Runner) -> bool:
    """Check that the script only tests an invalid address, and agrees without its deletions."""
    statements = tuple(s for s in mismatch.case.statements if not s.text.startswith("deleteheader"))
    pair = run(replace(mismatch.case, statements=statements))
    agrees = pair.mailraft == pair.dovecot == mismatch.mailraft
    return agrees and _tests_field(malformed.has_invalid_address)(pair, run)


_MIME = r"\bbody\b|:mime|foreverypart"
_OTHER_PARAMETER = r'(?i):param "[\w-]+"(?=(?: :\w+(?: "[^"]*")??)* "(?!content-type|content-disp))'
_STRING_TEST = r'\bstring (?=:)(?!:\w+ (?:"\w+" )?:comparator|:comparator)'
_REPEATED_TAG = r"(:\w+) \1\b"
_INVALID_KEY = rb"^(subject(?=:[ \t]*\r$)|message-id(?!:\s*<[\w.$%+=-]+@[\w.-]+>)):[^\r]*"
_EMPTY_NAME = r'deleteheader(?: +:\w+(?: \d| "i;[\w-]+")?)* +"" *;'
_IHAVE = r'ihave (\[.*?\]|"[^"]*")'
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
    Difference(
        "empty field name",
        "Pigeonhole accepts it in deleteheader. RFC 5293 section 5 requires an error.",
        _EMPTY_NAME,
        _dovecot_ignores(_EMPTY_NAME),
    ),
    Difference(
        "error after a true ihave",
        "Pigeonhole validates the later branches. mailraft skips them, as both do after true.",
        r"\bihave .*\bels",
        lambda m, run: (
            m.dovecot.status == COMPILE_ERROR
            and _dovecot_ignores(_IHAVE, "size :over 1")(m, run)
            and _agrees_when_written(_IHAVE, "true")(m, run)
        ),
    ),
    Difference(
        "lost tag of fileinto",
        "Pigeonhole 0.5 loses :specialuse after two other tags, and :create in a repeated action.",
        ":specialuse|:create",
        _either(
            _agrees_when_written(r'fileinto ([^;]*) (:specialuse "[^"]*")', r"fileinto \2 \1"),
            _agrees_when_written(r'(fileinto :copy) +("m\d+")', r"\1 :create \2"),
        ),
    ),
)
DIFFERENCES = (
    *_STATUS_DIFFERENCES,
    Difference(
        "default comparator of string",
        "Before version 2.4, Pigeonhole uses i;octet. RFC 5228 section 2.7.3 has i;ascii-casemap.",
        _STRING_TEST,
        _dovecot_ignores(_STRING_TEST, 'string :comparator "i;octet" '),
    ),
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
        r"(?s)(add|delete)header.*\bduplicate\b",
        _dovecot_ignores(_EDIT),
    ),
    Difference(
        "duplicate with an invalid field",
        "Only Pigeonhole tracks an empty field, and only mailraft a malformed Message-ID.",
        r"\bduplicate\b",
        _agrees_after(_substitute(_INVALID_KEY, rb"\1: <id@example.org>"), same_outcome=False),
    ),
    Difference(
        "Content-Length after a header edit",
        "Pigeonhole removes this field when it edits a header. mailraft changes no other field.",
        "(add|delete)header",
        _agrees_after(
            _substitute(rb"^content-lengt(h[ \t]*:)", rb"Content-Widt\1"), same_outcome=False
        ),
    ),
    Difference(
        "an action with and without :copy",
        "Pigeonhole merges the two and keeps the message. By RFC 3894, the keep is cancelled.",
        r"(?s)(fileinto|redirect).*\1",
        _dovecot_ignores(r"(fileinto|redirect)(?![^;]*:copy)", r"\1 :copy"),
    ),
    Difference(
        "keep after fileinto and a header edit",
        "Pigeonhole stores the header of the keep in the INBOX, and mailraft that of the first "
        "action. RFC 5293 section 7 allows both.",
        r'(?s)fileinto[^;]*"INBOX".*(add|delete)header.*keep',
        _agrees_when_written(r"\bkeep\b([^;]*);", r'fileinto\1 "INBOX";'),
    ),
    Difference(
        "keyword in two letter cases",
        "When Dovecot stores such a list of flags in a Maildir, it loses the keywords that follow.",
        "work Work|Work work",
        _agrees_when_written("work Work|Work work", "work"),
    ),
    Difference(
        "several fields of a scanner",
        "Pigeonhole uses the first. mailraft uses the highest result, which a sender cannot lower.",
        "(spam|virus)test",
        _dovecot_uses_first_score,
    ),
    Difference(
        "repeated spamtest or virustest",
        "Pigeonhole caches the first result. It misses later edits, and the cache is invalid after "
        "the end of the included script that filled it.",
        r"(?s)(spam|virus)test.*\1test",
        _either(_agrees_without_inclusion, _dovecot_ignores(_EDIT)),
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
        "parameter of another field",
        "Pigeonhole finds parameters only in Content-Type and Content-Disposition. It treats other "
        "fields as an empty string, as both do for :type.",
        _OTHER_PARAMETER,
        _dovecot_ignores(_OTHER_PARAMETER, ":type"),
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
        "white space around a value",
        "Pigeonhole keeps it if the value starts on a continuation line, and in MIME parts if it "
        "ends the last encoded word. RFC 5228 section 5.7 ignores it.",
        "header|address",
        _either(
            _agrees_after(_substitute(rb"^([\w-]+:)[ \t]*\r\n[ \t]+", rb"\1 ")),
            _agrees_after(_substitute(rb"(?:_|=20)+(\?=\r\n)(?![ \t])", rb"\1")),
        ),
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
        "text before the first header field",
        "Dovecot treats it as a part of the header. mailraft skips it or starts the body there.",
        "",
        _agrees_after(
            _substitute(rb"\A(?:(?![!-9;-~]+:|\r\n).*\n)+", b"X-First: 1\r\n"), same_outcome=False
        ),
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
        "invalid address after a deletion",
        "After deleteheader, Pigeonhole 0.5 includes the line ending in the text of the field.",
        r"(?s)deleteheader.*\baddress\b",
        _tests_invalid_address_after_edit,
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
    if mismatch.case.execute:
        # An experiment can also change the stored header, so it is repeated on the actions alone.
        actions = run(replace(mismatch.case, execute=False))
        return find_difference(actions, run) if actions.differs else None
    return None
