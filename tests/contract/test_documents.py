"""Tests the guarantees of DocumentService through the client, against a complete node."""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import aclosing
from typing import Any

import pytest

from mailbox_driver import request_id
from mailraft.client import (
    Ack,
    CheckDocument,
    DeleteDocument,
    DocumentChange,
    NewMessage,
    ObjectType,
    PutDocument,
    UpdateDocument,
    errors,
)
from mailraft.node.mailstore import rules
from mailraft.node.services.reading import documents as document_reads
from mailraft.v1 import document_pb2
from mailraft.wire import limits
from native_comparison import lower_limit
from one_node import SHARD, OneNode

MAIL = b"Subject: Lunch\r\n\r\nAt noon?\r\n"
MIB = 1024 * 1024
_numbers = itertools.count(1 << 40)  # The drivers that share the node use lower numbers.


class DocumentUser:
    """A new account on the shared node, with blocking calls whose ids follow the node's clock."""

    def __init__(self, node: OneNode) -> None:
        node.driver()  # This restores the latest time of the node's clock.
        self.node, self.client, self.id = node, node.client, f"documents-{next(_numbers)}"
        self.queue = f"queue/{self.id}"  # The due index is shared by all tests.
        self.change("create_account")

    def make_request_id(self) -> bytes:
        return request_id(next(_numbers), self.node.now_ms())

    def change(self, method: str, *arguments: Any, **options: Any) -> Any:
        options.setdefault("request_id", self.make_request_id())
        return self.node.wait(getattr(self.client, method)(self.id, *arguments, **options))

    def write(self, *changes: DocumentChange, **options: Any) -> str:
        return self.change("write_documents", changes, **options)

    def deliver(self, request: bytes) -> None:
        self.node.wait(self.client.deliver(MAIL, [self.id], request_id=request))

    def get(self, *names: str) -> dict[str, document_pb2.Document]:
        return self.node.wait(self.client.get_documents(self.id, names))

    def get_account(self) -> Any:
        return self.node.wait(self.client.get_account(self.id))

    def collect[T](self, items: AsyncIterator[T]) -> list[T]:
        async def collect() -> list[T]:
            return [item async for item in items]

        return self.node.wait(collect())

    def list_names(self, prefix: str = "", **options: Any) -> list[str]:
        listing = self.client.list_documents(self.id, prefix, **options)
        return [document.name for document in self.collect(listing)]

    def list_due(self, *collections: str, **options: Any) -> list[document_pb2.DueDocument]:
        return self.collect(self.client.list_due_documents(SHARD, collections, **options))

    def get_state(self) -> str:
        self.get_account()
        return self.client.session.state_of(self.id)


@pytest.fixture
def user(node: OneNode) -> Iterator[DocumentUser]:
    """A new account. Its documents are audited after the test, and again after its deletion."""
    created = DocumentUser(node)
    yield created
    node.audit_documents()
    created.change("delete_account", force=True)
    node.run_maintenance()
    node.audit_documents()


def test_a_conditional_write_detects_every_other_write(user: DocumentUser) -> None:
    """An etag changes with every write, and a failed precondition names the document."""
    first = user.write(PutDocument("sieve/active", b"one", if_absent=True))
    assert user.get("sieve/active", "sieve/other").keys() == {"sieve/active"}
    second = user.write(PutDocument("sieve/active", b"one", if_etag=first))
    assert user.get("sieve/active")["sieve/active"].etag == second != first
    for change, current in (
        (PutDocument("sieve/active", if_etag=first), second),
        (PutDocument("sieve/active", if_absent=True), second),
        (DeleteDocument("sieve/active", if_etag=""), second),
        (DeleteDocument("sieve/active", if_etag="not an etag"), second),
        (CheckDocument("sieve/other"), ""),
        (UpdateDocument("sieve/other", due_time_ms=1), ""),
    ):
        with pytest.raises(errors.EtagMismatchError) as failure:
            user.write(PutDocument("sieve/errors"), change)
        assert failure.value.metadata == {"document": change.name}
        assert failure.value.detail.etag == current
    assert user.list_names() == ["sieve/active"]


def test_an_append_and_its_documents_are_atomic(user: DocumentUser) -> None:
    """If either a message or a document is rejected, neither is stored."""
    memory = [PutDocument("sieve/vacation/x", if_absent=True)]
    with pytest.raises(errors.MailboxNotFoundError):
        user.change("append", [MAIL], "999", documents=memory)
    assert not user.list_names()
    archive = user.change("create_mailbox", "Archive")
    message = NewMessage(MAIL, mailboxes=["INBOX", archive.id])
    (stored,) = user.change("append", [message], documents=memory)
    assert len(stored.memberships) == 2
    with pytest.raises(errors.EtagMismatchError):
        user.change("append", [MAIL], documents=memory)
    assert (user.get_account().usage.messages, user.list_names()) == (1, ["sieve/vacation/x"])


@pytest.mark.parametrize("first", range(6))
def test_a_request_id_has_one_effect(user: DocumentUser, first: int) -> None:
    """A retry changes nothing, and any other write under the same id is rejected."""
    request, put = user.make_request_id(), PutDocument("a/b", b"1", if_absent=True)
    writes = (
        lambda: user.deliver(request),
        lambda: user.change("append", [MAIL], request_id=request),
        lambda: user.change("append", [MAIL], documents=[put], request_id=request),
        lambda: user.write(put, request_id=request),
        lambda: user.write(PutDocument("a/b", b"1", due_time_ms=1), request_id=request),
        lambda: user.write(request_id=request),
    )
    result, account = writes[first](), user.get_account()
    for other in set(writes) - {writes[first]}:
        with pytest.raises(errors.RequestIdReusedError):
            other()
    assert writes[first]() == result
    assert user.get_account() == account


def test_an_expired_document_is_absent_before_it_is_purged(
    user: DocumentUser, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Reads skip expired documents in bounded pages, and maintenance removes them in steps."""
    monkeypatch.setattr(document_reads, "SCANNED_ROWS_MAX", 40)
    expire_ms, kept = user.node.now_ms() + 1_000, f"{user.queue}/kept"
    names = [f"{user.queue}/{number}" for number in range(250)]
    user.write(*(PutDocument(name, expire_time_ms=expire_ms, due_time_ms=1) for name in names))
    user.write(PutDocument(kept, due_time_ms=2))
    assert len(user.list_names()) == 251
    user.node.set_clock(expire_ms)
    assert not user.get(names[0])
    assert user.list_names() == [each.document.name for each in user.list_due(user.queue)] == [kept]
    before = user.get_account()
    user.node.set_clock(expire_ms + rules.DOCUMENT_PURGE_INTERVAL_MS)
    user.node.run_maintenance()
    after = user.get_account()
    assert (before.documents, after.documents) == (251, 1)
    assert after.highest_modseq - before.highest_modseq == 3  # A step removes 100 documents.


def test_only_one_worker_claims_a_due_document(user: DocumentUser) -> None:
    """Due documents are listed earliest first, and a claim hides one until its new due time."""
    now_ms, other = user.node.now_ms(), f"{user.queue}-other"
    user.write(
        PutDocument(f"{user.queue}/late", due_time_ms=now_ms),
        PutDocument(f"{other}/middle", due_time_ms=now_ms - 1),
        PutDocument(f"{user.queue}/early", b"payload", due_time_ms=now_ms - 2),
        PutDocument(f"{user.queue}/never"),
    )
    due = user.list_due(user.queue, other, with_content=True, page_size=1)
    assert [each.document.name.rpartition("/")[2] for each in due] == ["early", "middle", "late"]
    assert (due[0].account_id, due[0].incarnation) == (user.id, user.get_account().incarnation)
    early = due[0].document
    claim = UpdateDocument(early.name, due_time_ms=now_ms + 1, if_etag=early.etag)
    user.write(claim)
    with pytest.raises(errors.EtagMismatchError):
        user.write(claim)
    assert len(user.list_due(user.queue)) == 1
    assert len(user.list_due(user.queue, due_by_time_ms=now_ms + 1)) == 2
    assert user.get(early.name)[early.name].content == early.content == b"payload"


def test_a_full_collection_blocks_only_itself(
    user: DocumentUser, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A full collection rejects additions, but not replacements, other collections or mail."""
    lower_limit(monkeypatch, "DOCUMENTS_PER_COLLECTION_MAX", 1)
    user.write(PutDocument("sieve/vacation/1"))
    with pytest.raises(errors.LimitReachedError) as failure:
        user.write(PutDocument("sieve/vacation/2"))
    assert failure.value.metadata["collection"] == "sieve/vacation"
    user.write(PutDocument("sieve/vacation/2"), DeleteDocument("sieve/vacation/1"))
    user.change("append", [MAIL], documents=[PutDocument("sieve/scripts/main")])
    assert user.list_names("sieve/") == ["sieve/scripts/main", "sieve/vacation/2"]


def test_the_account_summarizes_its_collections(user: DocumentUser) -> None:
    """The etag of a collection changes only with that collection, and not with mail."""
    assert (user.get_account().documents, user.get_account().documents_etag) == (0, "")
    user.write(PutDocument("sieve/scripts/a", b"keep;"), PutDocument("sieve/vacation/1"))
    before = user.get_account()
    user.deliver(user.make_request_id())
    assert user.get_account().documents_etag == before.documents_etag
    user.write(DeleteDocument("sieve/vacation/1"))
    after = user.get_account()
    assert after.documents_etag != before.documents_etag
    assert (after.etag, after.documents) == (before.etag, 1)
    scripts = before.document_collections["sieve/scripts"]
    assert dict(after.document_collections) == {"sieve/scripts": scripts}
    assert (scripts.documents, scripts.size_bytes) == (1, 5)


def test_a_recreated_account_has_no_documents(user: DocumentUser) -> None:
    """Neither documents, etags nor request ids pass to a later account with the same id."""
    name, request = f"{user.queue}/1", user.make_request_id()
    etag = user.write(PutDocument(name, due_time_ms=1), request_id=request)
    old = user.client.for_incarnation(user.id, user.get_account().incarnation)
    user.change("delete_account")
    user.change("create_account")
    assert not user.list_names()
    assert not user.list_due(user.queue)
    assert user.write(PutDocument(name, due_time_ms=1), request_id=request) != etag
    with pytest.raises(errors.EtagMismatchError):
        user.write(DeleteDocument(name, if_etag=etag))
    deletion = [DeleteDocument(name)]
    with pytest.raises(errors.AccountNotFoundError):
        user.node.wait(old.write_documents(user.id, deletion, request_id=user.make_request_id()))
    with pytest.raises(errors.AccountNotFoundError):
        user.node.wait(old.get_documents(user.id, [name]))
    assert user.list_names() == [name]


def test_documents_are_in_the_change_feed_only_on_request(user: DocumentUser) -> None:
    """A client that does not ask for documents never receives their object type."""
    client, wait, since = user.client, user.node.wait, user.get_state()

    async def read_shard(cursor: str, *, include_documents: bool) -> tuple[str, set[int]]:
        stream = client.watch_shard(SHARD, cursor, include_documents=include_documents)
        async with aclosing(stream) as responses:
            async for response in responses:
                own = [each for each in response.changes if each.account_id == user.id]
                if own or not cursor:
                    assert all(each.id == "a/b" for each in own if each.type == ObjectType.DOCUMENT)
                    return response.cursor, {each.type for each in own}
        raise AssertionError("the stream ended")

    async def read_event(types: Sequence[ObjectType]) -> set[int]:
        async with aclosing(client.watch({user.id: since}, types=types)) as events:
            await anext(events)  # This event confirms the subscription.
            return set((await anext(events)).change.types)

    cursor, _ = wait(read_shard("", include_documents=False))
    user.change("append", [MAIL], documents=[PutDocument("a/b")])
    (listed,) = wait(client.list_changes(user.id, since, types=[ObjectType.DOCUMENT])).changes
    assert listed.created == ["a/b"]
    assert wait(read_event([ObjectType.DOCUMENT])) == {ObjectType.DOCUMENT}
    assert ObjectType.DOCUMENT in wait(read_shard(cursor, include_documents=True))[1]
    for types in (
        {each.type for each in wait(client.list_changes(user.id, since)).changes},
        wait(read_event([])),
        wait(read_shard(cursor, include_documents=False))[1],
    ):
        assert ObjectType.MESSAGE in types
        assert ObjectType.DOCUMENT not in types


@pytest.mark.slow
def test_the_largest_calls_fit_in_grpc_messages(user: DocumentUser) -> None:
    """Calls at all limits succeed, and results above one response continue in the next."""
    count = limits.DOCUMENTS_PER_CALL_MAX
    names = [f"a/{number:04}".ljust(limits.DOCUMENT_NAME_MAX_BYTES, "x") for number in range(count)]
    content = bytes(limits.DOCUMENTS_PER_CALL_MAX_BYTES // count)
    user.write(*(PutDocument(name, content) for name in names))
    large = {f"{user.queue}/{number}": bytes([number]) * MIB for number in range(5)}
    for name, each in large.items():
        user.write(PutDocument(name, each, due_time_ms=1))
    expected = dict.fromkeys(names, content) | large
    listed = user.collect(user.client.list_documents(user.id, with_content=True, page_size=1_000))
    assert {each.name: each.content for each in listed} == expected
    assert {name: each.content for name, each in user.get(*expected).items()} == expected
    due = user.list_due(user.queue, with_content=True)
    assert {each.document.name: each.document.content for each in due} == large


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ([PutDocument("")], "two non-empty segments"),
        ([PutDocument("a")], "two non-empty segments"),
        ([DeleteDocument("a//b")], "two non-empty segments"),
        ([PutDocument("a/b\n")], "control characters"),
        ([PutDocument("a/" + "é" * 512)], "at most 1024 bytes"),
        ([PutDocument("a" * 129 + "/b")], "at most 128 bytes"),
        ([PutDocument("a/b"), DeleteDocument("a/b")], "named twice"),
        ([PutDocument("a/b", due_time_ms=-1)], "due_time_ms"),
        ([UpdateDocument("a/b", expire_time_ms=2**62)], "expire_time_ms"),
        ([PutDocument("a/b", bytes(MIB + 1))], "at most 1048576 bytes"),
        ([PutDocument(f"a/{n}", bytes(MIB * 4 // 5)) for n in range(4)], "in total"),
        ([DeleteDocument(f"a/{n}") for n in range(513)], "at most 512 documents"),
    ],
)
def test_an_invalid_change_is_rejected_with_its_cause(
    user: DocumentUser, changes: list[DocumentChange], cause: str
) -> None:
    """Invalid changes fail with BAD_FIELD before they are proposed."""
    with pytest.raises(errors.BadFieldError, match=cause):
        user.write(*changes, ack=Ack.ACCEPTED)
    with pytest.raises(errors.BadFieldError, match=f"document_changes.*{cause}"):
        user.change("append", [MAIL], documents=changes)


@pytest.mark.parametrize("collections", [(), ("queue/smtp/",), ("a/b/c",), ("a" * 300,)])
def test_a_due_listing_needs_valid_collections(
    user: DocumentUser, collections: tuple[str, ...]
) -> None:
    """A name that cannot be a collection is an error, and does not silently match nothing."""
    with pytest.raises(errors.BadFieldError, match="collections"):
        user.list_due(*collections)
