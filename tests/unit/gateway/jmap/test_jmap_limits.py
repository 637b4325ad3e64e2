"""Each limit is enforced with the error of RFC 8620 or RFC 8621, in bounded memory."""

from __future__ import annotations

import asyncio
import json
import tracemalloc

import pytest

from jmap_site import make_message
from mailraft.gateway.jmap.core import buffers, limits
from mailraft.gateway.jmap.core.errors import HttpProblemError, MethodError, SetError
from mailraft.gateway.jmap.core.pointers import apply_patch
from mailraft.gateway.jmap.core.request import parse_request
from mailraft.gateway.jmap.exchange import HttpExchange
from mailraft.gateway.jmap.logins import PROTOCOL
from mailraft.gateway.jmap.message.fields import is_address
from mailraft.gateway.jmap.message.parsing import BodyRequest, is_message, parse_email
from mailraft.gateway.jmap.methods.table import METHODS
from mailraft.wire import errors
from mailraft.wire.fairness.usage import process_usage
from mailraft.wire.limits import CHUNK_BYTES

pytestmark = pytest.mark.asyncio(loop_scope="module")
JSON = {"Content-Type": "application/json"}
EMPTY_REQUEST = b'{"using":[],"methodCalls":[]}'


@pytest.mark.parametrize(
    ("body", "kind"),
    [
        (b"{", "notJSON"),
        (b'{"a":1,"a":2}', "notJSON"),
        (b'"\\ud800"', "notJSON"),
        (b'"\xff"', "notJSON"),
        (b"[NaN]", "notJSON"),
        (b"[1e999]", "notJSON"),
        (b"[" * 65 + b"]" * 65, "notJSON"),
        (b'["\\\\","\\"' + b"[" * 65 + b'"]', "notRequest"),
        (b'{"using":[],"methodCalls":[["a",{}]]}', "notRequest"),
        (b'{"using":["a"],"methodCalls":[]}', "unknownCapability"),
    ],
)
async def test_a_malformed_request_is_refused(body, kind):
    """Only I-JSON of limited depth is parsed, and brackets within strings do not count."""
    with pytest.raises(HttpProblemError) as caught:
        parse_request(body)
    assert caught.value.body["type"] == f"urn:ietf:params:jmap:error:{kind}"


@pytest.mark.parametrize("unit", [b"[", b"{},", b'"ab",', b'{"a":', b"1,", b'"', b"9"])
async def test_the_largest_hostile_request_takes_little_memory(unit):
    """Too many values are refused before any of them is built."""
    body = b"[" + unit * (limits.REQUEST_MAX_BYTES // len(unit) - 1)
    tracemalloc.start()
    try:
        with pytest.raises(HttpProblemError):
            parse_request(body)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 4 * len(body)


async def test_the_sizes_of_requests_and_uploads_are_limited(user, monkeypatch):
    """The advertised size is accepted and one more byte is not, with or without Content-Length."""
    monkeypatch.setattr(limits, "REQUEST_MAX_BYTES", 100)
    monkeypatch.setattr(limits, "UPLOAD_MAX_BYTES", 200)
    core = (await user.read_session())["capabilities"][limits.CORE]
    paths = {"maxSizeRequest": "/jmap/api", "maxSizeUpload": f"/jmap/upload/{user.account_id}"}
    for name, path in paths.items():
        largest = EMPTY_REQUEST.ljust(core[name])
        assert (await user.fetch("POST", path, headers=JSON, data=largest))[0] == 200
        for chunked in (None, True):
            options = {"headers": JSON, "data": largest + b" ", "chunked": chunked}
            assert (await user.fetch("POST", path, **options))[1]["limit"] == name


async def test_concurrent_requests_and_uploads_are_limited(user):
    """Exactly the advertised number of requests is admitted."""

    async def send_late(release):
        yield EMPTY_REQUEST[:1]
        await release.wait()
        yield EMPTY_REQUEST[1:]

    core = (await user.read_session())["capabilities"][limits.CORE]
    upload_path = f"/jmap/upload/{user.account_id}"
    totals = process_usage.find_totals(PROTOCOL)
    refusals = totals.refusals
    for name, path in (
        ("maxConcurrentRequests", "/jmap/api"),
        ("maxConcurrentUpload", upload_path),
    ):
        release = asyncio.Event()
        tasks = [
            asyncio.create_task(user.fetch("POST", path, headers=JSON, data=send_late(release)))
            for _ in range(core[name] + 1)
        ]
        [refused], admitted = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        release.set()
        assert refused.result()[1]["limit"] == name
        assert {status for status, _ in await asyncio.gather(*admitted)} == {200}
    assert totals.refusals == refusals + 2


async def test_the_numbers_of_calls_and_objects_are_limited(user):
    """Each /get and /set method refuses more objects than the session allows."""
    core = (await user.read_session())["capabilities"][limits.CORE]
    body = {"using": [], "methodCalls": [["a", {}, "b"]] * (core["maxCallsInRequest"] + 1)}
    assert (await user.fetch("POST", "/jmap/api", json=body))[1]["limit"] == "maxCallsInRequest"
    ids = ["x"] * (core["maxObjectsInGet"] + 1)
    changed = ids[: core["maxObjectsInSet"] + 1]
    for name in METHODS:
        if name.endswith("/get"):
            assert await user.fail(name, ids=ids, emailIds=ids) == "requestTooLarge"
        elif name.endswith("/set"):
            assert await user.fail(name, destroy=changed) == "requestTooLarge"


async def test_the_limits_of_an_account_are_enforced(user, monkeypatch):
    """An Email or a Mailbox beyond the capabilities of the account is not created."""
    monkeypatch.setattr(limits, "ATTACHMENTS_MAX_BYTES", 15)
    session = await user.read_session()
    mail = session["accounts"][user.account_id]["accountCapabilities"][limits.MAIL]
    for expected, values in {
        "tooManyMailboxes": {
            "mailboxIds": {f"F{n}": True for n in range(mail["maxMailboxesPerEmail"] + 1)}
        },
        "tooManyKeywords": {"keywords": {f"k{n}": True for n in range(129)}},
        "tooLarge": {"attachments": [{"blobId": await user.upload(b"8 bytes.")}] * 2},
    }.items():
        assert (await user.create("Email", user.make_draft(**values)))["type"] == expected
    name = "n" * mail["maxSizeMailboxName"]
    depth = mail["maxMailboxDepth"]
    chain = {f"{n + 1}": {"name": name, "parentId": f"#{n}"} for n in range(depth)}
    chain |= {"0": {"name": name}, "long": {"name": name + "n"}}
    refused = (await user.call("Mailbox/set", create=chain))["notCreated"]
    properties = {key: each["properties"] for key, each in refused.items()}
    assert properties == {str(depth): ["parentId"], "long": ["name"]}


async def test_deep_and_wide_filters_are_refused(user):
    """The deepest allowed filter also fits into the limits of the store."""
    email_id = await user.store(make_message("one"))
    deepest = {"text": "text one", "minSize": 1}
    for _ in range(limits.FILTER_DEPTH_MAX - 1):
        deepest = {"operator": "AND", "conditions": [deepest, {}]}
    assert (await user.call("SearchSnippet/get", emailIds=[email_id], filter=deepest))["list"]
    for conditions in ([deepest], [{}] * limits.FILTER_NODES_MAX, [{"text": "a " * 500}]):
        refused = {"operator": "NOT", "conditions": conditions}
        assert await user.fail("Email/query", filter=refused) == "unsupportedFilter"


async def test_references_cannot_multiply_a_response(user, monkeypatch):
    """Calls that double the previous response stop at maxSizeRequest."""
    monkeypatch.setattr(limits, "REQUEST_MAX_BYTES", 100_000)
    calls = [("Core/echo", {"text": "x" * 100})]
    for number in range(limits.CALLS_MAX - 1):
        reference = {"resultOf": str(number), "name": "Core/echo", "path": ""}
        calls.append(("Core/echo", {"#a": reference, "#b": reference}))
    responses = await user.request(*calls)
    assert responses[1][1]["b"] == responses[0][1]
    assert responses[-1][1]["type"] == "invalidResultReference"
    assert len(json.dumps(responses)) < 120_000


async def test_a_large_response_is_spooled_and_a_larger_one_is_refused(user, monkeypatch):
    """The limit applies to all calls of a request together."""
    monkeypatch.setattr(limits, "RESPONSE_MAX_BYTES", 1_000_000)
    text = ("x" * 99 + "\n") * 6_000
    email_id = await user.store(f"Subject: long\n\n{text}".encode())
    call = ("Email/get", {"ids": [email_id], "fetchAllBodyValues": True})
    first, second = await user.request(call, call)
    assert first[1]["list"][0]["bodyValues"]["1"]["value"] == text
    assert second[1]["type"] == "requestTooLarge"


async def test_a_full_pool_admits_work_only_after_a_release(monkeypatch):
    """A response that grows delays other large work, and oversized work runs alone."""
    monkeypatch.setattr(buffers, "WAIT_MAX_S", 0.01)
    pool = buffers.BufferPool("jmap_requests", 100)
    async with pool.reserve("alice", 10) as reservation:
        reservation.grow(90)
        with pytest.raises(errors.OverloadedError):
            await pool.reserve("alice", 10).__aenter__()
    async with pool.reserve("alice", 1_000):
        assert pool.used_bytes == 1_000


async def test_a_creation_id_cannot_stand_for_a_long_text(user):
    """Each patch that refers to the creation ID would hold a copy of the text."""
    for length, expected in ((255, 200), (256, 400)):
        body = {"using": [], "methodCalls": [], "createdIds": {"a": "F" * length}}
        assert (await user.fetch("POST", "/jmap/api", json=body))[0] == expected


@pytest.mark.parametrize(
    ("field", "name"),
    [
        (b"To:" + b"a@b," * 10, "header:To:asAddresses:all"),
        (b"To:" + b"a@b," * 10, "header:To:asGroupedAddresses:all"),
        (b"X:" + b"<ab>" * 30, "header:X:asMessageIds:all"),
        (b"X:\n" * 10 + b"X:", "header:Absent"),
    ],
)
async def test_a_parsed_header_counts_with_the_size_of_its_objects(field, name, monkeypatch):
    """A few bytes of a header can become an object of hundreds of bytes."""
    monkeypatch.setattr(limits, "RESPONSE_MAX_BYTES", 100_000)
    request = BodyRequest((), False, False, False, 0)
    line = field + b"\n"
    assert name in parse_email(line + b"\n", "M1", [name], request)
    with pytest.raises(MethodError, match="would exceed"):
        parse_email(line * 100 + b"\n", "M1", [name], request)


async def test_an_overlong_address_is_not_parsed():
    """The recipients of one request could otherwise be ten megabytes of tokens."""
    assert is_address("a" * 64 + "@example.org")
    assert not is_address("a." * 200 + "a@example.org")


async def test_only_the_beginning_of_a_blob_is_searched_for_a_field():
    """The search runs on the event loop."""
    assert is_message(b"a" * 997 + b":")
    assert not is_message(b"a" * 100_000 + b":")


async def test_a_patch_with_a_deep_path_is_refused_before_it_is_split():
    """The paths of one request could otherwise have millions of tokens."""
    with pytest.raises(SetError, match="at most 4 levels"):
        apply_patch({}, {"a/b/c/d/e": True})


async def test_the_words_of_a_search_text_are_limited(user):
    """The gateway refuses them before it builds a condition for each."""
    assert (await user.call("Email/query", filter={"text": "a " * 128}))["ids"] == []
    assert await user.fail("Email/query", filter={"text": "a " * 129}) == "unsupportedFilter"


async def test_a_download_has_no_seat_while_it_writes(site, user, monkeypatch):
    """A client that stops reading at any chunk would otherwise delay the commands of others."""
    content = bytes(3 * CHUNK_BYTES)
    blob_id = await user.upload(content)
    [gateway] = site.api.gateways
    seat_counts = []
    write = HttpExchange.write

    async def count_seats_and_write(exchange, data):
        seat_counts.append(len(gateway._admission._start_times_s))
        await write(exchange, data)

    monkeypatch.setattr(HttpExchange, "write", count_seats_and_write)
    assert await user.download(blob_id) == (200, content)
    assert len(seat_counts) > 1
    assert not any(seat_counts)
