"""Fuzz tests: no input crashes or hangs a decoder.

`make fuzz` uses more inputs than `make test`.
"""

import asyncio
import hashlib
import math
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from typing import Any

import google_crc32c
import pytest
from google.protobuf import message_factory
from google.protobuf.descriptor import Descriptor
from google.protobuf.message import DecodeError, Message
from tests.unit.node.services.test_node import ALICE, FIRST_MESSAGE, FakeNode, item, request_id
from tests.unit.node.test_housekeeper import make_housekeeper

import fuzzing
import golden_samples
from mailbox_audit import audit
from mailraft.internal.v1 import command_pb2, raft_pb2, record_pb2
from mailraft.mime import message_text
from mailraft.node.common.interfaces import Entry, EntryKind, LogCorruptError
from mailraft.node.engine import keys, records
from mailraft.node.engine.errors import CorruptionError
from mailraft.node.engine.errors import UnknownRecordFormatError as RecordFormatError
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.errors import MailstoreError, UnknownFormatError
from mailraft.node.mailstore.splits import ownership
from mailraft.node.peers.framing import FrameDecoder, FrameTooLargeError, encode_frame
from mailraft.node.services.base import BoundService, HandlerCall, to_error
from mailraft.node.services.mime import parts as mime
from mailraft.node.services.mime.derive import DERIVED_MAX_BYTES, derive
from mailraft.node.services.register import create_services
from mailraft.v1 import account_pb2, blob_pb2, delivery_pb2, search_pb2
from mailraft.wire import bodies, errors, limits, tokens
from mailraft.wire.slots import compute_slot

pytestmark = pytest.mark.timeout(0 if fuzzing.get_input_count() > fuzzing.INPUTS_DEFAULT else 120)

MAIL = fuzzing.load_malformed_messages()
UPLOAD_SAMPLING = 20  # Only one input in this many is used, because each stores half a MiB.
NFKD_MAX_CHARS = 18  # NFKD expands one character to at most this many.
LARGE = b"Subject: large\r\n\r\n".ljust(600_000, b"x")  # This is large enough for two upload parts.


@pytest.mark.slow
def test_header_and_mime_parsers() -> None:
    """Any bytes yield a bounded envelope, structure and text, with offsets inside the message."""

    def feed(raw: bytes) -> None:
        assert derive(raw).ByteSize() <= DERIVED_MAX_BYTES
        root = mime.parse(raw).root
        assert root.body_offset_bytes + root.body_size_bytes == len(raw)
        text = message_text.extract_searchable_text(raw)
        assert len(text.body) <= NFKD_MAX_CHARS * len(raw)
        assert len(text.fields) <= message_text.FIELDS_MAX

    assert fuzzing.run("mail", MAIL, feed) > fuzzing.get_input_count()


DECODERS: list[tuple[Callable[[bytes], object], tuple[type[Exception], ...]]] = [
    (records.decode_identity, (CorruptionError,)),
    (records.decode_group, (CorruptionError,)),
    (records.decode_hard_state, (CorruptionError,)),
    (records.decode_applied, (CorruptionError,)),
    (lambda data: records.parse_entry(1, 2, data), (LogCorruptError,)),
    *((kind.FromString, (DecodeError,)) for kind in golden_samples.list_stored_types()),
]


@pytest.mark.slow
def test_record_decoders() -> None:
    """A corrupt stored record either decodes or raises the documented corruption error."""
    seeds = [
        golden_samples.build_sample(kind).SerializeToString()
        for kind in golden_samples.list_stored_types()
    ]
    known = (RecordFormatError,)

    def feed(data: bytes) -> None:
        for decode, expected in DECODERS:
            with suppress(*expected, *known):
                decode(data)

    fuzzing.run("records", seeds, feed)


def test_peer_frame_decoder() -> None:
    """However the bytes of a peer stream are split into reads, the decoder returns the frames that
    they contain, and stops at the first oversized one.
    """
    bytes_max = 300
    frame = raft_pb2.ExchangeRequest(envelopes=[{"term": 7}]).SerializeToString()
    payloads = ([frame], [b"", frame, b""], [bytes(bytes_max), frame], [bytes(bytes_max + 1)])
    seeds = [b"".join(map(encode_frame, each)) for each in payloads]

    def feed(data: bytes) -> None:
        for read_bytes in (1 + len(data) % 7, len(data) + 1):
            decoder, decoded, is_rejected = FrameDecoder(bytes_max), b"", False
            try:
                for start in range(0, len(data), read_bytes):
                    decoder.feed(data[start : start + read_bytes])
                    while (payload := decoder.next_frame()) is not None:
                        assert len(payload) <= bytes_max
                        decoded += len(payload).to_bytes(4) + payload
            except FrameTooLargeError:
                is_rejected = True
            assert data.startswith(decoded)
            rest = data[len(decoded) :]
            announced = int.from_bytes(rest[:4]) if len(rest) >= 4 else 0
            assert is_rejected == (announced > bytes_max)
            assert is_rejected or len(rest) < 4 + announced

    fuzzing.run("peer frames", seeds, feed)


def test_body_and_token_decoders() -> None:
    """Corrupt bodies raise BodyCorruptError, and invalid tokens and IDs raise their own errors."""
    raws = (b"x", b"mail " * 200, bytes(range(256)))
    seeds = [bodies.encode(raw, dictionary) for raw in raws for dictionary in (0, 1)]
    state = tokens.encode_state(tokens.StateToken(1, 2, 3, 4))
    seeds += [
        each.encode() for each in (state, "M1a", "B1-2", tokens.encode_page_token(("a",), b"xyz"))
    ]

    def feed(data: bytes) -> None:
        for size_bytes in (1, 1_000, 256):
            with suppress(bodies.BodyCorruptError):
                bodies.decode(data, size_bytes)
        text = data.decode("utf-8", "replace")
        for parse in (
            tokens.decode_state,
            tokens.parse_mailbox_id,
            tokens.parse_message_id,
            tokens.parse_thread_id,
            tokens.parse_blob_id,
        ):
            with suppress(ValueError):
                parse(text)
        with suppress(errors.BadPageTokenError):
            tokens.decode_page_token(text, ("a",))

    fuzzing.run("tokens", seeds, feed)


async def _call_handler(
    services: list[BoundService], node: FakeNode, name: str, request: Message
) -> None:
    """Pass a request to its handler, and assert that any failure is a deliberate API error."""
    handler = next(each.handlers[name] for each in services if name in each.handlers)
    try:
        async with asyncio.timeout(30):
            await handler(request, HandlerCall(node, node.now_s() + 5))
    except (errors.MailraftError, MailstoreError) as error:
        api_error = to_error(error, name)
        assert not isinstance(api_error, errors.InternalError | errors.CommitUnknownError), (
            api_error
        )


def _list_request_types(services: list[BoundService]) -> dict[str, type[Message]]:
    return {
        name: message_factory.GetMessageClass(method.input_type)
        for each in services
        for name, method in each.descriptor.methods_by_name.items()
        if not (method.client_streaming or method.server_streaming)
    }


# These are valid values by field name, with which a request refers to existing objects.
_VALID_VALUES: dict[str, object] = {
    "account_id": ALICE,
    "mailbox_id": "F1",
    "source_mailbox_id": "F1",
    "mailbox_ids": "F1",
    "message_id": tokens.format_message_id(FIRST_MESSAGE),
    "message_ids": tokens.format_message_id(FIRST_MESSAGE),
    "ids": tokens.format_message_id(FIRST_MESSAGE),
    "blob_id": "B3-0",
    "thread_ids": tokens.format_thread_id(FIRST_MESSAGE),
    "thread_id": tokens.format_thread_id(FIRST_MESSAGE),
    "since_state": tokens.encode_state(tokens.StateToken(0, FIRST_MESSAGE, 1)),
    "has_keyword": "$seen",
    "name": "a name",
    "paths": "name",
    "targets": None,
    "raw": MAIL[0],
}
_OMITTED_FIELDS = {"read_options", "write_options", "page_token", "uid_validity", "etag", "derived"}


def _build_request(kind: type[Message], *, full: bool, depth: int = 1) -> Any:
    """Return a request with all fields set if `full` is true, or else only the essential ones."""
    request: Any = kind()
    for field in kind.DESCRIPTOR.fields:
        if field.name in _OMITTED_FIELDS or (
            field.name in _VALID_VALUES and _VALID_VALUES[field.name] is None
        ):
            continue
        value = getattr(request, field.name)
        if field.name == "request_id":
            request.request_id = request_id()
        elif field.name in _VALID_VALUES and field.message_type is None:
            valid_value: Any = _VALID_VALUES[field.name]
            if field.is_repeated:
                value.append(valid_value)
            else:
                setattr(request, field.name, valid_value)
        elif field.message_type is None:
            if full and not field.is_repeated and not isinstance(value, str | bytes):
                setattr(request, field.name, 1)
        elif depth < 5 and (full or field.name in ("messages", "deliveries", "recipients")):
            assert isinstance(field.message_type, Descriptor)
            if field.message_type.GetOptions().map_entry:
                if field.message_type.fields_by_name["value"].message_type is None:
                    value["k"] = "v"
                else:
                    value.get_or_create("k")
                continue
            child = _build_request(
                message_factory.GetMessageClass(field.message_type), full=full, depth=depth + 1
            )
            (value.add() if field.is_repeated else value).CopyFrom(child)
    return request


@pytest.mark.slow
def test_request_handlers() -> None:
    """Any request is served or rejected with an API error, never an internal error or
    COMMIT_UNKNOWN.
    """
    with asyncio.Runner() as runner:
        loop = runner.get_loop()
        failed: list[object] = []
        loop.set_exception_handler(lambda _, context: failed.append(context))
        node = FakeNode()
        services = create_services(node, node, "0", runner.run(_create_event()))
        create = account_pb2.CreateAccountRequest(account_id=ALICE, request_id=request_id())
        append = delivery_pb2.AppendMessagesRequest(
            account_id=ALICE, request_id=request_id(), messages=[item(raw) for raw in MAIL[:3]]
        )
        runner.run(_call_handler(services, node, "CreateAccount", create))
        runner.run(_call_handler(services, node, "AppendMessages", append))
        view = node.shard_of(ALICE).view
        assert any(key for key in view.rows)
        kinds = _list_request_types(services)
        names = sorted(kinds)
        names_by_type = {kinds[name]: name for name in names}
        seeds = [_build_request(kinds[name], full=full) for name in names for full in (False, True)]
        seeds += [_build_search(field) for field in search_pb2.TextField.values()]
        serialized_seeds = [
            bytes((names.index(names_by_type[type(each)]),)) + each.SerializeToString()
            for each in seeds
        ]

        def feed_wire(data: bytes) -> None:
            if data:
                with suppress(DecodeError):
                    feed(kinds[names[data[0] % len(names)]].FromString(data[1:]))

        def feed(request: Any) -> None:
            name = names_by_type[type(request)]
            if request.ByteSize() % 8:  # Most requests should pass the first checks.
                if hasattr(request, "account_id"):
                    request.account_id = ALICE
                if hasattr(request, "request_id"):
                    request.request_id = request_id()
            if keys.account_record(account_key_prefix(ALICE)) not in view.rows:
                create.request_id, append.request_id = request_id(), request_id()
                runner.run(_call_handler(services, node, "CreateAccount", create))
                runner.run(_call_handler(services, node, "AppendMessages", append))
            runner.run(_call_handler(services, node, name, request))
            assert not failed, failed

        fuzzing.run("wire requests", serialized_seeds, feed_wire)
        fuzzing.run_messages("requests", seeds, feed)


def _build_search(field: int) -> search_pb2.SearchMessagesRequest:
    text_filter = search_pb2.MessageFilter(
        text=search_pb2.TextMatch(field=field, value="e")  # type: ignore[arg-type]
    )
    return search_pb2.SearchMessagesRequest(account_id=ALICE, filter=text_filter)


def test_upload_streams() -> None:
    """Any upload header or chunk is accepted or rejected cleanly, and leaves no unaccounted
    data.
    """
    with asyncio.Runner() as runner:
        node = FakeNode()
        services = create_services(node, node, "0", runner.run(_create_event()))
        upload = next(
            each.handlers["UploadBlob"] for each in services if "UploadBlob" in each.handlers
        )
        create = account_pb2.CreateAccountRequest(account_id=ALICE, request_id=request_id())
        runner.run(_call_handler(services, node, "CreateAccount", create))
        header = blob_pb2.UploadHeader(
            account_id=ALICE, size_bytes=len(LARGE), sha256=hashlib.sha256(LARGE).digest()
        )
        chunks = [
            blob_pb2.UploadBlobRequest(
                chunk=blob_pb2.BlobChunk(data=data, crc32c=google_crc32c.value(data))
            )
            for data in (LARGE[at : at + 200_000] for at in range(0, len(LARGE), 200_000))
        ]

        async def send(first: blob_pb2.UploadHeader, *rest: blob_pb2.UploadBlobRequest) -> None:
            async def stream() -> AsyncIterator[blob_pb2.UploadBlobRequest]:
                for each in rest:
                    yield each

            try:
                async with asyncio.timeout(30):
                    await upload(first, stream(), HandlerCall(node, math.inf))
            except (errors.MailraftError, MailstoreError) as error:
                api_error = to_error(error, "UploadBlob")
                assert not isinstance(
                    api_error, errors.InternalError | errors.CommitUnknownError
                ), api_error

        def feed(request: blob_pb2.UploadBlobRequest) -> None:
            if request.WhichOneof("part") == "header":
                runner.run(send(request.header, *chunks))
            else:
                header.request_id = request_id()
                runner.run(send(header, chunks[0], request, chunks[2]))
            # Expire the upload, or the account hits its limit.
            node.time_ms += limits.UPLOAD_WINDOW_MS
            while runner.run(make_housekeeper(node, node.time_ms).run_round()):
                pass

        header_request = blob_pb2.UploadBlobRequest(header=header)
        header_request.header.request_id = request_id()
        fuzzing.run_messages("uploads", [header_request, chunks[1]], feed, share=UPLOAD_SAMPLING)
        shard = node.shard_of(ALICE)
        audit(shard.view, shard.bodies)


async def _create_event() -> asyncio.Event:
    return asyncio.Event()


class _CommandLog:
    """Applies commands for the account ALICE to a state machine in sequence, each of them twice."""

    def __init__(self) -> None:
        self.index = 10
        self.blob = record_pb2.BodyPosition()  # This is the blob of the last completed upload.
        self.replace_shard()

    def replace_shard(self) -> None:
        self._node = FakeNode()
        self._shard = self._node.shard_of(ALICE)
        self._upload_id = request_id()

    def has_account(self) -> bool:
        view = self._shard.view
        is_stored = view.get(keys.account_record(account_key_prefix(ALICE))) is not None
        return is_stored and compute_slot(ALICE) in ownership.read_slots(view)

    def apply(self, name: str, action: Any, number: int) -> None:
        self.index += 1
        if hasattr(action, "account_id") and number % 8:
            action.account_id = ALICE
        if name == "append" and number % 2:
            for each in action.items:
                each.blob.CopyFrom(self.blob)
        command = command_pb2.Command(
            time_ms=self._node.wall_ms() + self.index,
            request_id=self._upload_id if "upload" in name else request_id(),
            body_count=number % 3,
        )
        getattr(command, name).CopyFrom(action)
        batch = command_pb2.CommandBatch(format=1, commands=[command, command])
        entry = Entry(self.index, 1, EntryKind.COMMAND, batch.SerializeToString())
        try:
            done = self._shard.replica.machine.apply(self._shard.view, entry)
        except UnknownFormatError:
            return  # The command has a newer format, so a real replica would wait for an upgrade.
        self._shard.view.apply(done.effects)
        for reply in done.replies:
            if isinstance(reply, command_pb2.Reply) and reply.upload.HasField("blob"):
                self.blob.CopyFrom(reply.upload.blob)


@pytest.mark.parametrize(("slot", "length"), [(2**31 - 1, 1), (compute_slot(ALICE), 2**16)])
def test_a_pointer_that_no_key_can_hold_stops_no_replica(slot: int, length: int) -> None:
    """Its command is ignored or rejected, and the shard applies the next one."""
    log = _CommandLog()
    removal = command_pb2.RemoveLeftovers()
    removal.pointers.add(slot=slot, folded_name="a" * length)
    log.apply("remove_leftovers", removal, 1)
    update = command_pb2.UpdateNamePointers()
    update.pointers.add(base_name=ALICE, folded_name="a" * length)
    log.apply("update_name_pointers", update, 1)
    log.apply("create_account", command_pb2.CreateAccount(), 1)
    assert log.has_account()


@pytest.mark.slow
def test_log_commands() -> None:
    """The state machine applies or rejects every parsable command, and never crashes.

    A command that crashed it would permanently stop every replica of the shard.
    """
    log = _CommandLog()
    actions = command_pb2.Command.DESCRIPTOR.oneofs_by_name["action"].fields
    kinds = {}
    for field in actions:
        assert isinstance(field.message_type, Descriptor)
        kinds[field.name] = message_factory.GetMessageClass(field.message_type)
    names_by_type = {kind: name for name, kind in kinds.items()}
    seeds = _build_upload_commands()
    for kind in names_by_type:
        for full in (False, True):
            seed: Any = golden_samples.build_sample(kind) if full else kind()
            for precondition in ("if_in_state", "if_object"):
                if hasattr(seed, precondition):
                    seed.ClearField(precondition)
            if hasattr(seed, "messages") and hasattr(seed.messages, "uids"):
                seed.messages.CopyFrom(command_pb2.Selection(messages=[1, 2]))
            seeds.append(seed)

    def feed(action: Any) -> None:
        if not log.has_account():
            # After a split or an unfinished deletion, all further commands would be refused.
            if log.index % 10 == 0:
                log.replace_shard()
            log.apply("create_account", command_pb2.CreateAccount(), 1)
            log.apply("append", _build_append(), 1)
        log.apply(names_by_type[type(action)], action, action.ByteSize())

    fuzzing.run_messages("commands", seeds, feed)
    assert log.index > fuzzing.get_input_count()
    assert log.blob.index, "no upload was ever completed"


def _build_upload_commands() -> list[Any]:
    """Return the commands that upload two parts and append the blob, repeated to favor that
    order.
    """
    first_bytes, last_bytes = rules.UPLOAD_PART_MIN_BYTES, 9
    begin = command_pb2.BeginUpload(size_bytes=first_bytes + last_bytes, sha256=bytes(32))
    parts = []
    for offset, size_bytes in ((0, first_bytes), (first_bytes, last_bytes)):
        body = command_pb2.NewBody(size_bytes=size_bytes, stored_bytes=9, sha256=bytes(32))
        parts.append(command_pb2.UploadPart(offset_bytes=offset, body=body))
    item = command_pb2.AppendItem(blob=record_pb2.BodyPosition())
    return [begin, *parts, command_pb2.Append(items=[item])] * 6


def _build_append() -> command_pb2.Append:
    append = command_pb2.Append()
    append.items.add().body.CopyFrom(
        command_pb2.NewBody(size_bytes=1, stored_bytes=9, sha256=bytes(32))
    )
    return append
