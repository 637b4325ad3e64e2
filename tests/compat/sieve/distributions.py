"""Checks that the global Sieve scripts of four mail server distributions work unchanged.

    python -m tests.compat.sieve.distributions MAILCOW DOCKER_MAILSERVER MAILU MAIL_IN_A_BOX

Each argument is a checkout. The scripts run in the distribution's order on messages with and
without the spam markers, in mailraft and in `sieve-test`. Mailu's template is rendered by the
system's Python, which needs Debian's package python3-jinja2.
"""

from __future__ import annotations

import argparse
import itertools
import json
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.compat.sieve import site
from tests.compat.sieve.interpreter import run_job
from tests.compat.sieve.outcome import SUCCESS, Job
from tests.compat.sieve.reference import PROGRAM, UNAVAILABLE, open_reference
from tests.compat.sieve.samples import Sample, load_samples

from mailraft.sieve.scanners import Scanner

_EXTERNAL_PROGRAM = re.compile(r'"vnd\.dovecot\.(pipe|execute|filter)"')
_HERE_DOCUMENT = re.compile(r"cat >\S*?([\w${}-]+)\.sieve\"? << ?EOF\n(.*?\n)EOF\n", re.DOTALL)
_RENDER_TEMPLATE = """
import json, re, sys, jinja2
environment = jinja2.Environment(undefined=jinja2.StrictUndefined)
environment.filters["sieve_string"] = lambda value: re.sub(r'[\\\\"$]', r"\\\\\\g<0>", str(value))
source, users = json.load(sys.stdin)
json.dump([environment.from_string(source).render(user=user) for user in users], sys.stdout)
"""
_RECEIVED = "".join(
    f"Received: from {host}.example.org by mx.example.org\r\n\tfor <{to}@example.org>; "
    "Mon, 1 Jan 2024 10:00:00 +0000\r\n"
    for host, to in (("front", "alice"), ("outside", "alias"))
)
_MARKERS = (
    "",
    "X-Spam-Flag: YES\r\nX-Spam-Status: Yes, score=14.2\r\nX-Spam-Level: **************\r\n",
    f"{_RECEIVED}X-Spam: Yes\r\nX-Spam-Level: *************\r\n",
    f"{_RECEIVED}X-Spam-Flag: NO\r\nX-Spam-Status: No, yes\r\nX-Spam-Level: ************\r\n",
    "X-Moo-Tag: YES\r\nReply-To: no-reply@example.net\r\n",
    "X-Moo-Tag: YES\r\nX-Spam-Flag: YES\r\n",
    "Chat-Version: 1.0\r\nX-Spam-Flag: YES\r\n",
)
_USER_SCRIPT = """require ["fileinto", "mailbox"];
if header :contains "subject" "re" { fileinto :create "Replies"; }
"""


@dataclass(frozen=True)
class Setup:
    """The scripts that one configuration of a distribution runs before and after the user's."""

    name: str
    before: tuple[str, ...]
    after: tuple[str, ...] = ()
    spam: Scanner = site.SPAM_SCORE


def read_mailcow(checkout: Path) -> Iterator[Setup]:
    """Yield mailcow's setup."""
    before, after = (
        (checkout / f"data/conf/dovecot/global_sieve_{name}").read_text()
        for name in ("before", "after")
    )
    yield Setup("mailcow", (before,), (after,))


def read_docker_mailserver(checkout: Path) -> Iterator[Setup]:
    """Yield the setups of docker-mailserver, whose start-up writes scripts from here-documents."""
    scripts = {}
    for path in sorted((checkout / "rootfs/usr/local/lib/dms").rglob("*.sh")):
        for name, text in _HERE_DOCUMENT.findall(path.read_text()):
            if _EXTERNAL_PROGRAM.search(text):
                print(f"skipped, because it runs an external program: {path}, {name}.sieve")
            else:
                expanded = text.replace("${SPAM_SUBJECT}", "***SPAM*** ")
                scripts[name] = re.sub(r"\\([\\$`])", r"\1", expanded)
    after = [scripts.pop(name) for name in sorted(scripts) if name[0].isdigit()]
    if not (scripts and after):
        raise ValueError(f"the global scripts of docker-mailserver were not found in {checkout}")
    yield Setup("docker-mailserver, default", (), (after[-1],))
    yield Setup("docker-mailserver, all options", tuple(scripts.values()), tuple(after))


def read_mailu(checkout: Path) -> Iterator[Setup]:
    """Yield Mailu's setups, whose script is rendered from the preferences of each user."""
    source = (checkout / "core/admin/mailu/internal/templates/default.sieve").read_text()
    reply = {"reply_subject": 'Außer "Haus"', "reply_body": "Back soon.\r\nC:\\ costs $5."}
    spam = {"spam_enabled": True, "spam_threshold": 80, "reply_active": False}
    users = {
        "no filter": {"spam_enabled": False, "reply_active": False},
        "spam": {**spam, "spam_mark_as_read": False},
        "spam and reply": {**spam, "spam_mark_as_read": True, "reply_active": True, **reply}
        | {"displayed_name": "Alice Müller", "email": "alice@example.org"},
    }
    output = subprocess.check_output(
        ["/usr/bin/python3", "-c", _RENDER_TEMPLATE],
        input=json.dumps([source, list(users.values())]).encode(),
    )
    for name, script in zip(users, json.loads(output), strict=True):
        yield Setup(f"Mailu, {name}", (script,), spam=site.SPAM_LEVEL)


def read_mail_in_a_box(checkout: Path) -> Iterator[Setup]:
    """Yield the setup of Mail-in-a-Box."""
    yield Setup("Mail-in-a-Box", ((checkout / "conf/sieve-spam.txt").read_text(),))


def compare(setup: Setup, samples: list[Sample]) -> int:
    """Print where a setup files the messages, and return the number of differences."""
    faults, mailboxes = 0, Counter[str]()
    # The actions, which include vacation replies, can be compared only for a single script.
    variants = [(setup.before + user + setup.after, True) for user in ((), (_USER_SCRIPT,))]
    variants += [((script,), False) for script in setup.before + setup.after]
    with open_reference(setup.spam) as reference:
        jobs = list(itertools.product(variants, _MARKERS, samples))
        for number, ((scripts, execute), markers, sample) in enumerate(jobs):
            recipient = ("alice@example.org", "alice+sHOP@example.org")[number % 2]
            marked = Sample(sample.name, markers.encode() + sample.raw)
            job = Job(scripts, marked, site.Envelope("bob@example.net", recipient), {}, execute)
            ours, theirs = run_job(job, setup.spam), reference.run(job)
            mailboxes.update(
                re.findall(r"^(?:store '.*?'|\w+)", "\n".join(ours.actions), re.MULTILINE)
            )
            if ours != theirs or ours.status != SUCCESS:
                faults += 1
                print(f"FAULT {sample.name}, {markers!r}\n  mailraft: {ours}\n  Dovecot: {theirs}")
    print(f"{setup.name}: {len(jobs)} deliveries, {faults} differences; {dict(mailboxes)}")
    return faults


def main() -> int:
    """Return 0 if all scripts file as in Dovecot, 1 if not, and 2 if `sieve-test` is missing."""
    readers = (read_mailcow, read_docker_mailserver, read_mailu, read_mail_in_a_box)
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkouts", nargs=len(readers), type=Path)
    checkouts = parser.parse_args().checkouts
    if PROGRAM is None:
        print(UNAVAILABLE, file=sys.stderr)
        return 2
    for path in (path for checkout in checkouts for path in sorted(checkout.rglob("*.sieve"))):
        if _EXTERNAL_PROGRAM.search(path.read_text()):
            print(f"skipped, because it runs an external program: {path}")
    names = ("thread-references", "utf8", "empty-subject")
    samples = [sample for sample in load_samples() if Path(sample.name).stem in names]
    setups = [s for read, checkout in zip(readers, checkouts, strict=True) for s in read(checkout)]
    return 1 if sum(compare(setup, samples) for setup in setups) else 0


if __name__ == "__main__":
    sys.exit(main())
