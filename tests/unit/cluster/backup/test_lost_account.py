"""Tests what the restores after a forced recovery report, from a backup and from a kept copy."""

from __future__ import annotations

from functools import partial

import pytest

from mailraft.accounts.queue.entries import EntryRef, build_entry
from mailraft.client import AsyncClient, PutDocument
from mailraft.client.ids import request_ids
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.restoring import deliveries, ledger, lost_account
from mailraft.cluster.backup.restoring.from_copies import restore_from_copy
from mailraft.cluster.backup.restoring.recovery import restore_lost_mail
from mailraft.cluster.backup.restoring.restore import restore_account
from mailraft.cluster.backup.shard_map import find_shard
from mailraft.node.consensus.settings import RaftSettings
from mailraft.wire import errors
from managesieve_client import PASSWORD_HASH
from recovered_site import RecoveredSite, build_message

QUICK_ELECTIONS = RaftSettings(heartbeat_s=0.01).scale_timeouts(0.1)

pytestmark = pytest.mark.slow
each_source = pytest.mark.parametrize("source", ["backup", "copy"])


@pytest.fixture(autouse=True)
def _skip_lease_wait(monkeypatch):
    """Let the only node lead at once after a restart, because no other one can hold a lease."""
    monkeypatch.setattr("mailraft.node.server.read_promise_bound_s", lambda _: 0.0)


@pytest.fixture
async def site(tmp_path):
    """Yield a site of two shards with an empty store, on which alice has the message "old"."""
    async with RecoveredSite(tmp_path, shards=2, consensus=QUICK_ELECTIONS) as site:
        site.store = DirectoryStore(tmp_path / "store", create=True)
        await site.client.create_account("alice")
        await site.deliver("alice", "old")
        yield site


async def recover(site, source):
    """Save the state in a source, lose it, and return a function that restores from the source."""
    if source == "copy":
        restore = partial(restore_from_copy, await site.save())
    else:
        async with site.open_target() as target:
            site.manifest = await create(target.nodes, site.store)
        restore = partial(restore_lost_mail, site.store, site.map.cluster_id)
    await site.recover()

    async def run(*names, **options):
        async with site.open_target() as target:
            return await restore(target, names or None, **options)

    return run


def count_appended(result):
    """Return the number of appended messages of each account that has received any."""
    return {each.account_id: each.appended for each in result.accounts if each.appended}


@each_source
async def test_a_dry_run_predicts_the_report(site, source, tmp_path, monkeypatch):
    """The name bob was free at the cut, although an earlier account had it."""
    monkeypatch.setattr(ledger, "ENTRIES_PER_DOCUMENT_MAX", 1)
    await site.client.create_account("bob")
    await site.client.delete_account("bob")
    await site.client.set_password("alice", PASSWORD_HASH, name="survivor")
    await site.cut()
    await site.client.create_account("bob")
    await site.client.set_password("bob", PASSWORD_HASH)
    ref = EntryRef("bob", "", "smtp", "queued")
    queued = [build_entry(ref, {}, 1), PutDocument(ref.get_chunk_name(0), b"x")]
    await site.client.write_documents("bob", queued)
    await site.deliver("alice", "lost", "lost")
    await site.client.set_password("alice", PASSWORD_HASH, name="phone")
    await site.deliver("bob", "lost")
    restore = await recover(site, source)
    await site.purge("alice", "old")
    scratch = tmp_path / "scratch"
    scratch.mkdir()
    progress = []

    def record(size_bytes):
        assert any(scratch.iterdir())
        progress.append(size_bytes)

    size_bytes = len(build_message("lost"))
    note = "the password 'phone' was set in the lost changes, and is not restored"
    for dry_run in (True, False):
        assert not [each async for each in site.client.list_documents("alice")]
        progress.clear()
        options = {"scratch_directory": scratch, "on_progress": record, "dry_run": dry_run}
        result = await restore(requeue=True, **options)
        alice, bob = sorted(result.accounts, key=lambda each: each.account_id)
        assert (alice.appended, alice.new_bytes, alice.deleted) == (2, 2 * size_bytes, 1)
        assert (alice.notes, bob.appended, bob.requeued, result.failed) == ([note], 1, 1, [])
        chunks = site.manifest.chunks() if source == "backup" else ()
        read_bytes = sum(each.size_bytes for each in chunks)
        assert sum(progress) == read_bytes + (0 if dry_run else 3 * size_bytes)
    assert len(await site.client.list_passwords("bob")) == 1
    await site.purge("alice", "lost", "lost")
    again = await restore("alice")
    assert [(each.appended, each.deleted) for each in again.accounts] == [(0, 3)]


@each_source
async def test_only_the_named_accounts_of_recovered_shards_are_restored(site, source):
    """The operator learns of each name for which nothing was done."""
    by_shard = {1: [], 2: []}
    for number in range(20):
        by_shard[find_shard(site.map, f"user{number}")].append(f"user{number}")
    named, unnamed, unknown, *_ = by_shard[1]
    unforced = by_shard[2][0]
    await site.cut()
    for name in (named, unnamed, unforced):
        await site.client.create_account(name)
        await site.deliver(name, "lost")
    old = await site.save()
    await recover(site, "backup")
    restore = partial(restore_lost_mail, site.store, site.map.cluster_id)
    if source == "copy":
        restore = partial(restore_from_copy, old)
    async with site.open_target() as target:
        target.map.shards[1].configuration_version = 1
        result = await restore(target, [named, unknown, unforced])
        assert count_appended(result) == {named: 1}
        assert [each.partition(":")[0] for each in result.failed] == [unknown]
        skipped = [each for each in result.notes if not each.startswith("read shard 1 in ")]
        assert skipped == [f"{unforced} was skipped, because its shard had no forced recovery"]
        assert count_appended(await restore(target)) == {unnamed: 1}


@pytest.mark.parametrize("kind", ["state", "body_chunks"])
async def test_a_damaged_backup_holds_up_only_its_own_shard(site, kind):
    """The intact messages of an account are restored only if a partial restore is accepted."""
    names = (f"user{number}" for number in range(20))
    other = next(e for e in names if find_shard(site.map, e) != find_shard(site.map, "alice"))
    await site.cut()
    await site.client.create_account(other)
    for name in ("alice", other):
        await site.deliver(name, f"for {name}")
    restore = await recover(site, "backup")
    [chunk] = getattr(site.manifest.shard(find_shard(site.map, "alice")), kind)
    site.store.delete(chunk.name)
    result = await restore()
    [failure] = result.failed
    assert (chunk.name in failure, count_appended(result)) == (True, {other: 1})
    result = await restore("alice", accept_partial=True)
    damaged = [problem for each in result.accounts for problem in each.damaged]
    assert (len(result.failed), len(damaged)) == ((1, 0) if kind == "state" else (0, 1))


@pytest.mark.parametrize("rival", ["restore", "operator"])
async def test_an_account_that_appears_meanwhile_gets_mail_only_from_a_restore(
    site, monkeypatch, rival
):
    """The account that an operator creates under the name may belong to another person."""
    await site.cut()
    await site.client.create_account("bob")
    await site.deliver("bob", "lost")
    restore = await recover(site, "copy")
    compare_account = lost_account.compare_account

    async def interfere(*arguments):
        monkeypatch.setattr(lost_account, "compare_account", compare_account)
        await (restore() if rival == "restore" else site.client.create_account("bob"))
        return await compare_account(*arguments)

    monkeypatch.setattr(lost_account, "compare_account", interfere)
    result = await restore("bob")
    assert len(result.failed) == (rival == "operator")
    assert await site.list_mail("bob") == {"INBOX": ["lost"] if rival == "restore" else []}


@each_source
async def test_only_the_request_id_of_a_gateway_is_reserved(site, source):
    """The retry of an application must not fail. An append is recognized as a delivery is."""
    by_gateway, by_application, by_append = (request_ids.next() for _ in range(3))
    traced = b"Return-Path: <>\r\n" + build_message("gateway")

    async def send(raw, request_id):
        await site.client.deliver(raw, to=["alice"], request_id=request_id)

    await site.cut()
    await send(traced, by_gateway)
    await send(build_message("application"), by_application)
    await site.client.append("alice", [build_message("first try")], request_id=by_append)
    restore = await recover(site, source)
    await site.client.append("alice", [build_message("retry")], request_id=by_append)
    assert count_appended(await restore()) == {"alice": 2}
    reserved = [await site.client.wait_committed("alice", e) for e in (by_gateway, by_application)]
    assert reserved == [True, False]


@each_source
@pytest.mark.parametrize("method", ["wait_committed", "write_documents"])
async def test_the_accounts_share_one_limit_of_calls_for_request_ids(
    site, source, method, monkeypatch
):
    """Otherwise a restore of many accounts fills the queue of a slow leader, and times out."""
    names = [f"user{number}" for number in range(4)]
    original = getattr(AsyncClient, method)
    running = set()
    counts = []

    async def count_running(client, name, argument, **options):
        request_id = options.get("request_id") if argument == [] else argument
        if not isinstance(request_id, bytes):
            return await original(client, name, argument, **options)
        running.add(request_id)
        counts.append(len(running))
        try:
            return await original(client, name, argument, **options)
        finally:
            running.remove(request_id)

    for name in names:
        await site.client.create_account(name)
    await site.cut()
    for name in names:
        for number in range(5):
            raw = deliveries.GATEWAY_PREFIX + b">\r\n" + build_message(str(number))
            await site.client.deliver(raw, to=[name])
    restore = await recover(site, source)
    monkeypatch.setattr(deliveries, "CONCURRENT_CALLS_MAX", 3)
    monkeypatch.setattr(AsyncClient, method, count_running)
    assert count_appended(await restore()) == dict.fromkeys(names, 5)
    assert len(counts) >= 20
    assert max(counts) == 3


async def test_a_deleted_account_returns_only_if_it_is_named_alone(site):
    """It then returns as a whole, because the cluster has none of its mail."""
    await site.cut()
    await site.deliver("alice", "lost")
    restore = await recover(site, "backup")
    await site.client.delete_account("alice", force=True)
    [note] = (await restore()).notes
    assert note.startswith("alice was skipped, because it has been deleted or renamed since")
    with pytest.raises(errors.AccountNotFoundError):
        await site.client.get_account("alice")
    async with site.open_target() as target:
        arguments = (site.store, site.map.cluster_id, target, "alice")
        for name in ("bob", "alice"):
            await restore_account(*arguments, before_recovery=True, into=name)
            assert await site.list_mail(name) == {"INBOX": ["lost", "old"]}


async def test_the_most_advanced_of_several_kept_copies_is_read(site):
    """The copy that is behind is kept first. The store of the running node is left out."""
    behind = await site.cut()
    await site.deliver("alice", "lost")
    ahead = await site.save()
    await site.recover()
    *_, kept = [site.keep(each) for each in (behind, ahead)]
    async with site.open_target() as target:
        result = await restore_from_copy(site.data_dir(1), target)
    running, *read = result.notes
    assert running.endswith("was not read, because its node is running")
    assert len(read) == 2
    assert any(f"read shard {find_shard(site.map, 'alice')} in {kept}" in each for each in read)
    assert (count_appended(result), result.failed) == ({"alice": 1}, [])
