"""The known differences between mailraft's Sieve and Pigeonhole 0.5, each with its reason.

A difference is recognized in a case that has been reduced to the fewest commands. Where possible,
the recognition is an experiment: it removes the supposed cause and checks the result.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace

from tests.compat.sieve import malformed
from tests.compat.sieve.experiments import (
    EDIT,
    Check,
    Mismatch,
    Runner,
    add_empty_line,
    agrees_after,
    agrees_when_written,
    agrees_without,
    agrees_without_futile_deletion,
    agrees_without_inclusion,
    dovecot_cuts_by_bytes,
    dovecot_ignores,
    dovecot_parses_edited_header,
    dovecot_sees_empty_parameter,
    dovecot_sorts_punctuation_first,
    dovecot_uses_first_score,
    either,
    has_one_command,
    involves_binary_content,
    replace_leading_text,
    substitute,
    tests_field,
    tests_invalid_address_after_edit,
)
from tests.compat.sieve.outcome import CRASH


@dataclass(frozen=True)
class Difference:
    """A class of mismatches. `commands` is a regex that the reduced script must contain."""

    name: str
    reason: str
    commands: str
    check: Check


_MIME = r"\bbody\b|:mime|foreverypart"
_OTHER_PARAMETER = r'(?i):param "[\w-]+"(?=(?: :\w+(?: "[^"]*")??)* "(?!content-type|content-disp))'
_STRING_TEST = r'\bstring (?=:)(?!:\w+ (?:"\w+" )?:comparator|:comparator)'
_REPEATED_TAG = r"(:\w+) \1\b"
_INVALID_KEY = rb"^(subject(?=:[ \t]*\r$)|message-id(?!:\s*<[\w.$%+=-]+@[\w.-]+>)):[^\r]*"
_EMPTY_NAME = r'deleteheader(?: +:\w+(?: \d| "i;[\w-]+")?)* +"" *;'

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
        dovecot_ignores(_REPEATED_TAG, r"\1"),
    ),
    Difference(
        "empty field name",
        "Pigeonhole accepts it in deleteheader. RFC 5293 section 5 requires an error.",
        _EMPTY_NAME,
        dovecot_ignores(_EMPTY_NAME),
    ),
    Difference(
        "lost tag of fileinto",
        "Pigeonhole 0.5 loses :specialuse after two other tags, and :create in a repeated action.",
        ":specialuse|:create",
        either(
            agrees_when_written(r'fileinto ([^;]*) (:specialuse "[^"]*")', r"fileinto \2 \1"),
            agrees_when_written(r'(fileinto :copy) +("m\d+")', r"\1 :create \2"),
        ),
    ),
)
DIFFERENCES = (
    *_STATUS_DIFFERENCES,
    Difference(
        "default comparator of string",
        "Before version 2.4, Pigeonhole uses i;octet. RFC 5228 section 2.7.3 has i;ascii-casemap.",
        _STRING_TEST,
        dovecot_ignores(_STRING_TEST, 'string :comparator "i;octet" '),
    ),
    Difference(
        "date with :index",
        "Pigeonhole 0.5 ignores the index and uses the first field. RFC 5260 section 6 does not.",
        r"\bdate :index",
        dovecot_ignores(r"\bdate :index \d( :last)?", "date"),
    ),
    Difference(
        "body after a header edit",
        "After an edit, Pigeonhole 0.5 can miss text in the body.",
        r"(?s)(add|delete)header.*\bbody\b",
        agrees_without(EDIT),
    ),
    Difference(
        "duplicate after a header edit",
        "Pigeonhole reads the key from the unedited header. RFC 5293 section 7 requires the edits.",
        r"(?s)(add|delete)header.*\bduplicate\b",
        dovecot_ignores(EDIT),
    ),
    Difference(
        "duplicate with an invalid field",
        "Only Pigeonhole tracks an empty field, and only mailraft a malformed Message-ID.",
        r"\bduplicate\b",
        agrees_after(substitute(_INVALID_KEY, rb"\1: <id@example.org>"), same_outcome=False),
    ),
    Difference(
        "Content-Length after a header edit",
        "Pigeonhole removes this field when it edits a header. mailraft changes no other field.",
        "(add|delete)header",
        agrees_after(
            substitute(rb"^content-lengt(h[ \t]*:)", rb"Content-Widt\1"), same_outcome=False
        ),
    ),
    Difference(
        "an action with and without :copy",
        "Pigeonhole merges the two and keeps the message. By RFC 3894, the keep is cancelled.",
        r"(?s)(fileinto|redirect).*\1",
        dovecot_ignores(r"(fileinto|redirect)(?![^;]*:copy)", r"\1 :copy"),
    ),
    Difference(
        "keep after fileinto and a header edit",
        "Pigeonhole stores the header of the keep in the INBOX, and mailraft that of the first "
        "action. RFC 5293 section 7 allows both.",
        r'(?s)fileinto[^;]*"INBOX".*(add|delete)header.*keep',
        agrees_when_written(r"\bkeep\b([^;]*);", r'fileinto\1 "INBOX";'),
    ),
    Difference(
        "keyword in two letter cases",
        "When Dovecot stores such a list of flags in a Maildir, it loses the keywords that follow.",
        "work Work|Work work",
        agrees_when_written("work Work|Work work", "work"),
    ),
    Difference(
        "several fields of a scanner",
        "Pigeonhole uses the first. mailraft uses the highest result, which a sender cannot lower.",
        "(spam|virus)test",
        dovecot_uses_first_score,
    ),
    Difference(
        "repeated spamtest or virustest",
        "Pigeonhole caches the first result. It misses later edits, and the cache is invalid after "
        "the end of the included script that filled it.",
        r"(?s)(spam|virus)test.*\1test",
        either(agrees_without_inclusion, dovecot_ignores(EDIT)),
    ),
    Difference(
        "order of punctuation and letters",
        "Pigeonhole compares letters in lower case. RFC 4790 section 9.2 uses upper case.",
        ':value "[gl]',
        dovecot_sorts_punctuation_first,
    ),
    Difference(
        "missing MIME parameter",
        "Pigeonhole treats it as an empty string, and mailraft as no value.",
        ":param",
        dovecot_sees_empty_parameter,
    ),
    Difference(
        "parameter of another field",
        "Pigeonhole finds parameters only in Content-Type and Content-Disposition. It treats other "
        "fields as an empty string, as both do for :type.",
        _OTHER_PARAMETER,
        dovecot_ignores(_OTHER_PARAMETER, ":type"),
    ),
    Difference(
        "deletion of the last field",
        "Tests in Pigeonhole 0.5 still see the last field of the header after it was deleted.",
        "deleteheader",
        agrees_after(lambda raw: raw.replace(b"\r\n\r\n", b"\r\nX-Last: 1\r\n\r\n", 1)),
    ),
    Difference(
        "deletion of a MIME field",
        "Pigeonhole then parses the body differently. In mailraft, edits never change the parts.",
        r'(?i)deleteheader[^;]*?"content-[\w-]+"',
        dovecot_parses_edited_header,
    ),
    Difference(
        "deletion of a missing field",
        "If deleteheader finds nothing, Pigeonhole 0.5 loses MIME parts or edits too early.",
        r"(?s)deleteheader.*((add|delete)header|:mime|foreverypart)",
        agrees_without_futile_deletion,
    ),
    Difference(
        "MIME test after a header edit",
        "Pigeonhole 0.5 does not see the edit if it has already parsed the MIME parts.",
        r"(?s)(:mime|foreverypart).*(add|delete)header.*:mime",
        dovecot_ignores(EDIT),
    ),
    Difference(
        "descendants of a nested part",
        "From the last child of a nested multipart, Pigeonhole 0.5 continues with the next part.",
        r"foreverypart.*(:anychild|foreverypart)",
        lambda m, _run: has_one_command(m.case) and m.case.sample.has_part_after_container,
    ),
    Difference(
        "white space around a value",
        "Pigeonhole keeps it if the value starts on a continuation line, and in MIME parts if it "
        "ends the last encoded word. RFC 5228 section 5.7 ignores it.",
        "header|address",
        either(
            agrees_after(substitute(rb"^([\w-]+:[ \t]*)\r\n(?=[ \t])", rb"\1")),
            agrees_after(substitute(rb"(?:_|=20)+(\?=\r\n)(?![ \t])", rb"\1")),
        ),
    ),
    Difference(
        "letter case of a MIME type",
        "mailraft converts the type to lower case, because its case has no meaning.",
        ":type|:subtype|:contenttype",
        agrees_after(
            substitute(rb"^content-(type|disposition):[^;]*?(;|\r$)", lambda m: m[0].lower())
        ),
    ),
    Difference(
        "extracttext :first",
        "Pigeonhole counts bytes. RFC 5703 section 7 counts characters.",
        "extracttext.* :first",
        dovecot_cuts_by_bytes,
    ),
    Difference(
        "text of HTML",
        "The conversions differ, mostly in white space. RFC 5173 section 5.3 allows any.",
        r"\bbody (?!:raw|:content)",
        agrees_after(substitute(rb"text/html", b"text/plain"), same_outcome=False),
    ),
    Difference(
        "MIME part without a header",
        "Pigeonhole 0.5 loses the header fields of the parts that follow it.",
        ":mime",
        either(
            agrees_after(substitute(rb"^(--.*\r\n)\r\n", rb"\1X-Part: 1\r\n\r\n")),
            agrees_after(substitute(rb"^(--.*\r\n)(?=\1)", rb"\1X-Part: 1\r\n\r\n")),
        ),
    ),
    Difference(
        "carriage return without a line feed",
        "The parsers recover differently from it, and Dovecot changes it in a stored message.",
        "",
        agrees_after(substitute(rb"\r(?!\n)", b"\r\n"), same_outcome=False),
    ),
    Difference(
        "text before the first header field",
        "Dovecot treats it as a part of the header. mailraft skips it or starts the body there.",
        "",
        agrees_after(replace_leading_text, same_outcome=False),
    ),
    Difference(
        "header without an empty line",
        "Pigeonhole 0.5 appends a new last field to the line of the previous field.",
        "addheader :last",
        agrees_after(add_empty_line, same_outcome=False),
    ),
    Difference(
        "empty body",
        "Pigeonhole treats it as missing. By RFC 5173 section 4, a body is missing only if no "
        "empty line follows the header.",
        r"\bbody :raw",
        agrees_after(substitute(rb"\A((?:.+\r\n)+\r\n)\Z", rb"\1text\r\n")),
    ),
    Difference(
        "NUL in an edited header",
        "After an edit, Pigeonhole 0.5 can miss the text after a NUL in a field.",
        "(add|delete)header",
        agrees_after(substitute(b"\0", b"")),
    ),
    Difference(
        "deeply nested parts",
        "mailraft parses only 32 levels of MIME parts.",
        _MIME,
        lambda m, _run: has_one_command(m.case) and malformed.measure_depth(m.case.sample) > 32,
    ),
    Difference(
        "invalid text in a header field",
        "For invalid UTF-8 and damaged encoded words, mailraft guesses the text as in IMAP.",
        "header|address",
        tests_field(malformed.has_invalid_text),
    ),
    Difference(
        "invalid text in the body",
        "If a part is not valid text in its charset, mailraft guesses the text as in IMAP.",
        r"\bbody\b|extracttext",
        lambda m, _run: (
            has_one_command(m.case)
            and malformed.has_invalid_body_text(m.case.sample, ":raw" in m.case.commands)
        ),
    ),
    Difference(
        "binary content",
        "mailraft decodes it as text of a guessed charset. Pigeonhole's patterns end at a NUL, and "
        "an incomplete character at its end moves into the next part.",
        r'body :content "(?!text)|extracttext',
        involves_binary_content,
    ),
    Difference(
        "invalid address",
        "The parsers recover different addresses from a malformed field.",
        r"\baddress\b",
        tests_field(malformed.has_invalid_address),
    ),
    Difference(
        "invalid address after a deletion",
        "After deleteheader, Pigeonhole 0.5 includes the line ending in the text of the field.",
        r"(?s)deleteheader.*\baddress\b",
        tests_invalid_address_after_edit,
    ),
    Difference(
        "invalid date",
        "The parsers accept different nonstandard dates.",
        r"\bdate\b",
        tests_field(malformed.has_invalid_date),
    ),
    Difference(
        "invalid message structure",
        "The parsers recover differently from invalid header lines, MIME fields and boundaries.",
        _MIME,
        lambda m, _run: has_one_command(m.case) and malformed.has_invalid_structure(m.case.sample),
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
