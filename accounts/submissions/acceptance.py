"""Accepts a message for sending.

One append stores the Sent copy, the record and the queue entry, and expunges the draft.
It requires that the record is absent, so at most one attempt of a request takes effect. Every other
attempt finds that record, whichever error it meets first.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.domains.cache import as_one_request
from mailraft.accounts.domains.suspension import DomainSuspendedError
from mailraft.accounts.queue.entries import (
    CHUNK_BYTES,
    LOCAL_SUBMIT_KIND,
    SUBMIT_KIND,
    EntryRef,
    NewEntry,
    now_ms,
)
from mailraft.accounts.submissions import batches, events, history, records, status, suppressions
from mailraft.accounts.submissions.access import AccountAccess, call_store
from mailraft.accounts.submissions.attachments import collect_chunks
from mailraft.accounts.submissions.authorship import find_authorship
from mailraft.accounts.submissions.composing import compose, reads_stored_mail
from mailraft.accounts.submissions.copies import mark_original
from mailraft.accounts.submissions.counting import SendingAllowance, SendingCounter
from mailraft.accounts.submissions.draft_envelopes import restore_envelope
from mailraft.accounts.submissions.drafts import read_draft
from mailraft.accounts.submissions.limiter import SendingLimiter
from mailraft.accounts.submissions.limits import DAY_MS, USAGE_DOCUMENT
from mailraft.accounts.submissions.local_recipients import refuse_remote_recipients
from mailraft.accounts.submissions.offloading import SMALL_BYTES, is_small_request, run_work
from mailraft.accounts.submissions.preparing import PreparedMessage, prepare_message
from mailraft.accounts.submissions.queueing import prepare_entry
from mailraft.accounts.submissions.records import RecipientRecord, RecipientState, SubmissionRecord
from mailraft.accounts.submissions.senders import SenderRules
from mailraft.accounts.submissions.stand_in_ids import join_original
from mailraft.accounts.submissions.usage_cache import UsageCache
from mailraft.client import (
    AsyncClient,
    Consistency,
    DocumentChange,
    MailboxRole,
    PutDocument,
    errors,
)
from mailraft.client.documents import build_changes
from mailraft.v1 import change_pb2, common_pb2, delivery_pb2, document_pb2
from mailraft.v1 import submission_pb2 as pb
from mailraft.v1.compose_pb2 import MessageFields
from mailraft.wire import feature_levels
from mailraft.wire.request_ids import check_request_id
from mailraft.wire.server.account_scope import ALL, AccountScope
from mailraft.wire.server.serialized import encode_tag
from mailraft.wire.submission_events import check_labels
from mailraft.wire.submissions import is_load_test_account
from mailraft.wire.varints import encode_varint

SCHEDULE_MAX_DAYS: Final = 366
CONCURRENT_SENDS_MAX: Final = 32  # This limit applies to each account.
_YEAR_2000_MS: Final = 946_684_800_000
_DATE_TOLERANCE_MS: Final = 300_000
_HISTORY_PREFIXES: Final = (records.RECORDS_PREFIX, records.INDEX_PREFIX, batches.PREFIX)


class SubmittedEmail(NamedTuple):
    """The JMAP IDs of a stored message that is sent, and of its sender (RFC 8621 section 7)."""

    email_id: str
    identity_id: str


class Submitter:
    """Accepts the submissions of one gateway.

    `notify` receives each new queue entry with its scheduled time, which is 0 for immediate mail,
    and with its documents if this attempt has written them.
    """

    def __init__(
        self,
        client: AsyncClient,
        resolver: AddressResolver,
        notify: Callable[[EntryRef, int, NewEntry | None], None],
        *,
        has_relay: bool,
    ) -> None:
        self._client = client
        self._resolver = resolver
        self._notify = notify
        self._limiter = SendingLimiter(client)
        self._usage = UsageCache()
        self._has_relay = has_relay
        self._slots: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        self._counters: WeakValueDictionary[tuple[str, str], SendingCounter] = WeakValueDictionary()

    async def send(
        self,
        request: pb.SendMessageRequest,
        scope: AccountScope = ALL,
        email: SubmittedEmail | None = None,
    ) -> pb.SendMessageResponse:
        """Accept a message, or return the submission that an earlier attempt has created.

        The caller may use only the addresses within `scope`. With `email`, the caller files the
        message and marks its original, so no message is stored or changed.
        """
        _check_request(request)
        if request.labels:  # A gateway of 0.7.0 would drop them when it stores a status.
            await self._client._require_feature_level(feature_levels.SUBMISSION_EVENTS, {})
        # If a whole burst advanced in step, all of its calls would miss their deadline together.
        slots = self._slots.setdefault(request.account_id, asyncio.Semaphore(CONCURRENT_SENDS_MAX))
        with as_one_request():
            async with slots:
                return await self._send(request, scope, email)

    async def _send(
        self, request: pb.SendMessageRequest, scope: AccountScope, email: SubmittedEmail | None
    ) -> pb.SendMessageResponse:
        # This level needs no round of Raft messages. It suffices, because the sender is checked
        # again before the transfer, against an account whose state depends on no clock.
        access = await AccountAccess.open(
            self._client,
            request.account_id,
            request.write_options,
            consistency=common_pb2.CONSISTENCY_LEASE,
        )
        await access.check_in_use()
        compute = partial(_compute_fingerprint, request)
        fingerprint = await run_work(compute, is_small=is_small_request())
        # Few requests are retries. Those that are cheap to prepare are recognized by their write.
        if not _is_cheap(request) and (
            repeated := await self._find_accepted(access, request, fingerprint)
        ):
            return repeated
        try:
            return await self._accept(access, request, fingerprint, scope, email)
        except errors.CommitUnknownError:
            raise
        except errors.MailraftError as error:
            # A concurrent attempt may have expunged the draft, or have used up a limit.
            if repeated := await self._find_accepted(access, request, fingerprint):
                return repeated
            await self._limiter.observe_refusal(access.account_id, error)
            raise

    async def _find_accepted(
        self, access: AccountAccess, request: pb.SendMessageRequest, fingerprint: str
    ) -> pb.SendMessageResponse | None:
        """Answer a retry, and repeat the steps before which an earlier attempt may have died."""
        submission_id = records.derive_submission_id(request.request_id)
        stored = await status.read_submission(access, submission_id)
        if stored is None:
            return None
        record = stored.record
        if record.fingerprint != fingerprint or not await status.is_visible(access, record):
            raise errors.RequestIdReusedError
        if stored.ref is not None:
            self._notify(stored.ref, record.send_at_ms, None)
        submission = await status.describe(access, record)
        if submission.message_id and not record.has_state(RecipientState.CANCELLED):
            # After a rename, the ID of the original in the request can name another message.
            await mark_original(access, request.request_id, submission.message_id, MessageFields())
        served = access.describe_repetition(await access.build_write_options(request.write_options))
        return pb.SendMessageResponse(
            state=access.latest_state, served=served, submission=submission
        )

    async def _accept(
        self,
        access: AccountAccess,
        request: pb.SendMessageRequest,
        fingerprint: str,
        scope: AccountScope,
        email: SubmittedEmail | None,
    ) -> pb.SendMessageResponse:
        if not await access.has_send_as():
            raise errors.SenderNotAllowedError("the principal lacks send_as in this account")
        await access.require_insert(MailboxRole.SENT)
        may_read_copy = await access.has_right(MailboxRole.SENT, "r")
        send_at_ms = request.send_time_ms if request.send_time_ms > now_ms() else 0
        message = await self._prepare(access, request, send_at_ms, scope)
        delegate = access.delegate or common_pb2.Principal()
        record = SubmissionRecord(
            submission_id=records.derive_submission_id(request.request_id),
            sender=message.sender,
            recipients=tuple(map(RecipientRecord, message.recipients)),
            authors=message.authors,
            fingerprint=fingerprint,
            message_id=message.message_id,
            created_ms=now_ms(),
            send_at_ms=request.send_time_ms,
            expire_at_ms=request.expire_time_ms,
            skips_copy=request.skip_sent_copy,
            delegate_id=delegate.account_id,
            delegate_incarnation=delegate.incarnation,
            labels=dict(request.labels),
        )
        rules = SenderRules(access.store, self._resolver)
        try:
            await rules.check_record(access.account_id, record, access.account)
        except DomainSuspendedError:
            raise errors.SenderNotAllowedError("the sender's domain is suspended") from None
        if scope.is_limited:
            await rules.check_scope(access.account_id, record, scope)
        record = await suppressions.refuse_recipients(access.store, access.account, record)
        if not self._uses_relay(access):
            record = await refuse_remote_recipients(self._client, self._resolver, record)
        if email is not None:
            record = replace(
                record,
                identity_id=email.identity_id,
                email_id=email.email_id,
                email_incarnation=access.account.incarnation,
            )
            return await self._queue_without_copy(access, request, record, message)
        if record.skips_copy:
            queued = await self._queue_without_copy(access, request, record, message)
            if request.fields.HasField("original"):
                await mark_original(access, request.request_id, "", request.fields)
                queued.state = access.latest_state
            return queued
        response = await self._store(access, request, record, message)
        copy = response.messages[0]
        if message.has_parent or request.fields.HasField("original"):
            await mark_original(access, request.request_id, copy.message_id, request.fields)
        submission = status.format_record(record)
        if may_read_copy:
            submission.message_id = copy.message_id
            submission.thread_id = copy.thread_id
        return pb.SendMessageResponse(
            state=access.latest_state, served=response.served, submission=submission
        )

    async def _prepare(
        self,
        access: AccountAccess,
        request: pb.SendMessageRequest,
        send_at_ms: int,
        scope: AccountScope,
    ) -> PreparedMessage:
        """Compose or read the message of a request, with the rights of its principal."""
        date_ms = int.from_bytes(request.request_id[:6])
        history.check_request_time(date_ms)
        # With the time of the request ID, concurrent attempts produce the same bytes.
        if abs(now_ms() - date_ms) > _DATE_TOLERANCE_MS:
            date_ms = now_ms()
        time_ms = send_at_ms or date_ms
        authorship = await find_authorship(access, self._resolver, request, time_ms, scope)
        replaced = None
        if request.replace_draft_id:
            replaced = await read_draft(access, request.replace_draft_id, "replace_draft_id")
        if request.draft_id:
            draft = await read_draft(access, request.draft_id, "draft_id")
            request = await restore_envelope(access, draft, request)
        if request.HasField("fields"):
            raw = await compose(
                access.mail, access.account_id, request.fields, authorship, replaced=replaced
            )
        elif request.HasField("raw"):
            raw = request.raw
        else:
            chunks = access.mail.download(
                access.account_id,
                request.draft_id,
                blob_id=request.blob_id,
                consistency=Consistency.LEASE,
            )
            raw = await collect_chunks(chunks, ())
        is_redated = bool(send_at_ms or request.draft_id)
        uses_relay = self._uses_relay(access)
        prepare = partial(
            prepare_message, raw, request, authorship, is_redated=is_redated, uses_relay=uses_relay
        )
        return await run_work(prepare, is_small=is_small_request() and len(raw) <= SMALL_BYTES)

    async def _store(
        self,
        access: AccountAccess,
        request: pb.SendMessageRequest,
        record: SubmissionRecord,
        message: PreparedMessage,
    ) -> delivery_pb2.AppendMessagesResponse:
        if len(message.copy) > CHUNK_BYTES:
            allowance = await SendingAllowance.read(access)
            allowance.admit(record)  # A refusal should not leave an upload behind.
        draft_id = request.draft_id or request.replace_draft_id
        item = await access.build_item(
            message.copy, request.request_id, is_replacement=bool(draft_id)
        )
        item.keywords.append("$seen")
        item.internal_time_ms = record.created_ms
        header = message.copy.header
        await join_original(access.mail, access.account_id, request.fields, header, item)
        counter = self._get_counter(access)
        append = delivery_pb2.AppendMessagesRequest(
            account_id=access.account_id,
            request_id=request.request_id,
            write_options=await access.build_write_options(request.write_options, counter.policy),
            messages=[item],
            cause=change_pb2.CHANGE_CAUSE_SENT,
            replace_message_id=draft_id,
        )

        async def write(changes: Sequence[DocumentChange]) -> delivery_pb2.AppendMessagesResponse:
            del append.document_changes[:]
            append.document_changes.extend(build_changes(changes))
            return await access.append(access.mail, append, MailboxRole.SENT)

        return await self._commit(access, record, message, write)

    async def _queue_without_copy(
        self,
        access: AccountAccess,
        request: pb.SendMessageRequest,
        record: SubmissionRecord,
        message: PreparedMessage,
    ) -> pb.SendMessageResponse:
        options = await access.build_write_options(request.write_options)

        async def write(changes: Sequence[DocumentChange]) -> document_pb2.WriteDocumentsResponse:
            documents = document_pb2.WriteDocumentsRequest(
                account_id=access.account_id,
                request_id=request.request_id,
                write_options=options,
                changes=build_changes(changes),
            )
            written: document_pb2.WriteDocumentsResponse = await call_store(access.store, documents)
            return written

        response = await self._commit(access, record, message, write)
        return pb.SendMessageResponse(
            state=response.state, served=response.served, submission=status.format_record(record)
        )

    def _uses_relay(self, access: AccountAccess) -> bool:
        return self._has_relay and not is_load_test_account(access.account_id)

    def _get_counter(self, access: AccountAccess) -> SendingCounter:
        key = (access.account_id, access.account.incarnation)
        return self._counters.setdefault(key, SendingCounter())

    async def _commit[
        T: (delivery_pb2.AppendMessagesResponse, document_pb2.WriteDocumentsResponse)
    ](
        self,
        access: AccountAccess,
        record: SubmissionRecord,
        message: PreparedMessage,
        write_changes: Callable[[Sequence[DocumentChange]], Awaitable[T]],
    ) -> T:
        """Write the record, the queue entry and the counts of a submission in one step."""
        counter = self._get_counter(access)
        kind = SUBMIT_KIND if self._uses_relay(access) else LOCAL_SUBMIT_KIND
        ref = EntryRef(access.account_id, access.account.incarnation, kind, record.submission_id)
        changes: list[DocumentChange] = [events.build_status_put(record, None)]
        changes.append(records.build_index_put(record))
        batch_put = batches.build_put(record)
        changes.append(batch_put)
        changes += await prepare_entry(access.store, ref, record, message)

        async def write(counts: Sequence[PutDocument]) -> T:
            written = await _write(write_changes, changes, counts)
            if counts and isinstance(written, delivery_pb2.AppendMessagesResponse):
                self._usage.record(access.account_id, counts[0], written)
            return written

        known = self._usage.find_documents(access)
        try:
            response = await counter.commit(access, record, write, known)
        except errors.LimitReachedError as error:
            collection = error.metadata.get("collection")
            if error.metadata.get("limit") == "collections":
                # Until an upgrade is finalized, this further collection counts against the limit.
                # It must not stop an account that could send with 0.7.0.
                changes.remove(batch_put)
            elif f"{collection}/" in _HISTORY_PREFIXES:
                await counter.make_space(access)
            else:
                raise
            response = await counter.commit(access, record, write)
        self._notify(ref, record.send_at_ms, _describe_new_entry(access, response, changes))
        return response


def _describe_new_entry(
    access: AccountAccess,
    response: delivery_pb2.AppendMessagesResponse | document_pb2.WriteDocumentsResponse,
    changes: Sequence[DocumentChange],
) -> NewEntry | None:
    if isinstance(response, delivery_pb2.AppendMessagesResponse):
        etag = response.document_etag
    else:
        etag = response.etag
    puts = {each.name: each for each in changes if isinstance(each, PutDocument)}
    return NewEntry(etag, puts, access.account) if etag else None


async def _write[T: (delivery_pb2.AppendMessagesResponse, document_pb2.WriteDocumentsResponse)](
    write_changes: Callable[[Sequence[DocumentChange]], Awaitable[T]],
    changes: Sequence[DocumentChange],
    counts: Sequence[PutDocument],
) -> T:
    """Make the write that accepts a submission. Raises EtagMismatchError if the counts changed."""
    try:
        return await write_changes([*changes, *counts])
    except errors.EtagMismatchError as error:
        if error.metadata.get("document") == USAGE_DOCUMENT:
            raise
        raise errors.OverloadedError("another attempt of this request is in progress") from None


def _is_cheap(request: pb.SendMessageRequest) -> bool:
    """Return whether a request is small, and contains its whole message."""
    is_stored = request.draft_id or request.blob_id or reads_stored_mail(request.fields)
    return is_small_request() and not is_stored


def _check_request(request: pb.SendMessageRequest) -> None:
    check_request_id(request.request_id)
    check_labels(request.labels, "labels")
    problems = {}
    source = request.WhichOneof("source")
    if source is None:
        problems["source"] = "one of fields, raw, blob_id and draft_id must be set"
    elif not getattr(request, source):
        problems[source] = "must not be empty"
    if request.draft_id and request.replace_draft_id:
        problems["replace_draft_id"] = "cannot be combined with draft_id"
    if request.skip_sent_copy and (request.draft_id or request.replace_draft_id):
        problems["skip_sent_copy"] = "cannot be combined with draft_id or replace_draft_id"
    if 0 < request.expire_time_ms <= request.send_time_ms:
        problems["expire_time_ms"] = "must be after send_time_ms"
    for field in ("send_time_ms", "expire_time_ms"):
        time_ms = getattr(request, field)
        if time_ms and time_ms < _YEAR_2000_MS:
            problems[field] = "must be 0 or a time in milliseconds since 1970, not in seconds"
    if request.send_time_ms > now_ms() + SCHEDULE_MAX_DAYS * DAY_MS:
        problems["send_time_ms"] = f"must be at most {SCHEDULE_MAX_DAYS} days ahead"
    if problems:
        raise errors.BadFieldError(fields=problems)


def _compute_fingerprint(request: pb.SendMessageRequest) -> str:
    """Return a hash of what a request sends. A retry may have other options or a new account ID."""
    # The hash covers the serialized request, one field at a time, because copying and serializing
    # a large message would take several times its size.
    digest = hashlib.sha256()
    for field, value in request.ListFields():
        if field.name == "fields":
            serialized = value.SerializeToString(deterministic=True)
            digest.update(encode_tag(field) + encode_varint(len(serialized)))
            digest.update(serialized)
        elif field.name == "raw":
            hashed = pb.SendMessageRequest(raw=hashlib.sha256(value).digest())
            digest.update(hashed.SerializeToString())
        elif field.name not in ("account_id", "write_options"):
            single = pb.SendMessageRequest(**{field.name: value})
            digest.update(single.SerializeToString(deterministic=True))
    return digest.hexdigest()
