"""Tests that mailraft and applications neither erase nor limit each other's attributes."""

import grpc
import pytest

from mailraft.accounts.keywords import KeywordSpellings
from mailraft.accounts.renaming.account import rename_account
from mailraft.client import errors
from mailraft.client.ids import request_ids
from mailraft.gateway.mailboxes.attributes import add_subscriptions, remove_subscription
from mailraft.gateway.mailboxes.defaults import create_default_mailboxes
from mailraft.v1 import account_pb2, account_pb2_grpc, common_pb2, mailbox_pb2, mailbox_pb2_grpc
from mailraft.wire import limits
from mailraft.wire import reserved_attributes as keys
from site_builder import InProcessSite

FULL = {f"crm.{number}": "a" for number in range(limits.ATTRIBUTES_MAX)}
RESERVED = {key: "1" for kind in keys.ACCOUNT_KINDS for key in kind.patterns}
QUOTA = ("quota.max_bytes", "quota.max_messages")
LIMITS = (*QUOTA, "undelete_window_ms")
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


async def update_with_stub(site, account, attributes, paths=(), **fields):
    """Do the same with a plain stub, which sets only the given further paths and fields."""
    etag = "" if fields.get("write_options", {}).get("if_in_state") else account.etag
    request = account_pb2.UpdateAccountRequest(
        account_id=account.account_id,
        request_id=request_ids.next(),
        account={"attributes": attributes, "etag": etag},
        update_mask={"paths": ["attributes", *paths]},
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


# Each row has the further paths and fields of an update of 0.8.0, and the keys that it can remove.
RELEASED_UPDATES = [
    ((), (), {keys.FORWARD}),
    ((), ("incarnation",), {keys.FORWARD, keys.MIGRATION}),
    ((), ("freeze_ms",), {keys.RENAME_SOURCE}),
    ((), ("freeze_ms", "incarnation"), {keys.RENAME_SOURCE}),
    (QUOTA, (), {keys.RAISED_QUOTA, keys.UNFINISHED_RESTORE}),
    (QUOTA, ("incarnation",), {keys.RAISED_QUOTA, keys.UNFINISHED_RESTORE, keys.PERSONAL_NAME}),
    (QUOTA[:1], ("incarnation",), {keys.PERSONAL_NAME}),
    (QUOTA[1:], ("incarnation", "actor"), {keys.PERSONAL_NAME}),
    (LIMITS, ("incarnation",), {keys.PERSONAL_NAME}),
]
APPLICATION_UPDATES = [
    ((), ("ack",), set()),
    ((), ("ack", "incarnation"), set()),
    ((), ("if_in_state",), set()),
    (("quota",), (), set()),
    (("quota",), ("ack",), set()),
    (("quota",), ("incarnation",), set()),
    (QUOTA[:1], (), set()),
    (QUOTA, ("ack", "incarnation"), set()),
    (LIMITS, (), set()),
    (LIMITS, ("if_in_state",), set()),
]


async def build_fields(mail, account, names):
    """Return the fields of a request that has the named options."""
    await mail.get_account(account.account_id)
    values = {
        "ack": common_pb2.ACK_LEVEL_QUORUM,
        "actor": "admin",
        "incarnation": account.incarnation,
        "if_in_state": mail.session.state_of(account.account_id),
    }
    options = {name: values[name] for name in names if name in values}
    return {"write_options": options, "freeze_ms": 0 if "freeze_ms" in names else None}


async def test_only_the_update_of_a_released_command_removes_its_key(site):
    """The omitted key is the only difference between the two maps, for every reserved feature."""
    mail = site.connect()
    own = {"crm": "1"}
    for kind in keys.ACCOUNT_KINDS:
        key = kind.patterns[0]
        for number, (paths, names, removable) in enumerate(RELEASED_UPDATES + APPLICATION_UPDATES):
            account = await mail.create_account(f"{key}{number}", attributes=own | {key: "1"})
            fields = await build_fields(mail, account, names)
            stored = await update_with_stub(site, account, own, paths, **fields)
            assert (key not in stored) == (key in removable), (key, paths, names)
        account = await mail.create_account(key, attributes=own | {key: "1"})
        assert key in await update_with_stub(site, account, own)


async def test_the_updates_of_released_commands_replace_several_keys(site):
    """Each row has the map before and after one write of 0.8.0."""
    mail = site.connect()
    copy = {keys.RENAME_COPY: "2", "crm": "a"}
    changes = [
        (MOVED | {keys.FORWARD: "a", keys.FORWARD_TIME: "1"}, MOVED, (), ()),
        ({keys.DELETION: "1"}, {keys.RENAME_SOURCE: "1"}, (), ("freeze_ms",)),
        ({keys.RENAME_COPY: "1", keys.FORWARD: "a"}, copy, LIMITS, ("if_in_state",)),
        ({keys.UNFINISHED_RESTORE: "replaces crm"}, {"crm": "a"}, QUOTA, ()),
    ]
    for number, (before, after, paths, names) in enumerate(changes):
        account = await mail.create_account(f"user{number}", attributes=before)
        fields = await build_fields(mail, account, names)
        assert await update_with_stub(site, account, after, paths, **fields) == after


async def test_only_a_released_command_removes_a_subscription(site):
    """A gateway of 0.8.0 sends only the attributes, and a rename sends the state of its copy."""
    mail = site.connect()
    key = keys.SUBSCRIBED_PREFIX + "Gone"
    updates = [
        ((), (), True),
        (("subscribed", "sort_order"), ("if_in_state",), True),
        ((), ("ack",), False),
        ((), ("if_in_state",), False),
        (("subscribed", "sort_order"), (), False),
    ]
    async with grpc.aio.insecure_channel(site.addresses["node"]) as channel:
        for number, (paths, names, is_removed) in enumerate(updates):
            account = await mail.create_account(f"user{number}")
            inbox = await mail.update_mailbox(account.account_id, "INBOX", attributes={key: ""})
            request = mailbox_pb2.UpdateMailboxRequest(
                account_id=account.account_id,
                request_id=request_ids.next(),
                write_options=(await build_fields(mail, account, names))["write_options"],
                mailbox={"id": inbox.id, "etag": "" if "if_in_state" in names else inbox.etag},
                update_mask={"paths": ["attributes", *paths]},
            )
            response = await mailbox_pb2_grpc.MailboxServiceStub(channel).UpdateMailbox(request)
            assert (key not in response.mailbox.attributes) == is_removed, (paths, names)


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
