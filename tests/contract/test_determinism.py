"""Tests of invariant 17: replicas at the same log index store identical bytes."""

import hashlib
import os
import subprocess
import sys
from pathlib import Path

import pytest

from apply_driver import ApplyDriver
from dict_view import DictView
from mailbox_driver import (
    DAY_MS,
    Append,
    CallRecipient,
    Copy,
    CreateAccount,
    CreateMailbox,
    DeleteMailbox,
    Deliver,
    Driver,
    Expunge,
    MessageToAppend,
    ModifyKeywords,
    Move,
    Selector,
    Undelete,
    UpdateMemberships,
)

SUPPORT = Path(__file__).parents[1] / "support"


def scenario() -> str:
    """Run a workload of many kinds of commands, and return a digest of the resulting rows."""
    mail = ApplyDriver()
    names = [f"user {number}" for number in range(7)]
    mail.run(*(CreateAccount(name, quota_messages=20) for name in names))
    mail.run(*(CreateMailbox(name, f"box {n}", role=n) for name in names for n in (2, 7, 9)))
    for number in range(10):
        keywords = tuple(f"word{(number * k) % 11}" for k in range(6))
        to = tuple(CallRecipient(name, ("1", "3"), keywords) for name in names)
        mail.run(
            Deliver(b"m", to, message_id=f"{number}@x", references=(f"{number // 3}@x", "r@x")),
            Append(
                names[number % 7], (MessageToAppend(b"a", keywords=keywords), MessageToAppend(b"b"))
            ),
        )
    for number, name in enumerate(names):
        keywords = tuple(f"word{(number * k) % 7}" for k in range(5))
        inbox = Selector(mailbox="1", uids=((1, 9),))
        mail.run(
            ModifyKeywords(name, inbox, add=keywords, remove=("word9", "word8"), deleted=True),
            UpdateMemberships(name, inbox, add=("4", "2"), remove=("3",)),
            Copy(name, inbox, "2", duplicate=True),
            Move(name, Selector(mailbox="1", uids=((2, 4),)), "3"),
            Expunge(name, Selector(ids=("1", "2", "3"))),
            DeleteMailbox(name, "4", force=True),
            Undelete(name),
        )
        mail.set_clock(mail.now_ms + 3 * DAY_MS)
        mail.run_maintenance()
    digest = hashlib.sha256()
    rows = get_rows(mail)
    for key in sorted(rows):
        digest.update(key + b"\0" + rows[key] + b"\0")
    return digest.hexdigest()


def get_rows(mail: ApplyDriver) -> dict[bytes, bytes]:
    """Return all rows of a driver's store."""
    assert isinstance(mail.view, DictView)
    return mail.view.rows


@pytest.mark.slow
def test_processes_agree_whatever_their_hash_seed() -> None:
    """Processes with different hash seeds reach identical state for the same commands."""
    code = "import test_determinism; print(test_determinism.scenario())"
    path = os.pathsep.join([str(Path(__file__).parent), str(SUPPORT), *sys.path])
    digests = {
        subprocess.run(
            [sys.executable, "-c", code],
            env={**os.environ, "PYTHONHASHSEED": seed, "PYTHONPATH": path},
            check=True,
            capture_output=True,
            text=True,
        ).stdout.strip()
        for seed in ("1", "2", "3")
    }
    assert digests == {scenario()}


def test_replaying_the_log_yields_the_same_state(mail: Driver) -> None:
    """Replaying the log into an empty view, even without bodies, produces the same rows."""
    assert isinstance(mail, ApplyDriver)
    mail.run(CreateAccount("a"), CreateAccount("b"))
    mail.run(
        Deliver(b"x", (CallRecipient("a"), CallRecipient("b"))),
        Append("a", (MessageToAppend(b"y"),)),
    )
    late = ApplyDriver()
    for entry in mail.entries:
        late.apply(type(entry)(entry.index, entry.term, entry.kind, entry.payload))
    assert get_rows(late) == get_rows(mail)
