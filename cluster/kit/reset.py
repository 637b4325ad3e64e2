"""Removes what a test has left in the kit's cluster.

A new cluster for each test was rejected. It takes seconds, and would break the
connections of a service that runs during all tests.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import batched
from typing import Final

from mailraft.accounts.domains import cache, records
from mailraft.client import AsyncClient, Consistency, DeleteDocument, errors
from mailraft.cluster.local.cluster import LocalCluster
from mailraft.cluster.ops.metrics import fetch_page, parse
from mailraft.cluster.ops.operator import AdminClient
from mailraft.v1 import admin_pb2
from mailraft.wire.name_search import WEB_ACCOUNT

CONCURRENT_DELETIONS: Final = 64
_LOGINS_METRIC: Final = "mailraft_gateway_logins_total"


async def delete_names(client: AsyncClient) -> None:
    """Delete all aliases and groups, and all accounts with their mail."""
    aliases = [each.name async for each in client.list_aliases()]
    for names in batched(aliases, CONCURRENT_DELETIONS, strict=False):
        await asyncio.gather(*(_delete_alias(client, each) for each in names))
    listing = client.list_accounts(consistency=Consistency.LINEARIZABLE)
    accounts = [each.account_id async for each in listing if each.account_id != WEB_ACCOUNT]
    for names in batched(accounts, CONCURRENT_DELETIONS, strict=False):
        await asyncio.gather(*(_delete_account(client, each) for each in names))


async def delete_domains(client: AsyncClient) -> None:
    """Delete the stored domains and the address policy."""
    listing = client.list_documents(
        records.ACCOUNT, records.PREFIX, consistency=Consistency.LINEARIZABLE
    )
    try:
        # The gateway publishes its settings only when it starts.
        names = [each.name async for each in listing if each.name != records.SETTINGS_DOCUMENT]
    except errors.AccountNotFoundError:
        return
    for batch in batched(names, CONCURRENT_DELETIONS, strict=False):
        await client.write_documents(records.ACCOUNT, [DeleteDocument(each) for each in batch])
    if names:
        await asyncio.sleep(cache.MAX_AGE_S)


async def restore_settings(operator: AdminClient, initial: admin_pb2.Settings) -> None:
    """Undo the changes to the cluster's settings."""
    current = await operator.settings()
    names = [each.name for each in initial.DESCRIPTOR.fields if each.name != "etag"]
    changed = [each for each in names if getattr(current, each) != getattr(initial, each)]
    if changed:
        settings = admin_pb2.Settings()
        settings.CopyFrom(initial)
        settings.etag = current.etag
        await operator.change_settings(settings, changed)


async def clear_login_throttle(cluster: LocalCluster) -> None:
    """Restart the gateway if a login has failed, because it counts the failures in memory.

    All tests log in from one address, so their wrong passwords would delay and finally block
    the logins of later tests.
    """
    [gateway] = cluster.gateways
    page = await fetch_page(cluster.metrics_address(gateway.name))
    if page is not None and not _has_wrong_logins(page):
        return
    gateway.kill()
    cluster.start_again(gateway)
    await cluster.wait_ready()


def _has_wrong_logins(page: str) -> bool:
    # Parsing the whole page would take longer than the rest of the reset.
    lines = [each for each in page.splitlines() if each.startswith(_LOGINS_METRIC)]
    counts = parse("\n".join(lines)).get(_LOGINS_METRIC, {})
    return any(count for labels, count in counts.items() if ("outcome", "wrong") in labels)


async def _delete_alias(client: AsyncClient, name: str) -> None:
    with suppress(errors.AliasNotFoundError):  # The service under test may still be running.
        await client.delete_alias(name)


async def _delete_account(client: AsyncClient, account_id: str) -> None:
    with suppress(errors.AccountNotFoundError):
        await client.delete_account(account_id, force=True)
