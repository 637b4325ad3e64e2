"""Runs the parts of a load test without Locust, against servers in this process."""

import asyncio
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock

import pytest

from api_site import run_api_site
from imap_gateway import run_single_node
from mailraft.client import AsyncClient, errors
from mailraft.cluster.errors import ClusterError
from mailraft.cluster.loadtest.accounts import RUN_ATTRIBUTE, delete_accounts, find_accounts
from mailraft.cluster.loadtest.connection import LoadTarget, StubConnection
from mailraft.cluster.loadtest.generator import LoadGenerator
from mailraft.cluster.loadtest.ledger import MailCounts
from mailraft.cluster.loadtest.plan import LoadPlan, parse_mix
from mailraft.cluster.loadtest.preparation import AccountPreparation
from mailraft.cluster.loadtest.verification import MailVerifier
from mailraft.cluster.loadtest.workload import MailWorkload
from mailraft.gateway.filtering.global_scripts import GlobalScripts, GlobalScriptSources
from mailraft.gateway.filtering.options import FilterOptions
from mailraft.gateway.outgoing.smtp import SmtpRelay
from mailraft.v1 import submission_pb2
from mailraft.wire.credentials import Credentials, Insecure
from scripted_relay import run_relay


@asynccontextmanager
async def prepare(target, **values):
    """Yield a workload with two accounts, whose plan has the given fields."""
    connection = StubConnection(target)
    try:
        workload = MailWorkload(connection, LoadPlan(accounts=2, **values))
        await AccountPreparation(workload, 0).run()
        yield workload
    finally:
        await connection.close()


async def verify(workload):
    """Run the final check, and return its counts."""
    verifier = MailVerifier(workload.connection, workload.accounts)
    await verifier.run()
    return verifier.counts


@pytest.fixture
async def target(tmp_path):
    """Yield a node without a gateway."""
    async with run_single_node(tmp_path) as address:
        yield LoadTarget([address], Insecure())


@pytest.fixture
async def client(target):
    """Yield the client of somebody else."""
    async with AsyncClient(target.addresses, insecure=True) as client:
        yield client


@pytest.fixture
async def workload(target):
    """Yield a workload that has delivered three messages."""
    async with prepare(target, mix={"receive": 1}) as workload:
        yield workload


async def test_a_loss_and_a_duplicate_are_both_found(workload, client):
    """The total number of messages is still right."""
    assert await verify(workload) == MailCounts(acknowledged=3)
    first = workload.known[0]
    second = workload.known[-1]
    await client.deliver(await client.fetch_body(first.account.id, first.id), [first.account.id])
    await client.expunge_messages(second.account.id, [second.id])
    assert await verify(workload) == MailCounts(acknowledged=3, lost=1, duplicated=1)


async def test_searches_have_matches(workload, client):
    """Each message matches one search, so the test does not measure only empty results."""
    account = workload.accounts[0]
    pages = [await client.search_messages(account.id, each) for each in workload.search_filters]
    assert sum(len(each.messages) for each in pages) == len(account.inbox) == 2


async def test_foreign_accounts_are_left_alone(workload, client):
    """Neither the name nor the attribute alone makes an account part of a run."""
    run_id = workload.plan.run_id
    own, replaced = workload.accounts
    await client.delete_account(replaced.id, force=True)
    await client.create_account(replaced.id)
    await client.create_account("renamed", attributes={RUN_ATTRIBUTE: run_id})
    with pytest.raises(errors.AccountNotFoundError):
        await workload.deliver_to(replaced)
    assert (await verify(workload)).unreadable_accounts == 1
    assert await find_accounts(workload.connection, run_id) == [own.id]
    await delete_accounts(workload.connection, run_id, [own.id, replaced.id, "renamed", "absent"])
    assert {each.account_id async for each in client.list_accounts()} == {replaced.id, "renamed"}


async def test_an_account_that_is_replaced_during_the_cleanup_remains(workload, client):
    """The deletion applies only to the incarnation whose attribute was read."""
    account_id = workload.accounts[0].id
    accounts = workload.connection.stubs.accounts
    delete = accounts.DeleteAccount

    async def replace_and_delete(request, timeout):
        await client.delete_account(account_id, force=True)
        await client.create_account(account_id)
        return await delete(request, timeout=timeout)

    accounts.DeleteAccount = replace_and_delete
    await delete_accounts(workload.connection, workload.plan.run_id, [account_id])
    assert RUN_ATTRIBUTE not in (await client.get_account(account_id)).attributes


async def test_an_account_whose_password_is_denied_is_listed_for_the_cleanup(workload, monkeypatch):
    """The certificate of a gateway may create an account, but may not set its password."""
    # A real hash would take most of the time of this test.
    monkeypatch.setattr("mailraft.cluster.loadtest.preparation.hash_password", lambda _: "hash")
    connection = workload.connection
    connection.stubs.logins.SetPassword = AsyncMock(side_effect=errors.PermissionDeniedError)
    plan = LoadPlan(accounts=1)
    preparation = AccountPreparation(MailWorkload(connection, plan), 0)
    with pytest.raises(errors.PermissionDeniedError):
        await preparation.run()
    assert preparation.attempted == await find_accounts(connection, plan.run_id)


async def test_a_sent_mail_that_is_stored_nowhere_is_lost_twice(workload):
    """Both the copy in Sent and that of the recipient are missing."""
    submissions = workload.connection.stubs.submissions
    submissions.SendMessage = AsyncMock(return_value=submission_pb2.SendMessageResponse())
    submissions.ListSubmissions = AsyncMock(return_value=submission_pb2.ListSubmissionsResponse())
    await workload.send()
    assert await verify(workload) == MailCounts(acknowledged=5, lost=2)


async def test_a_lost_response_is_retried_safely_after_the_stop(workload):
    """A stopped user completes its request, which is stored and counted once."""
    messages = workload.connection.stubs.messages
    deliver = messages.DeliverMessages
    stored = asyncio.Event()

    async def lose_response(request, timeout):
        messages.DeliverMessages = deliver
        await deliver(request, timeout=timeout)
        stored.set()
        raise errors.CommitUnknownError

    messages.DeliverMessages = lose_response
    generator = LoadGenerator(workload)
    generator.start_user(1)
    await stored.wait()
    await generator.finish()
    batch = await generator.take_batch()
    assert [each.failure_reason for each in batch.samples] == [""]
    assert batch.retries == {"COMMIT_UNKNOWN": 1}
    assert await verify(workload) == MailCounts(acknowledged=4)


@pytest.mark.slow
@pytest.mark.parametrize(
    "level", ["linearizable", "lease", "quorum", "session", "bounded:500", "local"]
)
async def test_each_read_level_is_served(target, level):
    """The preparation tries each request at the chosen levels."""
    mix = parse_mix("login=0,send=0")
    async with prepare(target, mix=mix, read_level=level, write_level="all") as workload:
        assert await verify(workload) == MailCounts(acknowledged=3)


@pytest.mark.slow
@pytest.mark.parametrize("calls_leaders", [False, True])
async def test_requests_can_go_straight_to_the_leader(tmp_path, calls_leaders):
    """Only the first attempt goes there, so that a node that cannot be reached fails no request."""
    async with run_api_site(tmp_path, gateways=0) as site:
        target = LoadTarget([site.addresses["router"]], Credentials(site.certs, "admin"))
        async with prepare(target, mix={"read": 1}, calls_leaders=calls_leaders) as workload:
            used = []
            fetch = workload._fetch

            async def fail_once(request, stubs):
                used.append(stubs)
                if len(used) == 1:
                    raise errors.UnavailableError
                return await fetch(request, stubs)

            workload._fetch = fail_once
            assert await workload.read()
            router = workload.connection.stubs
            first = workload.connection._nodes[site.addresses["node"]] if calls_leaders else router
            assert used == [first, router]


@pytest.mark.slow
async def test_a_missing_gateway_is_an_error(tmp_path):
    """The error says how to leave out the requests that need one."""
    async with run_api_site(tmp_path, gateways=0) as site:
        target = LoadTarget([site.addresses["router"]], Credentials(site.certs, "admin"))
        with pytest.raises(ClusterError, match="GATEWAY_UNAVAILABLE") as raised:
            async with prepare(target):
                pass
    assert "--mix login=0,send=0" in raised.value.hint


@pytest.mark.slow
async def test_no_mail_reaches_the_relay(tmp_path):
    """Sent mail is delivered locally, even if a global script redirects all mail."""
    script = tmp_path / "archive.sieve"
    script.write_text('redirect "archive@example.net";')
    filtering = FilterOptions("mx", GlobalScripts(GlobalScriptSources([script])))
    async with run_relay() as relay, run_api_site(tmp_path, gateways=0) as site:
        await site.start_gateway(
            domains=["example.org"], smtp_relay=SmtpRelay(relay.address), filtering=filtering
        )
        target = LoadTarget([site.addresses["gateway"]], Credentials(site.certs, "admin"))
        async with prepare(target) as workload:
            assert await verify(workload) == MailCounts(acknowledged=5)
    assert relay.commands == []
