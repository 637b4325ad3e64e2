"""Tests of invariants 8, 12, 14 and 15 for large messages that are uploaded in parts."""

import pytest

from apply_driver import ApplyDriver
from mailbox_driver import (
    DAY_MS,
    START_MS,
    Append,
    BeginUpload,
    CreateAccount,
    DropUpload,
    Expunge,
    MessageToAppend,
    ObservedAccount,
    RejectedCall,
    Selector,
    SetQuota,
    Success,
    UploadPart,
    request_id,
)
from mailraft.node.mailstore import rules
from upload_model import PART_MIN_BYTES

FIRST, LAST = b"first".ljust(PART_MIN_BYTES, b"."), b"last"
ID = request_id(1)
OFFSET_MISMATCH = RejectedCall("UPLOAD_OFFSET_MISMATCH")


@pytest.fixture(autouse=True)
def clock(mail: ApplyDriver) -> None:
    """Set the clock to a fixed time."""
    mail.set_clock(START_MS)


def begin(mail: ApplyDriver, account: str, *parts: bytes) -> None:
    """Start an upload of FIRST + LAST, and send the given parts."""
    offset = 0
    mail.run(BeginUpload(account, FIRST + LAST, ID))
    for part in parts:
        mail.run(UploadPart(account, offset, part, ID))
        offset += len(part)


def complete_upload(mail: ApplyDriver, account: str) -> str:
    """Complete an upload of FIRST + LAST, and return its blob id."""
    begin(mail, account, FIRST, LAST)
    (done,) = mail.run(BeginUpload(account, FIRST + LAST, ID))
    assert isinstance(done, Success)
    assert done.blob
    return done.blob


def count_bodies_after(mail: ApplyDriver, wait_ms: int) -> int:
    """Advance the clock, run maintenance, and return the number of stored bodies."""
    mail.set_clock(START_MS + wait_ms)
    mail.run_maintenance()
    mail.audit()
    return mail.body_count()


def test_a_part_must_have_the_next_offset(mail: ApplyDriver, alice: str) -> None:
    """A duplicate, premature or orphaned upload part is rejected, and valid parts are stored."""
    assert mail.run(UploadPart(alice, 0, FIRST, ID)) == [OFFSET_MISMATCH]
    begin(mail, alice)
    assert mail.run(UploadPart(alice, PART_MIN_BYTES, LAST, ID)) == [OFFSET_MISMATCH]
    (first,) = mail.run(UploadPart(alice, 0, FIRST, ID))
    assert mail.run(UploadPart(alice, 0, FIRST, ID)) == [OFFSET_MISMATCH]
    (last,) = mail.run(UploadPart(alice, PART_MIN_BYTES, LAST, ID))
    assert isinstance(first, Success)
    assert isinstance(last, Success)
    assert (first.offset, first.blob) == (PART_MIN_BYTES, "")
    assert mail.fetch(alice, last.blob) == FIRST + LAST
    mail.audit()


def test_a_request_id_identifies_one_upload(mail: ApplyDriver, alice: str) -> None:
    """Restarting an upload returns its resume offset, unless the declared content differs."""
    begin(mail, alice, FIRST)
    (again,) = mail.run(BeginUpload(alice, FIRST + LAST, ID))
    assert isinstance(again, Success)
    assert again.offset == PART_MIN_BYTES
    assert mail.run(BeginUpload(alice, FIRST, ID)) == [RejectedCall("REQUEST_ID_REUSED")]


def test_the_quota_holds_for_uploads(mail: ApplyDriver, alice: str) -> None:
    """An upload over the quota is rejected up front, and a blob counts once a message uses it."""
    mail.run(SetQuota(alice, quota_bytes=len(FIRST + LAST)))
    over = BeginUpload(alice, FIRST + LAST + b"x", request_id(2))
    assert mail.run(over) == [RejectedCall("OVER_QUOTA")]
    blob = complete_upload(mail, alice)
    unused = mail.account(alice)
    assert isinstance(unused, ObservedAccount)
    assert unused.used_bytes == 0
    one, more = mail.run(
        Append(alice, (MessageToAppend(blob=blob),)), Append(alice, (MessageToAppend(blob=blob),))
    )
    assert isinstance(one, Success)
    assert more == RejectedCall("OVER_QUOTA")
    used = mail.account(alice)
    assert isinstance(used, ObservedAccount)
    assert used.used_bytes == len(FIRST + LAST)


def test_a_dropped_upload_leaves_nothing(mail: ApplyDriver, alice: str) -> None:
    """The parts of an aborted upload are freed, but aborting a completed upload does nothing."""
    begin(mail, alice, FIRST)
    mail.run(DropUpload(alice, ID))
    assert mail.run(UploadPart(alice, PART_MIN_BYTES, LAST, ID)) == [OFFSET_MISMATCH]
    assert count_bodies_after(mail, rules.BODY_GRACE_MS) == 0
    blob = complete_upload(mail, alice)
    mail.run(DropUpload(alice, ID))
    assert mail.fetch(alice, blob) == FIRST + LAST


@pytest.mark.parametrize("parts", [(FIRST,), (FIRST, LAST)])
def test_an_unreferenced_upload_expires(
    mail: ApplyDriver, alice: str, parts: tuple[bytes, ...]
) -> None:
    """An upload that no message references expires after one day, complete or not."""
    begin(mail, alice, *parts)
    assert count_bodies_after(mail, DAY_MS - 1) == len(parts)
    count_bodies_after(mail, DAY_MS)
    assert count_bodies_after(mail, DAY_MS + rules.BODY_GRACE_MS) == 0


def test_a_message_keeps_all_its_parts(mail: ApplyDriver, alice: str) -> None:
    """The parts of a large message are private to its account and are freed with the message."""
    mail.run(CreateAccount("bob"))
    blob = complete_upload(mail, alice)
    assert mail.run(Append("bob", (MessageToAppend(blob=blob),))) == [
        RejectedCall("BLOB_NOT_FOUND")
    ]
    mail.run(Append(alice, (MessageToAppend(blob=blob),)))
    assert count_bodies_after(mail, 2 * DAY_MS) == 2
    assert mail.fetch(alice, blob) == FIRST + LAST
    mail.run(Expunge(alice, Selector(("1",))))
    count_bodies_after(mail, 30 * DAY_MS)
    assert count_bodies_after(mail, 30 * DAY_MS + rules.BODY_GRACE_MS) == 0
