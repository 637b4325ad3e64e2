"""The names and the stored form of queue entries.

An entry is the JSON document `queue/KIND/ID`, whose due time is that of its next attempt. Its
payload is in the documents `queue/KIND/ID/0`, `queue/KIND/ID/1` and so on, so that a claim does not
rewrite it. An entry contains no account name and no etag, and is therefore valid in a renamed
account.
"""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Final, NamedTuple

from mailraft.client import AsyncClient, DeleteDocument, PutDocument
from mailraft.v1 import account_pb2, document_pb2
from mailraft.wire import limits, submissions, tokens
from mailraft.wire.documents import QUEUE

PREFIX: Final = QUEUE.prefix
SMTP_KIND: Final = "smtp"
SUBMIT_KIND: Final = submissions.SUBMIT_KIND
LOCAL_SUBMIT_KIND: Final = submissions.LOCAL_SUBMIT_KIND
SUBMISSION_KINDS: Final = (SUBMIT_KIND, LOCAL_SUBMIT_KIND)
MOVE_KIND: Final = "move"  # Such an entry completes an IMAP MOVE between two accounts.
CHUNK_BYTES: Final = limits.DOCUMENT_MAX_BYTES


def now_ms() -> int:
    """Return the current time in the unit of due times."""
    return time.time_ns() // 1_000_000


def generate_id() -> str:
    """Return a random identifier for an entry or a claim."""
    return secrets.token_hex(8)


class EntryRef(NamedTuple):
    """The location of an entry."""

    account_id: str
    incarnation: str
    kind: str
    entry_id: str

    @classmethod
    def from_due_document(cls, due: document_pb2.DueDocument) -> EntryRef:
        """Return the location of an entry that a listing of due documents has found."""
        kind, _, entry_id = due.document.name.removeprefix(PREFIX).partition("/")
        return cls(due.account_id, due.incarnation, kind, entry_id)

    @property
    def name(self) -> str:
        """The name of the document that holds the entry."""
        return f"{PREFIX}{self.kind}/{self.entry_id}"

    def get_chunk_name(self, index: int) -> str:
        """Return the name of the document that holds one chunk of the payload."""
        return f"{self.name}/{index}"


@dataclass(frozen=True, slots=True)
class QueueEntry:
    """The content of an entry document.

    `attributes` belong to the handler. `nonce` distinguishes entries that had the same name at
    different times. `claim` identifies the attempt in progress, and is empty between attempts.
    """

    created_ms: int
    nonce: str
    attributes: dict[str, str] = field(default_factory=dict)
    size_bytes: int = 0
    chunks: int = 0
    attempts: int = 0
    claim: str = ""
    last_error: str = ""

    def encode(self) -> bytes:
        """Return the content of the entry's document."""
        members = {each.name: getattr(self, each.name) for each in fields(self)}
        return json.dumps(members, separators=(",", ":")).encode()

    @classmethod
    def decode(cls, content: bytes) -> QueueEntry:
        """Parse an entry, and ignore unknown members. Raises ValueError if it is malformed."""
        try:
            members = json.loads(content)
        except RecursionError:
            raise ValueError("the entry is nested too deeply") from None
        template = cls(0, "")
        for each in fields(cls):
            expected = type(getattr(template, each.name))
            if not isinstance(members, dict) or not isinstance(members.get(each.name), expected):
                raise ValueError(f"the entry has no valid member {each.name!r}")  # noqa: TRY004
        entry = cls(**{each.name: members[each.name] for each in fields(cls)})
        if not 0 <= entry.chunks < limits.DOCUMENTS_PER_CALL_MAX:
            raise ValueError(
                f"the entry states that its message has {entry.chunks} chunks, but the number "
                f"must be from 0 to {limits.DOCUMENTS_PER_CALL_MAX - 1}"
            )
        return entry


class NewEntry(NamedTuple):
    """An entry as a gateway has just committed it, with the other documents of that write.

    It spares the first attempt its reads. The claim depends on `etag`, so it fails if the entry has
    been cancelled or claimed meanwhile. `account` is the result of a read before that write.
    """

    etag: str
    documents: Mapping[str, PutDocument]
    account: account_pb2.Account | None = None

    def measure_bytes(self) -> int:
        """Return the size of the documents and the account."""
        size_bytes = sum(len(each.content) for each in self.documents.values())
        return size_bytes + (self.account.ByteSize() if self.account else 0)

    def find_unchanged_account(self, claim_etag: str) -> account_pb2.Account | None:
        """Return `account` if its only later changes are the write of the entry and its claim.

        Every change of an account takes the next MODSEQ, which the etag of a document contains.
        """
        if self.account is None:
            return None
        incarnation = tokens.decode_incarnation(self.account.incarnation)
        modseq = self.account.highest_modseq
        # The write of a retried request may have been committed before the read.
        if self.etag != tokens.encode_etag(tokens.StateToken(*incarnation, modseq + 1)):
            return None
        if claim_etag != tokens.encode_etag(tokens.StateToken(*incarnation, modseq + 2)):
            return None
        return self.account

    def get_document(self, name: str) -> document_pb2.Document | None:
        """Return a document as a read would have, or None if the write has not put it."""
        put = self.documents.get(name)
        if put is None:
            return None
        return document_pb2.Document(
            name=name,
            content=put.content,
            etag=self.etag,
            due_time_ms=put.due_time_ms,
            expire_time_ms=put.expire_time_ms,
        )


def holds_only_copy(entry: QueueEntry) -> bool:
    """Return whether an entry is a redirect of a message that the delivery did not store."""
    return "return_path" in entry.attributes


def list_recipients(entry: QueueEntry) -> list[str]:
    """Return the envelope recipients of an outgoing message."""
    text = entry.attributes.get("recipients", entry.attributes.get("recipient", ""))
    return [each for each in text.split("\n") if each]


def get_send_time_ms(entry: QueueEntry) -> int:
    """Return the time for which a submission is scheduled, or 0 for any other entry."""
    return _get_time_ms(entry, "send_at_ms")


def get_expire_time_ms(entry: QueueEntry) -> int:
    """Return the time at which a submission expires unsent, or 0 if it has no such time."""
    return _get_time_ms(entry, "expire_at_ms")


def _get_time_ms(entry: QueueEntry, attribute: str) -> int:
    try:
        return int(str(entry.attributes.get(attribute, 0)))
    except ValueError:
        return 0


def is_claimed(document: document_pb2.Document, time_ms: int) -> bool:
    """Return whether a document, read with its content, is an entry that is being processed."""
    if not document.name.startswith(PREFIX) or document.due_time_ms <= time_ms:
        return False
    try:
        return bool(QueueEntry.decode(document.content).claim)
    except ValueError:
        return False


def build_removal(ref: EntryRef, chunks: int, etag: str) -> list[DeleteDocument]:
    """Return the changes that delete an entry and its payload, if the entry still has `etag`."""
    payload = (DeleteDocument(ref.get_chunk_name(index)) for index in range(chunks))
    return [DeleteDocument(ref.name, if_etag=etag), *payload]


def build_entry(
    ref: EntryRef, attributes: Mapping[str, str], size_bytes: int = 0, *, delay_s: float = 0.0
) -> PutDocument:
    """Return the change that creates an entry, without the changes for its payload.

    If the change replaces an entry that is being processed, the new entry is processed as well.
    """
    time_ms = now_ms()
    chunks = -(-size_bytes // CHUNK_BYTES)
    entry = QueueEntry(time_ms, generate_id(), dict(attributes), size_bytes, chunks)
    return PutDocument(ref.name, entry.encode(), due_time_ms=time_ms + round(delay_s * 1000))


async def list_shards(client: AsyncClient) -> list[int]:
    """Return the numbers of the shards that store accounts."""
    return [shard.id for shard in (await client.cluster_map()).shards]
