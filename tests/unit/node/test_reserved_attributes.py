"""Tests that mailraft and applications neither erase nor limit each other's attributes."""

import grpc
import pytest

from mailraft.accounts.keywords import KeywordSpellings
from mailraft.accounts.renaming.account import rename_account
from mailraft.client import errors
from mailraft.client.ids import request_ids
from mailraft.gateway.mailboxes.attributes import add_subscriptions, remove_subscription
from mailraft.gateway.mailboxes.defaults import create_default_mailboxes
from mailraft.v1 import account_pb2, account_pb2_grpc
from mailraft.wire import limits
from mailraft.wire import reserved_attributes as keys
from site_builder import InProcessSite

FULL = {f"crm.{number}": "a" for number in range(limits.ATTRIBUTES_MAX)}
RESERVED = {key: "1" for kind in keys.ACCOUNT_KINDS for key in kind.patterns}
MOVED = {keys.MIGRATION: "moved::"}


@pytest.fixture
async def site(tmp_path):
    """Run a node at the newest feature level."""
    async with InProcessSite(tmp_path) as running:
        yield running


async def update_conditionally(mail, name, attributes, **options):
    """Update an account with its current etag, and return the attributes that it then has."""
    account = await mail.get_account(name)
    updated = await mail.update_account(name, attributes=attributes, etag=account.etag, **options)
    return dict(updated.attributes)


async def update_with_stub(site, account, attributes, **fields):
    """Do the same with a plain stub, which sets only the given further fields."""
    request = account_pb2.UpdateAccountRequest(
        account_id=account.account_id,
        request_id=request_ids.next(),
        account={"attributes": attributes, "etag": account.etag},
        update_mask={"paths": ["attributes"]},
        **fields,
    )
    async with grpc.aio.insecure_channel(site.addresses["node"]) as channel:
        response = await account_pb2_grpc.AccountServiceStub(channel).UpdateAccount(request)
    return dict(response.account.attributes)


async def test_an_application_replaces_only_its_own_attributes(site):
    """This holds for plain stubs with and without an etag, and the limit counts only its keys."""
    mail = site.connect()
    account = await mail.create_account("ann", attributes=RESERVED | FULL)
    async with grpc.aio.insecure_channel(site.addresses["node"]) as channel:
        stub = account_pb2_grpc.AccountServiceStub(channel)
        for has_etag in (False, True):
            for own in ({}, {"mailraft.unknown": "a"}, FULL, FULL):
                request = account_pb2.UpdateAccountRequest(
                    account_id="ann",
                    request_id=request_ids.next(),
                    account={"attributes": own, "etag": account.etag if has_etag else ""},
                    update_mask={"paths": ["attributes"]},
                )
                account = (await stub.UpdateAccount(request)).account
                assert dict(account.attributes) == RESERVED | own
    with pytest.raises(errors.LimitReachedError):
        await mail.update_account("ann", attributes=FULL | {"more": ""})


async def test_an_application_does_not_undo_a_move(site):
    """Neither an outdated map nor an update that changes nothing else affects the stage."""
    mail = site.connect()
    await mail.create_account("ann", attributes=MOVED)
    await mail.update_account("ann", attributes={keys.MIGRATION: "moving:a:", keys.DELETION: "{}"})
    assert await update_conditionally(mail, "ann", {}) == MOVED
    named = {keys.PERSONAL_NAME: "Ann"}
    assert await update_conditionally(mail, "ann", named) == MOVED | named


async def test_forwarding_is_replaced_as_a_whole(site):
    """New addresses do not inherit the option to keep no copy."""
    mail = site.connect()
    await mail.create_account("ann", attributes={keys.FORWARD: "a", keys.FORWARD_ONLY: "true"})
    await mail.update_account("ann", attributes={keys.FORWARD: "b"})
    kept = await update_conditionally(mail, "ann", {})
    assert kept == {keys.FORWARD: "b"}


async def test_a_repeated_update_with_an_etag_keeps_the_forwarding(site):
    """The omitted forwarding is the only difference between the two maps."""
    attributes = {"crm": "1", keys.FORWARD: "a"}
    account = await site.connect().create_account("ann", attributes=attributes)
    assert await update_with_stub(site, account, {"crm": "1"}) == attributes


async def test_the_updates_of_released_commands_remove_their_keys(site):
    """Each pair is the map before and after one write of 0.8.0."""
    mail = site.connect()
    removable = (keys.PERSONAL_NAME, keys.MIGRATION, keys.RAISED_QUOTA, keys.UNFINISHED_RESTORE)
    changes = [
        *((FULL | {key: "1"}, FULL) for key in removable),
        (MOVED | {keys.FORWARD: "a", keys.FORWARD_TIME: "1"}, MOVED),
        ({keys.DELETION: "1"}, {keys.RENAME_SOURCE: "1"}),
        ({keys.RENAME_COPY: "1", keys.FORWARD: "a"}, {keys.RENAME_COPY: "2", "crm": "a"}),
        ({keys.UNFINISHED_RESTORE: "replaces crm"}, {"crm": "a"}),
    ]
    for number, (before, after) in enumerate(changes):
        account = await mail.create_account(f"user{number}", attributes=before)
        options = {"incarnation": account.incarnation}
        assert await update_with_stub(site, account, after, write_options=options) == after


async def test_full_maps_stop_neither_a_gateway_nor_a_rename(site):
    """The new account and its INBOX have the attributes of both owners."""
    mail = site.connect()
    await mail.create_account("ann", attributes=FULL | MOVED)
    await mail.update_mailbox("ann", "INBOX", attributes=FULL)
    await create_default_mailboxes(mail, "ann")
    await KeywordSpellings(mail, "ann").register(["ToDo"])
    await add_subscriptions(mail, "ann", ["Kept", "Gone"])
    await remove_subscription(mail, "ann", "Gone")
    await mail.update_mailbox("ann", "INBOX", attributes=FULL)
    await rename_account(mail, "ann", "amy")
    assert dict((await mail.get_account("amy")).attributes) == FULL | MOVED
    inbox = await mail.get_mailbox("amy", "INBOX")
    reserved = {keys.DEFAULT_MAILBOXES, "imap-keywords:0", "imap-subscribed:Kept"}
    assert set(inbox.attributes) == FULL.keys() | reserved
    subscriptions = {keys.SUBSCRIBED_PREFIX + key: "" for key in FULL}
    with pytest.raises(errors.LimitReachedError):
        await mail.update_mailbox("amy", "INBOX", attributes=subscriptions)


async def test_nothing_is_reserved_before_the_upgrade_is_finalized(tmp_path):
    """Replicas of 0.8.0 must reach the same state."""
    async with InProcessSite(tmp_path, feature_level=7) as site:
        mail = site.connect()
        await mail.create_account("ann", attributes=MOVED)
        with pytest.raises(errors.LimitReachedError):
            await mail.update_account("ann", attributes=FULL | MOVED)
        with pytest.raises(errors.FeatureNotEnabledError):
            await mail.update_account("ann", attributes={}, keep_reserved_attributes=True)
        assert not (await mail.update_account("ann", attributes={})).attributes
