"""Tests that a large message is composed and prepared without copies, and with the same bytes."""

import base64
import hashlib
import itertools
import random
import tracemalloc

import pytest

from mailraft.accounts.submissions import acceptance
from mailraft.accounts.submissions.composing import Authorship
from mailraft.accounts.submissions.message_bytes import MessageBytes, join_chunks
from mailraft.accounts.submissions.preparing import prepare_message
from mailraft.accounts.submissions.reply_recipients import ReplyIdentity
from mailraft.mime.compose import body
from mailraft.v1.submission_pb2 import SendMessageRequest

AUTHORSHIP = Authorship("alice@example.org", ReplyIdentity(), bytes(16), 1_800_000_000)
DATA = random.Random(0).randbytes(4_000_001)


def measure_peak(function):
    """Return the result of a function, and the most bytes that it had allocated at one time."""
    tracemalloc.start()
    try:
        return function(), tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_an_attachment_is_encoded_into_the_message_without_a_copy():
    """No level of a nested message holds the encoded attachment a second time."""
    file = body.AttachedFile(DATA, "image/png", content_id="a@b")
    raw, peak_bytes = measure_peak(
        lambda: join_chunks(body.encode_pieces(body.format_body("a", "b", [file])))
    )
    assert base64.encodebytes(DATA).replace(b"\n", b"\r\n") in raw
    assert peak_bytes < 1.5 * len(raw)


@pytest.mark.parametrize(("line_end", "copies"), [(b"\r\n", 0), (b"\n", 1)])
def test_the_sent_copy_and_the_payload_share_the_body(line_end, copies):
    """A body is copied only to convert its line ends, although both headers are changed."""
    text = base64.encodebytes(DATA)
    raw = (b"To: b@example.net\nBcc: c@example.net\n\n" + text).replace(b"\n", line_end)
    request = SendMessageRequest(account_id="alice")
    message, peak_bytes = measure_peak(
        lambda: prepare_message(raw, request, AUTHORSHIP, is_redated=False)
    )
    assert peak_bytes < (copies + 0.5) * len(raw)
    assert message.copy.body == text.replace(b"\n", b"\r\n")
    assert bytes(message.payload) == bytes(message.copy).replace(b"Bcc: c@example.net\r\n", b"")
    assert message.payload_sha256 == hashlib.sha256(bytes(message.payload)).hexdigest()


def test_line_ends_are_converted_across_steps(monkeypatch):
    """The result does not depend on where a step ends."""
    monkeypatch.setattr(body, "_STEP_BYTES", 2)
    for length in range(7):
        for content in map(bytes, itertools.product(b"a\r\n\0", repeat=length)):
            lines = content.replace(b"\0", b"").splitlines()
            expected = b"\r\n".join(lines) + b"\r\n"
            assert b"".join(body.iter_normalized(b"\r" + content, 1)) == expected
            assert body.normalize_lines(content) == expected


def test_every_range_of_a_message_can_be_read():
    """Ranges and the file cross from the header into the body."""
    message = MessageBytes(b"abc", memoryview(b"defg"))
    file = message.open()
    for offset, size_bytes in itertools.product(range(9), repeat=2):
        file.seek(offset)
        expected = b"abcdefg"[offset : offset + size_bytes]
        assert message.read(offset, size_bytes) == file.read(size_bytes) == expected


@pytest.mark.parametrize(
    "source",
    [
        {"fields": {"text": "a", "attachments": [{"data": b"x" * 300}]}},
        {"fields": {}},
        {"raw": b"a"},
    ],
)
def test_the_fingerprint_is_that_of_earlier_releases(source):
    """A retry is recognized although a gateway of 0.7.0 has accepted the first attempt."""
    values = {"request_id": bytes(16), "rcpt_to": ["a", "b"], "send_time_ms": 5, **source}
    request = SendMessageRequest(account_id="alice", write_options={"ack": 1}, **values)
    if "raw" in values:
        values["raw"] = hashlib.sha256(values["raw"]).digest()
    serialized = SendMessageRequest(**values).SerializeToString(deterministic=True)
    assert acceptance._compute_fingerprint(request) == hashlib.sha256(serialized).hexdigest()
