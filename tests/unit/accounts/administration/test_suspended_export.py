"""Tests the export of accounts whose domain is suspended."""

from __future__ import annotations

from unittest.mock import Mock

from mailraft.accounts.domains.records import DomainRecord
from mailraft.accounts.domains.store import DomainStore
from mailraft.accounts.logins.exporting import export_accounts


async def test_an_export_names_the_users_of_a_suspended_domain(client):
    """The operator learns which users the other server would admit again."""
    await DomainStore(client).create(DomainRecord("other.test", suspended=True))
    users = [await client.get_account(each) for each in ("ann@mine.test", "eve@other.test")]
    table = await export_accounts(client, users, Mock())
    assert [each.name for each in table.notices if "suspended" in each.why] == ["eve@other.test"]
