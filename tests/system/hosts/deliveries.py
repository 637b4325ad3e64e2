"""Sends mail to booted hosts while a test disturbs them, and checks that none of it is lost."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from tests.system.ledger.attempts import Ledger
from tests.system.ledger.final_state import FinalState, describe_message
from tests.system.ledger.validation import assert_no_violations, check_ledger

from debian_hosts import wait_until
from guide_site import PYTHON, Site

READ_INBOX = """
import imaplib, sys
with imaplib.IMAP4_SSL(sys.argv[1]) as imap:
    imap.login("alice", "secret")
    imap.select()
    print(imap.fetch("1:*", "BODY[TEXT]"))
    imap.store("1:*", "+FLAGS", r"(\\Deleted)")
    imap.expunge()
"""


@contextmanager
def deliver_continuously(
    site: Site, hosts: Sequence[str], reader: str, deadline_s: float = 180
) -> Iterator[None]:
    """Send mail to the hosts in turn, and finally read each accepted message on `reader`."""
    site.run(
        "rm -f stop ~/attempts; systemd-run --unit=sender --same-dir "
        "--property=StandardOutput=truncate:$HOME/attempts "
        f"{PYTHON} -I tests/support/steady_sender.py {' '.join(hosts)}"
    )
    wait_for_acceptance(site, reader, deadline_s)
    yield
    wait_for_acceptance(site, reader, deadline_s)
    site.run("touch stop; while systemctl --quiet is-active sender; do sleep 1; done")
    flush = "postqueue -f; sleep 1; postqueue -j"
    wait_until(lambda: not any(site[each].run(flush) for each in hosts), "empty queues", deadline_s)

    attempts = [line.split() for line in site.run("cat ~/attempts").splitlines()]
    print(f"\n{dict(Counter((host, code) for _, host, code in attempts))}")
    ledger = Ledger()
    for number, _, code in attempts:
        ledger.begin("alice", number.encode()).record_smtp_reply(int(code))
    inbox = site["workstation"].run(f"{PYTHON} - {reader}", READ_INBOX)
    # The INBOX also holds the mail of the guide, so the number stands for the message.
    numbers = re.findall(r"This is message (\d+)\.", inbox)
    stored = [describe_message(each.encode()) for each in numbers]
    acknowledged = sum(code == "250" for _, _, code in attempts)
    print(f"{acknowledged} messages were acknowledged, and {len(stored)} are stored")
    assert_no_violations(check_ledger(ledger, FinalState({"alice": stored})))


def wait_for_acceptance(site: Site, host: str, deadline_s: float, messages: int = 1) -> None:
    """Wait until a host has accepted so many further messages of the sender."""

    def count() -> int:
        return site.run("cat ~/attempts || true").count(f"{host} 250")

    before = count()
    wait_until(lambda: count() >= before + messages, f"{host} to accept mail", deadline_s)
