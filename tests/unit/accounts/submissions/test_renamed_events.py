"""The feed follows the submissions of a renamed account, and reveals them to no other owner."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from api_site import run_api_site
from mailraft.accounts.renaming import settings
from mailraft.accounts.renaming.protocol import AccountRename
from mailraft.accounts.renaming.settings import check_operator
from mailraft.accounts.submissions import records
from mailraft.accounts.submissions.events import build_status_put
from mailraft.accounts.submissions.records import RecipientRecord, RecipientState, SubmissionRecord
from mailraft.client import AsyncClient, ObjectType, PutDocument, errors
from mailraft.client.ids import request_ids
from mailraft.common.errors import ClusterError
from mailraft.v1.feed_pb2 import FeedFilter
from mailraft.wire import documents, rename_history
from mailraft.wire.feed import EventFilter
from mailraft.wire.rename_history import PastRename
from mailraft.wire.server.account_scope import AccountScope
from mailraft.wire.submissions import RENAMES_DOCUMENT, SUPPRESSED_COLLECTIONS, USAGE_DOCUMENT
from submission_feed import read_until_now, start_feed

FIRST = "shop@first.test"
SECOND = "shop@second.test"
THIRD = "shop@third.test"


@pytest.fixture
async def mail(tmp_path: Path) -> AsyncIterator[AsyncClient]:
    """Yield the client of a store that has the account FIRST."""
    async with run_api_site(tmp_path, gateways=0) as api:
        client = api.connect("admin")
        await client.create_account(FIRST)
        yield client


async def fail(mail: AsyncClient, account_id: str) -> None:
    """Store a failed submission whose recipient is the current name of its account."""
    record = SubmissionRecord(
        submission_id=records.derive_submission_id(request_ids.next()),
        sender=account_id,
        recipients=(RecipientRecord(account_id, RecipientState.FAILED),),
    )
    await mail.write_documents(account_id, [build_status_put(record, None)])


async def read_failures(mail: AsyncClient, cursor: str, name: str) -> list[str]:
    """Return the recipients of the events that a consumer of one account or domain receives."""
    options: dict[str, Any] = {"account_ids": [], "domains": ["example.org"]}
    options["account_ids" if "@" in name else "domains"].append(name)
    types = [ObjectType.SUBMISSION, ObjectType.ACCOUNT]
    events = await read_until_now(mail, cursor, types=types, **options)
    return [each.submission.recipient.email for each in events if each.HasField("submission")]


async def test_an_offline_consumer_follows_several_renames(mail: AsyncClient) -> None:
    """The accounts in between no longer exist, and the last rename leads back to the first name."""
    cursor = await start_feed(mail)
    await fail(mail, FIRST)
    for old, new in ((FIRST, SECOND), (SECOND, THIRD), (THIRD, FIRST)):
        await AccountRename(mail, old, new).run(keep_old_address=False)
        await fail(mail, new)
    for name in (FIRST, "first.test"):
        assert await read_failures(mail, cursor, name) == [FIRST, SECOND, THIRD, FIRST]
    assert await read_failures(mail, cursor, "other.test") == []


async def test_the_next_owner_of_a_name_does_not_follow(mail: AsyncClient) -> None:
    """The consumer from before the rename still does."""
    before = await start_feed(mail)
    await AccountRename(mail, FIRST, SECOND).run(keep_old_address=False)
    await mail.create_account(FIRST)
    after = await start_feed(mail)
    await fail(mail, SECOND)
    await AccountRename(mail, SECOND, THIRD).run()
    await fail(mail, THIRD)
    assert await read_failures(mail, before, FIRST) == [SECOND, THIRD]
    assert await read_failures(mail, after, FIRST) == []


async def test_an_interrupted_rename_is_followed(
    mail: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The new account receives bounces directly after the commit point."""
    cursor = await start_feed(mail)
    monkeypatch.delattr(AccountRename, "_finish")
    with pytest.raises(AttributeError):
        await AccountRename(mail, FIRST, SECOND).run()
    await fail(mail, SECOND)
    assert await read_failures(mail, cursor, FIRST) == [SECOND]


@pytest.mark.parametrize("is_renamed", [False, True])
async def test_recipients_stay_hidden_without_the_successor(
    mail: AsyncClient, is_renamed: bool
) -> None:
    """The certificate of the successor outlasts its account."""
    cursor = await start_feed(mail)
    await fail(mail, FIRST)
    await mail.delete_account(FIRST)
    assert await read_failures(mail, cursor, FIRST) == [FIRST]
    await mail.create_account(FIRST)
    if is_renamed:
        await AccountRename(mail, FIRST, SECOND).run()
        assert await read_failures(mail, cursor, FIRST) == [""]
        await AccountRename(mail, SECOND, FIRST).run()
    else:
        await mail.delete_account(FIRST)
    assert await read_failures(mail, cursor, FIRST) == [""]


def test_a_certificate_is_not_widened_by_a_rename() -> None:
    """The stream fails, unless a single account that nobody has named leaves a domain."""
    rename = PastRename(FIRST, "")
    domain = AccountScope(domains=("first.test",))
    assert not EventFilter(FeedFilter(), domain).follows_renames([rename], SECOND)
    for event_filter, each in (
        (EventFilter(FeedFilter(account_ids=[FIRST]), domain), rename),
        (EventFilter(FeedFilter(), AccountScope((FIRST,))), rename),
        (EventFilter(FeedFilter(), domain), rename._replace(renames_domain=True)),
    ):
        with pytest.raises(errors.AccountNotAllowedError, match="both names"):
            event_filter.follows_renames([each], SECOND)


def test_an_account_that_leaves_a_renamed_domain_does_not_stop_the_feed() -> None:
    """A second rename of the whole domain still requires a new certificate."""
    scope = AccountScope(domains=("first.test", "second.test"))
    event_filter = EventFilter(FeedFilter(domains=["first.test"]), scope)
    first = PastRename(FIRST, "", renames_domain=True)
    assert event_filter.follows_renames([first], SECOND)
    assert not event_filter.follows_renames([first, PastRename(SECOND, "")], THIRD)
    with pytest.raises(errors.AccountNotAllowedError):
        event_filter.follows_renames([first, PastRename(SECOND, "", renames_domain=True)], THIRD)


@pytest.mark.slow
async def test_a_service_renames_but_writes_no_history(tmp_path: Path) -> None:
    """An earlier rename by an operator does not make the admin certificate necessary."""
    async with run_api_site(tmp_path, gateways=0) as api:
        service = api.connect("client")
        await service.create_account(FIRST)
        await AccountRename(service, FIRST, SECOND, operator=api.connect("admin")).run()
        with pytest.raises(errors.PermissionDeniedError):
            await service.write_documents(SECOND, [PutDocument(RENAMES_DOCUMENT)])
        await check_operator(service, service, SECOND)
        rename = AccountRename(service, SECOND, THIRD)
        await rename.run()
        assert "do not follow" in rename.notes[0]


@pytest.mark.parametrize("content", [b"\xff", b"1", b"[[]]", b'[["a","b",0,1e999]]'])
def test_an_invalid_history_is_empty(content: bytes) -> None:
    """An exception would stop every consumer of the shard at that record."""
    assert rename_history.decode(content) == []


@pytest.mark.slow
async def test_the_check_before_a_rename_skips_the_suppression_list(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It still finds the counts, which sort after the list."""
    table = Mock(wraps=documents, SUPPRESSIONS=documents.SUPPRESSIONS)
    monkeypatch.setattr(settings, "documents", table)
    async with run_api_site(tmp_path, gateways=0) as api:
        service = api.connect("client")
        await service.create_account(FIRST)
        entries = [PutDocument(f"{each}/0") for each in SUPPRESSED_COLLECTIONS]
        await service.write_documents(FIRST, entries)
        await check_operator(service, service, FIRST)
        assert table.get_kind.call_count == 1
        await api.connect("admin").write_documents(FIRST, [PutDocument(USAGE_DOCUMENT)])
        with pytest.raises(ClusterError, match="cannot be copied"):
            await check_operator(service, service, FIRST)
