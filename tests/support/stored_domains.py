"""Stores many domains quickly, and simulates the failure of the shard that holds them."""

from __future__ import annotations

from collections.abc import Collection

import pytest

from mailraft.accounts.document_batches import write_in_batches
from mailraft.accounts.domains.records import ACCOUNT, NAMES_PREFIX, DomainRecord, encode_record
from mailraft.client import AsyncClient, Consistency, PutDocument, errors


async def store_domains(client: AsyncClient, count: int) -> None:
    """Store d0.example, d1.example and so on in a cluster that already has a domain."""
    records = (DomainRecord(f"d{number}.example") for number in range(count))
    changes = (PutDocument(NAMES_PREFIX + each.name, encode_record(each)) for each in records)
    await write_in_batches(client, ACCOUNT, changes)


def fail_domain_reads(
    client: AsyncClient,
    monkeypatch: pytest.MonkeyPatch,
    levels: Collection[Consistency] = tuple(Consistency),
) -> None:
    """Make a client's reads of the domains fail at some consistency levels."""
    original = client.get_account

    async def get_account(account_id, **options):
        if account_id == ACCOUNT and options["consistency"] in levels:
            raise errors.UnavailableError("the shard is down")
        return await original(account_id, **options)

    monkeypatch.setattr(client, "get_account", get_account)
