"""No mail is refused or misfiled before and during the restore of a cluster."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock

import pytest
from prometheus_client import CollectorRegistry

from login_gateway import PROTOCOLS, run_login_gateway
from mailraft.accounts.addresses import restore_gate
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.addresses.restore_gate import (
    EmptyClusterError,
    RestoreGate,
    RestoreInProgressError,
)
from mailraft.accounts.domains import cache
from mailraft.accounts.domains.cache import DomainCache
from mailraft.accounts.domains.records import DomainRecord
from mailraft.accounts.domains.store import DomainStore
from mailraft.accounts.queue.entries import EntryRef
from mailraft.client import errors
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.store import DirectoryStore
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.backup.restoring import restore
from mailraft.cluster.backup.restoring.cluster_options import ClusterRestoreOptions
from mailraft.cluster.backup.restoring.cluster_restore import ClusterRestore, abandon_restore
from mailraft.cluster.backup.restoring.shard_survey import BackupReader
from mailraft.gateway.auth.authenticator import Accepted, Authenticator, Refusal
from mailraft.gateway.auth.logins import LoginManager, LoginOptions
from mailraft.gateway.auth.throttle import LoginThrottle
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.delivery.envelope import EnvelopePath
from mailraft.gateway.delivery.recipients import resolve_recipients
from mailraft.gateway.queue.handler import QueuePolicy
from mailraft.gateway.queue.runner import QueueRunner
from mailraft.router.core.map_refresh import MapRefresh
from mailraft.v1 import cluster_pb2
from mailraft.wire import feature_levels
from mailraft.wire.credentials import Insecure
from mailraft.wire.map_policy import build_policy_response
from mailraft.wire.server.account_scope import ALL
from managesieve_client import PASSWORD, PASSWORD_HASH
from restored_site import ControlledSite
from site_builder import InProcessSite
from stored_domains import fail_domain_reads
from waiting import wait_until

ANNA = "anna@example.org"
BERT = "bert@example.org"
EMPTY = "TEMP the cluster has no accounts yet"
RESTORING = "TEMP the cluster is being restored"


class BertsDirectory(Authenticator):
    """A back end that knows only bert."""

    name = "hook"
    knows_recipients = True

    async def authenticate(self, request):
        return Accepted(BERT) if request.name == BERT else Refusal.UNKNOWN_USER

    async def find_recipient(self, address):
        return BERT if address == BERT else None


class MapCopy:
    """The gateway's copy of the cluster map, which the test changes."""

    def __init__(self, client, site):
        self.map = cluster_pb2.ClusterMap()
        self.map.CopyFrom(site.map)
        self.failure = None
        client.cluster_map = self.read

    async def read(self, *, policy_only=False):
        if self.failure is not None:
            raise self.failure
        return build_policy_response(self.map).map if policy_only else self.map


@pytest.fixture(autouse=True)
def _without_waiting(monkeypatch):
    monkeypatch.setattr(cache, "MAX_AGE_S", 0)
    monkeypatch.setattr(restore_gate, "MAP_MAX_AGE_S", 0)
    monkeypatch.setattr(restore_gate, "NAME_MAX_AGE_S", 0)
    monkeypatch.setattr(restore_gate, "RECENT_WAIT_S", 60)
    monkeypatch.setattr(LoginThrottle, "get_delay_s", lambda *_: 0)


@pytest.fixture
async def site(tmp_path):
    """Yield an empty cluster with two shards, and `mail`, the client of its gateway."""
    async with InProcessSite(tmp_path, shards=2) as site:
        site.mail = site.connect()
        yield site


@pytest.fixture
async def gateway(site):
    """Yield a gateway of the empty cluster."""
    async with run_login_gateway(site.mail, LoginOptions()) as running:
        yield running


def make_resolver(client):
    """Return the resolver of a gateway that has just started."""
    domains = DomainCache(client)
    return AddressResolver(client, domains, gate=RestoreGate(client, domains))


async def ask_policy(gateway, address):
    """Return the reply of the policy service for a message of 5,000 bytes."""
    async with gateway.connect("postfix_policy") as (reader, writer):
        writer.write(f"recipient={address}\nsize=5000\n\n".encode())
        return (await reader.readline()).decode().strip()


@pytest.mark.parametrize("kind", ["account", "alias"])
async def test_an_empty_cluster_defers_what_it_does_not_know(site, gateway, kind):
    """Domains and internal accounts do not count, and the first name ends that at once."""
    await DomainStore(site.mail).create(DomainRecord("stored.example"))
    keys = (("mailboxes", BERT), ("aliases", BERT), ("domains", "lost.example"))
    assert [await gateway.look_up(*each) for each in keys] == [EMPTY] * 3
    assert await gateway.look_up("domains", "example.org") == "OK example.org"
    assert await gateway.deliver(BERT) == 450
    assert await ask_policy(gateway, BERT) == "action=DUNNO"
    assert await gateway.log_in("imap", BERT, PASSWORD) == "failed"
    [recipient] = await resolve_recipients(make_resolver(site.mail), [EnvelopePath(BERT, 0)], ALL)
    assert recipient.refusal.startswith("450 4.1.1 ")
    with pytest.raises(errors.AccountNotFoundError):
        await site.mail.get_account(BERT)
    if kind == "account":
        await site.mail.create_account(ANNA)
    else:
        await site.mail.set_alias(ANNA, ["anna@example.net"])
    assert await gateway.deliver(BERT) == 550
    assert [await gateway.look_up(*each) for each in keys] == ["NOTFOUND"] * 3


async def test_a_test_account_does_not_end_the_deferral_for_good(site, gateway):
    """Only the deleted address itself is refused, until another name exists."""
    await site.mail.create_account(ANNA)
    assert (await gateway.deliver(ANNA), await gateway.deliver(BERT)) == (250, 550)
    await site.mail.delete_account(ANNA, force=True)
    assert (await gateway.deliver(ANNA), await gateway.deliver(BERT)) == (550, 450)


async def test_an_external_user_gets_the_first_account(site):
    """Postfix's other lookups must not keep that mail from an empty cluster."""
    async with run_login_gateway(site.mail, LoginOptions([BertsDirectory()])) as gateway:
        assert await gateway.look_up("aliases", BERT) == "NOTFOUND"
        assert await gateway.look_up("domains", "sender.example") == "NOTFOUND"
        assert await gateway.look_up("mailboxes", ANNA) == EMPTY
        assert await gateway.deliver(BERT) == 250


async def test_a_shard_that_does_not_respond_proves_nothing(site, monkeypatch):
    """It may have the only names. A name in another shard suffices, as does a denied listing."""
    list_accounts = site.mail.list_accounts
    await site.mail.create_account(ANNA)
    shard = (await site.mail.locate(ANNA)).shard.id
    failures = {}

    async def list_or_fail(*, shards, **options):
        if shards[0] in failures:
            raise failures[shards[0]]
        async for account in list_accounts(shards=shards, **options):
            yield account

    monkeypatch.setattr(site.mail, "list_accounts", list_or_fail)
    failures = {shard: errors.NoLeaderError()}
    with pytest.raises(errors.NoLeaderError):
        await make_resolver(site.mail).gate.confirm_absence()
    for failures in ({3 - shard: errors.NoLeaderError()}, {shard: errors.MethodNotAllowedError()}):  # noqa: B007
        await make_resolver(site.mail).gate.confirm_absence()


@pytest.mark.parametrize("sign", ["map", "table"])
async def test_a_restore_defers_all_mail(site, gateway, sign):
    """That includes known accounts, subaddresses, partial lists and catch-all aliases."""
    copy = MapCopy(site.mail, site)
    await site.mail.create_account(ANNA, max_bytes=1_000)
    await site.mail.set_password(ANNA, PASSWORD_HASH)
    await site.mail.set_alias("list@example.org", [ANNA, BERT])
    await site.mail.set_alias("@example.org", [ANNA])
    assert await gateway.deliver(ANNA) == 250
    assert (await ask_policy(gateway, ANNA)).startswith("action=552")
    if sign == "map":
        copy.map.restore.source_cluster_id = "old"
    else:
        await DomainStore(site.mail).mark_restore()
    resolver = make_resolver(site.mail)
    for address in (ANNA, BERT, "anna+x@example.org", "list@example.org", "a@lost.example"):
        assert await gateway.deliver(address) == 451
        for table in ("mailboxes", "aliases", "senders", "transports", "domains"):
            assert await gateway.look_up(table, address) == RESTORING
        [recipient] = await resolve_recipients(resolver, [EnvelopePath(address, 0)], ALL)
        assert recipient.refusal.startswith("451 4.3.2 ")
    with pytest.raises(RestoreInProgressError):
        await resolver.guess(ANNA)
    assert await ask_policy(gateway, ANNA) == "action=DUNNO"
    for protocol in PROTOCOLS:
        assert await gateway.log_in(protocol, BERT, PASSWORD) == "temporary"
    assert await gateway.log_in("imap", ANNA, "not restored yet") == "temporary"
    assert {each.outcome for each in gateway.attempts} == {"unavailable"}
    assert await gateway.log_in("imap", ANNA, PASSWORD) == "ok"
    with pytest.raises(RestoreInProgressError):
        await LoginManager(site.mail, resolver).resolve(BERT)
    await site.mail.create_account(BERT)
    copy.map.ClearField("restore")
    await DomainStore(site.mail).unmark_restore()
    assert await gateway.deliver("list@example.org") == 250
    assert (await site.mail.get_account(BERT)).usage.messages == 1
    assert await gateway.log_in("imap", "carl", PASSWORD) == "failed"


async def test_a_login_creates_no_account_during_a_restore(site):
    """A user of a back end can log in as soon as the account is back."""
    await DomainStore(site.mail).mark_restore()
    async with run_login_gateway(site.mail, LoginOptions([BertsDirectory()])) as gateway:
        assert await gateway.log_in("imap", BERT, PASSWORD) == "temporary"
        await site.mail.create_account(BERT)
        assert await gateway.log_in("imap", BERT, PASSWORD) == "ok"


async def test_the_queue_is_held(site):
    """An entry is not even claimed, so the wait counts as no attempt."""
    account = await site.mail.create_account(ANNA)
    processor = AsyncMock()
    gate = make_resolver(site.mail).gate
    metrics = GatewayMetrics(CollectorRegistry())
    runner = QueueRunner(site.mail, "mail", processor, QueuePolicy(), metrics, gate)
    ref = EntryRef(ANNA, account.incarnation, "mail", "1")
    await DomainStore(site.mail).mark_restore()
    await runner._attempt(ref)
    processor.process.assert_not_called()
    await DomainStore(site.mail).unmark_restore()
    await runner._attempt(ref)
    processor.process.assert_called_once()


@pytest.mark.parametrize("address", [ANNA, BERT, "list@example.org"])
async def test_a_stale_map_is_not_trusted_when_the_first_names_appear(site, monkeypatch, address):
    """The gateway waits for the map of the node that serves them, which shows the restore."""
    monkeypatch.setattr(restore_gate, "MAP_POLLS_MAX", 2)
    copy = MapCopy(site.mail, site)
    copy.map.epoch -= 1
    resolver = make_resolver(site.mail)
    resolver.enable_cache()
    with pytest.raises(EmptyClusterError):
        await resolver.resolve(address)
    await site.mail.create_account(ANNA)
    await site.mail.set_alias("list@example.org", [ANNA, BERT])
    lookups = [resolver.resolve, resolver.find_route, resolver.is_known]
    lookups += {ANNA: [resolver.guess], BERT: []}.get(address, [resolver.expand_alias])
    for look_up in lookups:
        with pytest.raises(errors.UnavailableError, match="map is out of date"):
            await look_up(address)
    copy.map.epoch += 1
    copy.map.restore.SetInParent()
    with pytest.raises(RestoreInProgressError):
        await resolver.resolve(address)


async def test_the_map_is_fetched_even_if_the_client_has_just_done_so(tmp_path, monkeypatch):
    """A client ignores a newer epoch at such a moment, which must not defer the first mail."""
    async with ControlledSite(tmp_path / "site") as running:
        await running.client.create_account(ANNA)
        client = running.connect(direct=True)
        known_epoch = (await client.cluster_map()).epoch
        await running.run("settings set undelete_window=1h")
        await wait_until(lambda: running.get_map().epoch > known_epoch)
        gate = RestoreGate(client, AsyncMock(**{"read.return_value.is_restoring": False}))
        may_start = iter([False])
        monkeypatch.setattr(MapRefresh, "try_start", lambda _: next(may_start, True))
        await gate.confirm(ANNA)
        assert (await client.cluster_map()).epoch > known_epoch


async def test_a_read_from_before_the_end_of_a_restore_is_not_used(site):
    """Neither are the domains and the list of names that were known then."""
    copy = MapCopy(site.mail, site)
    await site.mail.create_account(ANNA)
    resolver = make_resolver(site.mail)
    await resolver.resolve(ANNA)
    index = resolver._index
    copy.map.restore.SetInParent()
    with pytest.raises(RestoreInProgressError):
        await resolver.resolve(ANNA)
    copy.map.ClearField("restore")
    with pytest.raises(RestoreInProgressError):
        await resolver.gate.confirm(ANNA)
    with pytest.MonkeyPatch.context() as patch:
        fail_domain_reads(site.mail, patch)
        with pytest.raises(errors.MailraftError):
            await resolver.resolve(ANNA)
    assert await resolver.resolve(ANNA)
    assert resolver._index is not index


async def test_mail_flows_while_the_map_cannot_be_read(site):
    """The last known map decides, and concurrent lookups share one read."""
    copy = MapCopy(site.mail, site)
    await site.mail.create_account(ANNA)
    resolver = make_resolver(site.mail)
    assert all(await asyncio.gather(*(resolver.resolve(ANNA) for _ in range(5))))
    copy.failure = errors.UnavailableError()
    assert await resolver.resolve(ANNA)
    with pytest.raises(errors.UnavailableError):
        await make_resolver(site.mail).resolve(ANNA)


@pytest.mark.slow
async def test_an_interrupted_restore_defers_mail_at_the_released_level(tmp_path, monkeypatch):
    """The accounts are back, but the aliases are not. The next run ends the deferral."""
    store = DirectoryStore(tmp_path / "store", create=True)
    level = feature_levels.CLUSTER_RESTORE - 1
    async with (
        InProcessSite(tmp_path / "old", fixed_port=True, feature_level=level) as old,
        BackupNodeClient(old.map, Insecure()) as nodes,
    ):
        await old.connect().create_account(ANNA)
        await old.connect().set_alias(BERT, [ANNA])
        await DomainStore(old.connect()).create(DomainRecord("stored.example"))
        await create(nodes, store)
    new = InProcessSite(tmp_path / "new", fixed_port=True, feature_level=level)
    new.map.cluster_id = "new"
    async with (
        new,
        BackupNodeClient(new.map, Insecure()) as nodes,
        run_login_gateway(new.connect(), LoginOptions()) as gateway,
    ):
        target = restore.RestoreTarget(new.connect(), nodes)

        async def run_restore(**options):
            reader = BackupReader(store, old.map.cluster_id)
            await ClusterRestore(reader, target, ClusterRestoreOptions(**options)).run()

        await run_restore(dry_run=True)
        assert await gateway.deliver(BERT) == 450
        with monkeypatch.context() as patch:
            patch.setattr(
                restore.SavedNames, "restore", AsyncMock(side_effect=errors.TimedOutError)
            )
            with pytest.raises(errors.TimedOutError):
                await run_restore()
        assert await abandon_restore(target, dry_run=True)
        assert (await gateway.deliver(ANNA), await gateway.deliver(BERT)) == (451, 451)
        await run_restore()
        assert (await gateway.deliver(BERT), await gateway.deliver("carl@example.org")) == (
            250,
            550,
        )
        assert await gateway.look_up("domains", "stored.example") == "OK stored.example"
        assert not await abandon_restore(target, dry_run=False)
        await DomainStore(target.client).mark_restore()
        assert await abandon_restore(target, dry_run=False)
        assert await gateway.deliver(BERT) == 250


async def test_a_shared_read_is_repeated_only_when_it_is_too_old():
    """A refresh does not take the result of a read that had already begun."""
    now = [100.0]
    shared = restore_gate._SharedRead(AsyncMock(side_effect=range(9)), lambda: now[0])
    assert [await shared.get_recent(5), await shared.get_recent(5)] == [0, 0]
    now[0] += 5
    assert await shared.get_recent(5) == 1
    assert (await asyncio.gather(*(shared.refresh() for _ in range(3))))[1:] == [3, 3]
