"""Tests of the client's components: request ids, sessions, body encoding and downloads."""

import hashlib
import json
import uuid
from base64 import urlsafe_b64decode, urlsafe_b64encode
from concurrent.futures import ThreadPoolExecutor

import google_crc32c
import pytest

from mailraft.client import IntegrityError, Session, calls
from mailraft.client.content import BodyCompression, Download, decode, encode
from mailraft.client.ids import RequestIdGenerator
from mailraft.v1 import blob_pb2, common_pb2
from mailraft.wire import bodies, tokens


def make_state(modseq: int, incarnation: int = 1) -> str:
    """Return an account state in the server's format."""
    return tokens.encode_state(tokens.StateToken(1, incarnation, modseq))


def test_request_ids_are_rising_uuid7s(monkeypatch: pytest.MonkeyPatch) -> None:
    """Request ids are UUIDv7s of the current time and always increase, even if the clock goes
    back.
    """
    ids = RequestIdGenerator()
    now_ns = 1_700_000_000_000 * 1_000_000
    generated = []
    for step_ms in (0, 0, 1, -5000, 2):
        monkeypatch.setattr("time.time_ns", lambda at=now_ns + step_ms * 1_000_000: at)
        generated += [ids.next() for _ in range(100)]
    assert generated == sorted(set(generated))
    first = uuid.UUID(bytes=generated[0])
    assert (first.version, first.variant) == (7, uuid.RFC_4122)
    assert first.int >> 80 == 1_700_000_000_000


def test_request_ids_follow_a_corrected_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """After its clock was two hours ahead, a process generates ids that the store accepts again."""
    ids = RequestIdGenerator()
    for time_ms in (1_700_007_200_000, 1_700_000_000_000):
        monkeypatch.setattr("time.time_ns", lambda at=time_ms: at * 1_000_000)
        assert int.from_bytes(ids.next()[:6]) == time_ms


def test_request_ids_of_threads_differ() -> None:
    """Concurrent threads never get the same request id."""
    ids = RequestIdGenerator()
    with ThreadPoolExecutor(4) as pool:
        generated = list(pool.map(lambda _: ids.next(), range(2000)))
    assert len(set(generated)) == 2000


def test_a_session_remembers_the_highest_state() -> None:
    """A late response never lowers the session's state, and a new incarnation outranks an old
    one.
    """
    session = Session()
    for seen in (make_state(5), make_state(300), make_state(7), ""):
        session.observe("alice", seen)
    assert session.state_of("alice") == make_state(300)
    session.observe("alice", make_state(1, incarnation=2))
    assert session.state_of("alice") == make_state(1, incarnation=2)
    session.forget("alice")
    assert session.state_of("alice") == ""


@pytest.mark.parametrize("handed", [False, True], ids=["itself", "by its token"])
def test_a_session_knows_what_it_deleted(handed: bool) -> None:
    """Reads of a deleted account are linearizable until a response shows a later incarnation.

    A lagging replica would still have the account, and late responses about it change nothing.
    """
    session = Session()
    session.observe("alice", make_state(5))
    session.deleted("alice", make_state(6))
    if handed:
        session = Session.from_token(session.token)
    for late in (make_state(5), make_state(6), ""):
        session.observe("alice", late)
        assert session.is_gone("alice")
        request = calls.build_read_options("alice", session, {}, {})
        assert request.consistency == common_pb2.CONSISTENCY_LINEARIZABLE
        assert not request.min_state
    at_bob = calls.build_read_options("bob", session, {}, {})
    assert at_bob.consistency == common_pb2.CONSISTENCY_SESSION
    session.observe("alice", make_state(1, incarnation=2))
    again = calls.build_read_options("alice", session, {}, {})
    assert again.consistency == common_pb2.CONSISTENCY_SESSION
    assert again.min_state == make_state(1, incarnation=2)
    session.deleted("alice", make_state(6))  # This is the response to a retry.
    assert not session.is_gone("alice")


def test_a_concurrently_observed_incarnation_does_not_expose_the_old_one() -> None:
    """A read never accepts a deleted incarnation, even if another thread observes a new one."""

    class SharedSession(Session):
        def state_of(self, account_id: str) -> str:
            value = super().state_of(account_id)
            self.observe(account_id, make_state(1, incarnation=2))
            return value

    session = SharedSession()
    session.deleted("alice", make_state(5))
    request = calls.build_read_options("alice", session, {}, {})
    assert request.min_state or request.consistency == common_pb2.CONSISTENCY_LINEARIZABLE


def test_a_deletion_without_a_state_holds_until_any_state_is_observed() -> None:
    """A deletion without a usable state is remembered until the session observes any state."""
    session = Session()
    for last in ("", "9new"):
        session.observe("alice", make_state(5))
        session.deleted("alice", last)
        assert session.is_gone("alice")
        assert Session.from_token(session.token).is_gone("alice")
        session.observe("alice", make_state(5))
        assert session.state_of("alice") == make_state(5)


def test_tokens_are_shared_with_clients_of_0_3_0() -> None:
    """Session tokens keep the 0.3.0 format: pairs of an account and a state valid as min_state."""
    old = "1" + urlsafe_b64encode(json.dumps([["alice", make_state(5)]]).encode()).decode()
    session = Session.from_token(old)
    assert session.state_of("alice") == make_state(5)
    assert session.token == old
    session.deleted("alice", make_state(5))
    session.deleted("bob")
    pairs = json.loads(urlsafe_b64decode(session.token[1:]))
    ends = {name: tokens.decode_state(value) for name, value in pairs}
    assert tokens.decode_state(make_state(2**63)) < ends["alice"]
    assert ends["alice"] < tokens.decode_state(make_state(1, incarnation=2))
    assert ends["bob"] < tokens.decode_state(make_state(1))


def test_a_session_forgets_the_least_recently_used_account() -> None:
    """A full session evicts the least recently used account."""
    session = Session(accounts_max=2)
    session.observe("alice", make_state(1))
    session.observe("bob", make_state(2))
    assert session.state_of("alice")
    session.observe("carol", make_state(3))
    known = [name for name in ("alice", "bob", "carol") if session.state_of(name)]
    assert known == ["alice", "carol"]


def test_a_session_round_trips_through_its_token() -> None:
    """A session's token restores an equal session, and any other string is rejected."""
    session = Session()
    session.observe("ålice@example.org", make_state(9))
    session.observe("bob", "state-of-a-newer-server")
    assert Session.from_token(session.token).token == session.token
    for bad in ("", "1", "2" + session.token[1:], session.token[:-7], "1bnVsbA=="):
        with pytest.raises(ValueError, match="session"):
            Session.from_token(bad)


def test_the_last_state_of_a_newer_server_wins() -> None:
    """A state in an unknown format counts as newer than the known state."""
    session = Session()
    for seen in (make_state(9), "9new", "9newer"):
        session.observe("alice", seen)
    assert session.state_of("alice") == "9newer"


def test_contents_are_verified() -> None:
    """A zstd frame whose digest or size differs from its declaration raises IntegrityError."""
    raw = b"mail " * 100
    content = encode(raw, BodyCompression(compress=True))
    assert decode(content) == raw
    content.zstd.sha256 = hashlib.sha256(b"else").digest()
    with pytest.raises(IntegrityError, match="SHA-256"):
        decode(content)
    content.zstd.size_bytes -= 1
    with pytest.raises(IntegrityError, match="bytes"):
        decode(content)
    content.zstd.size_bytes = 1 << 40
    with pytest.raises(IntegrityError):
        decode(content)


def test_the_dictionary_is_used_once_every_server_has_it() -> None:
    """The feature level selects the dictionary, each frame names it, and an unknown one is
    rejected.
    """
    raw = b"Content-Type: text/plain; charset=us-ascii\r\nMIME-Version: 1.0\r\n\r\n"
    before, after = bodies.max_dictionary_for_level(1), bodies.max_dictionary_for_level(2)
    assert bodies.max_dictionary_for_level(0) == before
    plain, small = (
        encode(raw, BodyCompression(True, before)),
        encode(raw, BodyCompression(True, after)),
    )
    assert (plain.zstd.dictionary, small.zstd.dictionary) == (0, bodies.MAIL_DICTIONARY)
    assert 2 * len(small.zstd.data) < len(plain.zstd.data or raw)
    assert decode(small) == decode(plain) == raw
    small.zstd.dictionary += 1  # This simulates a newer release.
    with pytest.raises(IntegrityError, match="dictionary 2"):
        decode(small)
    assert not encode(raw + b"x" * 100_000, BodyCompression(True, after)).zstd.dictionary


def make_chunk(data: bytes, crc32c: int | None = None) -> blob_pb2.DownloadBlobResponse:
    """Return a download chunk with its correct checksum, or with the given one."""
    checksum = google_crc32c.value(data) if crc32c is None else crc32c
    return blob_pb2.DownloadBlobResponse(chunk=blob_pb2.BlobChunk(data=data, crc32c=checksum))


def make_header(raw: bytes, blob_id: str = "B1-0") -> blob_pb2.DownloadBlobResponse:
    """Return the download header for a body."""
    value = blob_pb2.DownloadHeader(
        blob_id=blob_id, size_bytes=len(raw), sha256=hashlib.sha256(raw).digest()
    )
    return blob_pb2.DownloadBlobResponse(header=value)


def test_a_download_is_verified_chunk_by_chunk_and_as_a_whole() -> None:
    """A download detects a corrupt chunk, missing bytes, a wrong digest and a different blob."""
    request = blob_pb2.DownloadBlobRequest()
    download = Download(request)
    assert [download.feed(part) for part in (make_header(b"abcd"), make_chunk(b"ab"))] == [
        b"",
        b"ab",
    ]
    assert (download.is_complete, download.build_request().offset_bytes) == (False, 2)
    with pytest.raises(IntegrityError, match="returned 2 bytes instead of 4"):
        download.finish()
    with pytest.raises(IntegrityError, match="CRC-32C"):
        download.feed(make_chunk(b"cd", crc32c=1))
    with pytest.raises(IntegrityError, match="a different blob"):
        download.feed(make_header(b"abcd", blob_id="B2-0"))
    download.feed(make_chunk(b"xy"))
    assert download.is_complete
    with pytest.raises(IntegrityError, match="SHA-256"):
        download.finish()
    with pytest.raises(IntegrityError, match="no header"):
        Download(request).finish()


def test_the_cluster_default_applies_until_the_account_is_seen() -> None:
    """The first read of an account is current, and later ones include the session's writes."""
    session, default = Session(), {"consistency": calls.CLUSTER_DEFAULT}
    assert calls.build_read_options("alice", session, {}, default) == common_pb2.ReadOptions()
    session.observe("alice", make_state(5))
    later = calls.build_read_options("alice", session, {}, default)
    assert (later.consistency, later.min_state) == (common_pb2.CONSISTENCY_SESSION, make_state(5))
    assert calls.build_read_options("", session, {}, default) == common_pb2.ReadOptions()
