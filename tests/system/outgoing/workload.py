"""The mails and the script of the fault run, and the check of what became of each mail."""

from __future__ import annotations

import email
import email.utils
import random
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

DOMAIN = "example.org"
ACCOUNTS = tuple(f"user{number}" for number in range(20))
MAILS_PER_SENDER = 4
SCRIPT = b"""\
require ["fileinto", "mailbox", "copy", "vacation"];
vacation :days 7 "I am away.";
if header :is "X-Route" "file" { fileinto :create "Filed"; }
elsif header :is "X-Route" "copy" { redirect :copy "copy@outside.example"; }
elsif header :is "X-Route" "redirect" { redirect "only@outside.example"; }
"""
# Each route has the mailbox that stores the mail, and the address to which it is redirected.
ROUTES = {
    "keep": ("INBOX", None),
    "file": ("Filed", None),
    "copy": ("INBOX", "copy@outside.example"),
    "redirect": (None, "only@outside.example"),
}
# The larger sizes make the queue stage one chunk, or several, before the delivery commits.
LINE_COUNTS, LINE_COUNT_WEIGHTS = (20, 3_000, 35_000), (97, 2.5, 0.5)


@dataclass(frozen=True)
class Mail:
    """One mail of the run. Its content is derived from its fields."""

    number: int
    sender: str
    account: str
    route: str
    lines: int

    @property
    def subject(self) -> str:
        return f"mail {self.number}"

    def build_body(self) -> bytes:
        """Return a body whose lines start with a dot, which SMTP has to escape."""
        return b"".join(b".%06d %064d\r\n" % (line, self.number) for line in range(self.lines))

    def build(self) -> bytes:
        """Return the message."""
        header = (
            f"From: {self.sender}\r\nTo: {self.account}@{DOMAIN}\r\nSubject: {self.subject}\r\n"
            f"Message-ID: <{self.number}@sender.example>\r\nDate: {email.utils.formatdate()}\r\n"
            f"X-Route: {self.route}\r\n\r\n"
        )
        return header.encode() + self.build_body()


def generate_mails(count: int, rng: random.Random) -> list[Mail]:
    """Return mails of which each sender addresses several to the same account.

    The mails of a sender are close together, so that two gateways often decide on a reply at once.
    """
    mails = []
    for number in range(count):
        sender = max(number + rng.randrange(-8, 8), 0) // MAILS_PER_SENDER
        account, route = ACCOUNTS[sender % len(ACCOUNTS)], rng.choice(list(ROUTES))
        [lines] = rng.choices(LINE_COUNTS, LINE_COUNT_WEIGHTS)
        mails.append(Mail(number, f"s{sender}@sender.example", account, route, lines))
    return mails


@dataclass
class Verdict:
    """The broken guarantees, and the further copies of outgoing mails that the sink received."""

    violations: list[str] = field(default_factory=list)
    duplicates: list[str] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)


def check(
    mails: Sequence[Mail],
    stored: Iterable[tuple[str, str, bytes]],
    relayed: Iterable[tuple[str, bytes]],
) -> Verdict:
    """Compare the stored (account, mailbox, message) and relayed (recipient, message) with the
    outcome that the script prescribes.
    """
    verdict, by_subject = Verdict(), {mail.subject: mail for mail in mails}
    filed = Counter(
        (account, mailbox, _identify(raw, by_subject, verdict)) for account, mailbox, raw in stored
    )
    expected = Counter(
        (m.account, ROUTES[m.route][0], m.subject) for m in mails if ROUTES[m.route][0]
    )
    verdict.violations += [f"not filed: {each}" for each in expected - filed]
    verdict.violations += [f"filed twice or wrongly: {each}" for each in filed - expected]

    redirected: Counter[tuple[str, str]] = Counter()
    replies: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for recipient, raw in relayed:
        header = email.message_from_bytes(raw.partition(b"\r\n\r\n")[0])
        if header["Auto-Submitted"] == "auto-replied (vacation)":
            replies[recipient][header["Message-ID"]] += 1
        else:
            redirected[recipient, _identify(raw, by_subject, verdict)] += 1
    targets = {(ROUTES[m.route][1], m.subject) for m in mails if ROUTES[m.route][1]}
    verdict.violations += [f"not redirected: {each}" for each in targets - set(redirected)]
    verdict.violations += [f"sent unexpectedly: {each}" for each in set(redirected) - targets]
    verdict.duplicates += [
        f"redirect {each}" for each, n in redirected.items() for _ in range(1, n)
    ]

    senders = {mail.sender for mail in mails}
    for sender in senders | set(replies):
        if len(replies[sender]) != (sender in senders):
            verdict.violations.append(f"{sender} got {len(replies[sender])} different replies")
        verdict.duplicates += [
            f"reply to {sender}" for n in replies[sender].values() for _ in range(1, n)
        ]
    verdict.counts.update(
        filed=filed.total(),
        redirected=len(redirected),
        senders=len(senders),
        answered=sum(map(bool, replies.values())),
    )
    return verdict


def _identify(raw: bytes, by_subject: Mapping[str, Mail], verdict: Verdict) -> str:
    """Return the subject of a message, and record a violation if its body has changed."""
    header, _, body = raw.partition(b"\r\n\r\n")
    subject = str(email.message_from_bytes(header)["Subject"])
    if subject in by_subject and body != by_subject[subject].build_body():
        verdict.violations.append(f"the body has changed: {subject}")
    return subject
