"""A seeded generator of IMAP commands."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from tests.compat.dovecot import messages

# Messages are stored only in these mailboxes, which are never deleted or renamed.
MAIL_MAILBOXES = ("INBOX", "Work", "Old")
_NAMES = ("a", "a/b", "a/b/c", "a/d", "e", "e/f", "A", "x y", "K&APw-che", "INBOX/sub", 'q\\"r')
_PATTERNS = ("*", "%", "%/%", "a*", "a/%", "*b", "%/b/%", "inbox", "InB*", "e", "*/*", "K&APw-%")
_SYSTEM_FLAGS = ("\\Seen", "\\Answered", "\\Flagged", "\\Deleted", "\\Draft")
_KEYWORDS = ("$Forwarded", "work", "$label1")
_STATUS_ITEMS = ("MESSAGES", "UIDNEXT", "UNSEEN", "SIZE", "UIDVALIDITY", "HIGHESTMODSEQ")
_FETCH_ITEMS = (
    *("FLAGS", "UID", "INTERNALDATE", "RFC822.SIZE", "ENVELOPE", "BODY", "BODYSTRUCTURE"),
    *("RFC822", "RFC822.HEADER", "RFC822.TEXT"),
)
_HEADER_SECTIONS = (
    *("HEADER", "TEXT", "HEADER.FIELDS (FROM X-LABEL)", "HEADER.FIELDS (MISSING)"),
    "HEADER.FIELDS.NOT (TO SUBJECT)",
)
_FLAG_KEYS = ("SEEN", "ANSWERED", "FLAGGED", "DELETED", "DRAFT")
# The RFCs do not define SENTBEFORE and its relatives for a message without a Date header.
_DATE_KEYS = tuple(
    prefix + key for prefix in ("", 'HEADER Date "" SENT') for key in ("BEFORE", "ON", "SINCE")
)
_FLAG_KEY = re.compile("|".join(_FLAG_KEYS))
_RANGE_KEY = re.compile(r"\b(?:SMALLER|LARGER|(?:SENT)?(?:BEFORE|SINCE))\b")
_ADDRESS_TEXTS = ("ann", "BOB@", "example.org", "Miller", "carol", "Dörte", "+tag")
_SORT_KEYS = ("ARRIVAL", "CC", "DATE", "FROM", "SIZE", "SUBJECT", "TO", "DISPLAYFROM", "DISPLAYTO")


@dataclass
class SessionState:
    """The state of an IMAP session that the command generator needs, taken from Dovecot's
    responses.
    """

    exists: int = 0
    appended: int = 0
    read_only: bool = False
    mailbox: str = ""


def format_literal(text: str) -> str:
    """Return the text as a non-synchronizing literal."""
    return f"{{{len(text.encode())}+}}\r\n{text}"


def is_merged_wrongly(key: str) -> bool:
    """Return whether Dovecot 2.3 may change the meaning of a search key when it simplifies it.

    Dovecot merges two size or date keys of the same name without regard to a negation, so that
    NOT (SMALLER 9 SMALLER 5) becomes NOT SMALLER 9. It also merges negated flag keys, and then
    skips the seen or deleted messages, so that OR UNSEEN UNFLAGGED misses unflagged messages. It
    moves a common key out of a negation, so that OR (A B) NOT (A C) misses messages without A.
    """
    if "NOT " in key and key.count("HEADER Date") > 1:
        return True
    ranges, flags = _RANGE_KEY.findall(key), set(_FLAG_KEY.findall(key))
    if "NOT " in key and len(ranges) > len(set(ranges)):
        return True
    return ("NOT " in key or "OR " in key) and len(flags) > 1 and bool(flags & {"SEEN", "DELETED"})


class CommandGenerator:
    """A generator of the random IMAP commands of one session."""

    def __init__(self, rng: Random, state: SessionState) -> None:
        self._rng, self._state = rng, state

    def make_prologue(self) -> list[str]:
        """Return the commands that prepare a new account."""
        extension = self._rng.choice(("", "", "CONDSTORE", "QRESYNC"))
        return [
            *([f"ENABLE {extension}"] if extension else []),
            "SUBSCRIBE INBOX",
            *(f"CREATE {name}" for name in MAIL_MAILBOXES[1:]),
            *(self._append("INBOX") for _ in range(6)),
            "SELECT INBOX",
        ]

    def next(self) -> str:
        """Return a random IMAP command that suits the current state of the session."""
        weights: dict[Callable[[], str], int] = {
            self._append: 8,
            self._select: 3,
            self._fetch: 20,
            self._store: 10,
            self._search: 16,
            self._sort: 8,
            self._thread: 4,
            self._copy: 4,
            self._expunge: 3,
            self._manage_mailbox: 10,
            self._list: 10,
            self._status: 3,
        }
        return self._rng.choices(list(weights), list(weights.values()))[0]()

    def _choose(self, *choices: str) -> str:
        return self._rng.choice(choices)

    def _choose_several(self, choices: tuple[str, ...], count_min: int = 1) -> str:
        return " ".join(
            self._rng.sample(choices, self._rng.randint(count_min, min(3, len(choices))))
        )

    def _sequence_set(self, by_uid: bool) -> str:
        highest = self._state.appended + 3 if by_uid else self._state.exists

        def number() -> str:
            return "*" if self._rng.random() < 0.15 else str(self._rng.randint(1, highest))

        ranges = (self._choose(number(), f"{number()}:{number()}") for _ in range(2))
        return self._choose(",".join(ranges), f"{number()}:{number()}", "1:*")

    def _on_messages(self, verb: str) -> str:
        by_uid = not self._state.exists or self._rng.random() < 0.5
        numbers = "$" if self._rng.random() < 0.05 else self._sequence_set(by_uid)
        return f"{'UID ' * by_uid}{verb} {numbers}"

    def _flags(self) -> str:
        return f"({self._choose_several(_SYSTEM_FLAGS + _KEYWORDS, count_min=0)})"

    def _append(self, mailbox: str = "") -> str:
        self._state.appended += 1
        content = format_literal(messages.make_message(self._rng, self._state.appended))
        mailbox = mailbox or self._choose(*MAIL_MAILBOXES, "inbox", "missing")
        flags, date_time = self._flags(), messages.make_date_time(self._rng, "-")
        return f'APPEND {mailbox} {flags} "{date_time}" {content}'

    def _select(self) -> str:
        command = self._choose("SELECT", "SELECT", "EXAMINE")
        return f"{command} {self._choose('INBOX', *MAIL_MAILBOXES)}"

    def _fetch(self) -> str:
        part = self._choose("1", "1", "2", "3", "1.1", "1.2", "2.1")
        section = self._choose("", part, part, f"{part}.MIME", *_HEADER_SECTIONS)
        partial = self._choose("", "", f"<{self._rng.randrange(300)}.{self._rng.randint(1, 200)}>")
        items = self._choose(
            self._choose("ALL", "FAST", "FULL"),
            f"({self._choose_several(_FETCH_ITEMS)})",
            f"({self._choose_several(_FETCH_ITEMS)})",
            f"(BODY BODY.PEEK[{section}]{partial})",
            f"(FLAGS BODY BODY[{section}]{partial})",
        )
        return f"{self._on_messages('FETCH')} {items}"

    def _store(self) -> str:
        action = f"{self._choose('+', '+', '-', '')}FLAGS{self._choose('', '', '.SILENT')}"
        return f"{self._on_messages('STORE')} {action} {self._flags()}"

    def _key(self) -> str:
        """Return a search key that Dovecot evaluates correctly."""
        while is_merged_wrongly(key := self._any_key(depth=0)):
            pass
        return key

    def _any_key(self, depth: int) -> str:
        word = self._choose(*messages.WORDS)
        word = self._choose(word, word.upper(), word[1:4])
        keys: list[Callable[[], str]] = [
            lambda: self._choose("", "UN") + self._choose(*_FLAG_KEYS),
            lambda: f"{self._choose('KEYWORD', 'UNKEYWORD')} {self._choose(*_KEYWORDS, 'WORK')}",
            lambda: f"({self._choose(*_DATE_KEYS)} {self._rng.randint(10, 14)}-Mar-2024)",
            lambda: f"{self._choose('LARGER', 'SMALLER')} {self._rng.randrange(200, 900)}",
            lambda: (
                f"{self._choose('SUBJECT', 'BODY', 'TEXT', 'HEADER X-Label')} "
                f"{format_literal(word)}"
            ),
            lambda: (
                f"{self._choose('FROM', 'TO', 'CC', 'BCC')} "
                f"{format_literal(self._choose(*_ADDRESS_TEXTS))}"
            ),
            lambda: f'HEADER {self._choose("Cc", "References", "x-label", "Subject")} ""',
            lambda: f"UID {self._sequence_set(by_uid=True)}",
            lambda: self._sequence_set(by_uid=False) if self._state.exists else "ALL",
        ]
        if depth < 2:
            keys += [
                lambda: f"NOT {self._any_key(depth + 1)}",
                lambda: f"OR {self._any_key(depth + 1)} {self._any_key(depth + 1)}",
                lambda: f"({self._any_key(depth + 1)} {self._any_key(depth + 1)})",
            ]
        return self._rng.choice(keys)()

    def _return_options(self) -> str:
        return self._choose(
            "", "", f"RETURN ({self._choose_several(('MIN', 'MAX', 'ALL', 'COUNT'), 0)}) "
        )

    def _search(self) -> str:
        options = "RETURN (SAVE) " if self._rng.random() < 0.15 else self._return_options()
        return f"{self._choose('', 'UID ')}SEARCH {options}CHARSET UTF-8 {self._key()}"

    def _sort(self) -> str:
        names = self._choose_several(_SORT_KEYS).split()
        # Only this form can be sent to a fresh copy; see alignment.needs_fresh_copy.
        on_copy = self._rng.random() < 0.4
        if len(names) > 1 and not on_copy:
            names[0] = self._choose("ARRIVAL", "DATE", "SIZE")
        keys = " ".join(self._choose("", "REVERSE ") + name for name in dict.fromkeys(names))
        if on_copy:
            return f"SORT {self._return_options()}({keys}) UTF-8 ALL"
        if keys.startswith("REVERSE ") and names[0] not in ("ARRIVAL", "DATE", "SIZE"):
            keys = keys.removeprefix("REVERSE ")
        criteria = self._choose("ALL", self._key())
        return f"{self._choose('', 'UID ')}SORT {self._return_options()}({keys}) UTF-8 {criteria}"

    def _thread(self) -> str:
        algorithm = self._choose("REFERENCES", "REFS", "ORDEREDSUBJECT")
        prefix = "" if algorithm == "ORDEREDSUBJECT" else self._choose("", "UID ")
        return f"{prefix}THREAD {algorithm} UTF-8 {self._choose('ALL', 'UNSEEN')}"

    def _copy(self) -> str:
        # Copies would otherwise double the size of a mailbox again and again.
        if self._state.exists > 30:
            return "NOOP" if self._state.read_only else "UID MOVE 1:* Old"
        verb = "COPY" if self._state.read_only else self._choose("COPY", "MOVE")
        return f"{self._on_messages(verb)} {self._choose(*MAIL_MAILBOXES, 'missing')}"

    def _expunge(self) -> str:
        return self._choose(
            "EXPUNGE", f"UID EXPUNGE {self._sequence_set(by_uid=True)}", "NOOP", "CHECK"
        )

    def _manage_mailbox(self) -> str:
        name, other = self._choose(*_NAMES), self._choose(*_NAMES)
        verb = self._choose("CREATE", "CREATE", "DELETE", "SUBSCRIBE", "UNSUBSCRIBE", "RENAME")
        return f'RENAME "{name}" "{other}"' if verb == "RENAME" else f'{verb} "{name}"'

    def _list(self) -> str:
        reference, pattern = self._choose("", "", "", "a/", "a"), self._choose(*_PATTERNS)
        selection = self._choose("", "(SUBSCRIBED) ", "(SUBSCRIBED RECURSIVEMATCH) ")
        options = self._choose("CHILDREN", "CHILDREN SUBSCRIBED", "CHILDREN STATUS (MESSAGES)")
        patterns = self._choose(f'"{pattern}"', f'("{pattern}" "{self._choose(*_PATTERNS)}")')
        return self._choose(
            f'LIST "{reference}" "{pattern}"',
            f'LSUB "{reference}" "{pattern}"',
            f'LIST {selection}"{reference}" {patterns} RETURN ({options})',
        )

    def _status(self) -> str:
        name = self._choose(*MAIL_MAILBOXES, self._choose(*_NAMES))
        return f'STATUS "{name}" ({self._choose_several(_STATUS_ITEMS)})'
