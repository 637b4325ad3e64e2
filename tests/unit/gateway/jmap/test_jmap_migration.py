"""What JMAP clients may do with the accounts of a domain that is being migrated."""

from __future__ import annotations

import pytest

from mailraft.accounts.domains import cache
from mailraft.accounts.domains.records import DomainRecord
from mailraft.accounts.domains.stages import LOCAL_MARK
from mailraft.accounts.domains.store import DomainStore

pytestmark = pytest.mark.asyncio(loop_scope="module")


async def test_an_account_that_has_not_moved_is_shared_read_only(site, monkeypatch):
    """An open session loses its write access at once, so it takes no UID of the old server."""
    monkeypatch.setattr(cache, "READ_DEADLINE_S", 60)
    await DomainStore(site.store).create(DomainRecord("shared.example", old_server="old:24"))
    owner = await site.add_user("owner@shared.example", attributes=LOCAL_MARK.to_attribute())
    member = await site.add_user("member@shared.example", attributes=LOCAL_MARK.to_attribute())
    await site.share(owner.name, member.name, "lrswi")
    assert "id" in await member.create("Email", owner.make_draft(), accountId=owner.account_id)
    await site.store.update_account(owner.name, attributes={}, keep_reserved_attributes=False)
    create = {"new": owner.make_draft()}
    refusal = await member.fail("Email/set", create=create, accountId=owner.account_id)
    assert refusal == "accountReadOnly"
    assert len((await member.call("Email/query", accountId=owner.account_id))["ids"]) == 1
