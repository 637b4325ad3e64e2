"""Tests of the calls to the store that submissions share or omit."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from mailraft.accounts.queue.entries import build_removal
from mailraft.accounts.shared_calls import SharedDocuments, SharedDocumentsTable
from mailraft.accounts.submissions.limits import set_limits
from mailraft.client import PutDocument, errors
from mailraft.client.ids import request_ids
from mailraft.gateway.queue import attempt
from released_mail import ANNA, BOB, CAROL, DAVE, ReleaseSite, run_release_site
from scripted_relay import wait_until
from store_calls import record_store_calls

RELAYED = "RELAYED 2.0.0"


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[ReleaseSite]:
    """Yield a site without gateways."""
    async with run_release_site(tmp_path) as running:
        yield running


async def test_concurrent_calls_are_combined_but_fail_separately(site: ReleaseSite) -> None:
    """Each caller gets its own documents, and only its own precondition can fail its write."""
    documents = SharedDocuments(site.client, ANNA)

    async def create(*names: str) -> list[str | BaseException]:
        puts = [PutDocument(f"notes/{each}", if_absent=True) for each in names]
        writes = (documents.write([each]) for each in puts)
        return await asyncio.gather(*writes, return_exceptions=True)

    with record_store_calls() as calls:
        [etag] = set(await create("a", "b", "c"))
        reads = await asyncio.gather(*(documents.read([f"notes/{each}"]) for each in "abz"))
    assert calls.tunneled == {"WriteDocuments": 1, "GetDocuments": 1}
    assert [list(each.found) for each in reads] == [["notes/a"], ["notes/b"], []]
    assert reads[0].found["notes/a"].etag == etag
    outcomes = await create("d", "a", "e")
    assert list(map(type, outcomes)) == [str, errors.EtagMismatchError, str]


async def test_cancelled_caller_strands_no_other(
    site: ReleaseSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The changes that a cancelled caller had taken along are written by their own caller."""
    documents = SharedDocuments(site.client, ANNA)
    is_writing = asyncio.Event()

    async def hang(*_: object) -> None:
        is_writing.set()
        await asyncio.Event().wait()

    with monkeypatch.context() as patch:
        patch.setattr(site.client, "write_documents", hang)
        first, second = (
            asyncio.create_task(documents.write([PutDocument(name, if_absent=True)]))
            for name in ("notes/a", "notes/b")
        )
        await is_writing.wait()
    first.cancel()
    await second
    assert list((await documents.read(["notes/a", "notes/b"])).found) == ["notes/b"]


async def test_incarnations_share_no_calls(site: ReleaseSite) -> None:
    """Work that remains for a deleted account cannot read the documents of its successor."""
    table = SharedDocumentsTable(site.client)
    deleted = await site.client.get_account(BOB)
    await site.client.delete_account(BOB)
    await site.client.create_account(BOB)
    successor = await site.client.get_account(BOB)
    current = table.open(BOB, successor.incarnation)
    await current.write([PutDocument("notes/a", if_absent=True)])
    with pytest.raises(errors.AccountNotFoundError):
        await table.open(BOB, deleted.incarnation).read(["notes/a"])


@pytest.mark.parametrize("expected", ["CANCELLED", "FAILED 5.7.1"])
async def test_remembered_mail_is_not_sent_after_a_change(
    site: ReleaseSite, monkeypatch: pytest.MonkeyPatch, expected: str
) -> None:
    """Mail that waits in the gateway's memory obeys a cancellation and a disabled account."""
    monkeypatch.setattr(attempt, "_STORE_TIME_MAX_AGE_S", 3_600)  # A slow test reads no entry.
    await site.start_gateway(concurrency=1, poll_interval_s=3_600)
    gate = site.relay.gates["."] = asyncio.Event()
    await site.send(CAROL)
    await wait_until(lambda: site.relay.waiting)
    stopped = await site.send(DAVE)
    await site.send(CAROL)  # The queue is not empty until the only worker has passed `stopped`.
    if expected == "CANCELLED":
        await site.client.cancel_submission(ANNA, stopped.id)
    else:
        await site.client.disable_account(ANNA)
    gate.set()
    await site.wait_for_queue()
    assert not any(DAVE in each for each in site.relay.commands)
    assert await site.read_status(stopped) == [expected]


async def test_status_is_stored_without_the_entry(site: ReleaseSite) -> None:
    """The write that would also remove the entry still records the mail if the entry is gone."""
    await site.start_gateway()
    gate = site.relay.gates["."] = asyncio.Event()
    sent = await site.send(CAROL)
    await wait_until(lambda: site.relay.waiting)
    [listed] = await site.list_entries()
    await site.client.write_documents(ANNA, build_removal(listed.ref, 1, listed.etag))
    gate.set()

    async def is_relayed() -> bool:
        return await site.read_status(sent) == [RELAYED]

    await wait_until(is_relayed)


async def test_retry_of_a_small_request_is_recognized_by_its_write(site: ReleaseSite) -> None:
    """Retries are neither sent nor counted again, and succeed at the account's limit."""
    await site.start_gateway()
    await set_limits(site.api.connect(), ANNA, {"per_hour": 2})
    request_id = request_ids.next()
    first = await site.send(CAROL, request_id=request_id)
    await site.wait_for_queue()
    assert (await site.send(CAROL, request_id=request_id)).id == first.id
    with pytest.raises(errors.RequestIdReusedError):
        await site.send(DAVE, request_id=request_id)
    await site.send(DAVE)
    assert (await site.send(CAROL, request_id=request_id)).id == first.id
    await site.wait_for_queue()
    assert len(site.relay.messages) == 2
