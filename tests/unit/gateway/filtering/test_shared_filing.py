"""Tests of `fileinto` with the mailboxes of other owners. All tests share one node."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest
import pytest_asyncio

from filtered_mail import DELIVERED, SENDER, User, make_message, run_filtering_gateway
from mailraft.accounts.administration import groups
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.domains.records import DomainRecord
from mailraft.accounts.domains.stages import LOCAL_MARK
from mailraft.accounts.domains.store import DomainStore
from mailraft.accounts.renaming.account import AccountRename
from mailraft.accounts.shares.grants import AccessList
from mailraft.accounts.shares.policy import SharingPolicy
from mailraft.client import AsyncClient, NewMessage, errors
from mailraft.gateway.filtering.dry_run import evaluate_message
from mailraft.gateway.filtering.shared_delivery import SharedDelivery
from mailraft.gateway.filtering.stored_mail import StoredMailFilter
from mailraft.gateway.mailboxes.shared_names import format_id_prefix
from mailraft.sieve import compile_script

pytestmark = pytest.mark.asyncio(loop_scope="module")
REQUIRE = """require ["fileinto", "mailbox", "mailboxid", "copy", "imap4flags", "editheader",
    "envelope", "subaddress", "variables"];"""
FILE = 'fileinto "TEAM/INBOX";'
COPY = 'fileinto :copy "TEAM/INBOX";'
KEPT = {"INBOX": 1}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def gateway(shared_node):
    """Yield a gateway."""
    async with run_filtering_gateway(shared_node) as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def team(store):
    """Return an account that shares nothing yet."""
    return await User.create(store, mailboxes=["Private"])


async def grant(team, grantee, rights):
    """Set the rights in the INBOX of a team."""
    account = await team.store.get_account(team.name)
    inbox = await team.store.find_mailbox(team.name, "INBOX")
    acl = AccessList(team.store, team.name, account.incarnation, SharingPolicy())
    await acl.change(inbox.id, grantee, rights)


def expand(team, script):
    """Return a complete script, in which TEAM is replaced by the prefix of the team."""
    return REQUIRE + script.replace("TEAM", f"Shared/{team.name}")


async def add_member(team, script=FILE, rights="lri"):
    """Create a user with a script, and with rights in the INBOX of a team."""
    user = await User.create(team.store, expand(team, script))
    await grant(team, user.name, rights)
    return user


async def deliver(gateway, user, message=None):
    """Deliver a message, which must be accepted."""
    assert await gateway.send(message or make_message(), user.address) == [DELIVERED]


@pytest.mark.parametrize(
    ("script", "rights", "own", "shared", "error"),
    [
        (FILE, "i", {}, KEPT, ""),
        (COPY, "lri", KEPT, KEPT, ""),
        (FILE + 'fileinto :create "#TEAM/inbox";', "lri", {}, KEPT, ""),
        ('fileinto :create "TEAM/INBOX/a/b";', "lik", {}, {"INBOX/a/b": 1}, ""),
        ('if mailboxexists "TEAM/INBOX" { discard; }', "li", {}, {}, ""),
        ('if mailboxexists "TEAM/INBOX" { discard; }', "lr", KEPT, {}, ""),
        (FILE, "lr", KEPT, {}, 'the right "i"'),
        ('fileinto "TEAM/Private";', "lri", KEPT, {}, "does not exist, or is not shared"),
        ('fileinto :create "TEAM/Private";', "lik", KEPT, {}, "needs the rights"),
        ('fileinto :create "TEAM/INBOX/a";', "lk", KEPT, {}, "needs the rights"),
        ('fileinto :create "TEAM/INBOX";', "", KEPT, {}, "needs the rights"),
        ('fileinto :create "Shared/nobody/INBOX";', "li", KEPT, {}, "needs the rights"),
        ('fileinto :create "TEAM";', "li", KEPT, {}, "reserved"),
    ],
)
async def test_filing_follows_the_rights(gateway, team, script, rights, own, shared, error):
    """A refusal keeps the message and is logged, and no personal mailbox displaces the shares."""
    user = await add_member(team, script, rights)
    message = make_message()
    predicted = await evaluate_message(team.store, user.name, message, SENDER, user.address)
    for _ in range(2):
        await deliver(gateway, user, message)
    assert (await user.count_messages(), await team.count_messages()) == (own, shared)
    logged = await user.read_errors()
    assert [error in each for each in logged] == [True] * bool(error)
    assert predicted.refusals == [each for each in logged if "does not exist" not in each]
    assert not any("Shared" in each.name for each in await team.store.list_mailboxes(user.name))


async def test_a_sender_cannot_displace_the_shares(gateway, team):
    """A rule that creates the mailbox of an address extension does not create the root."""
    script = 'if envelope :detail :matches "to" "*" { fileinto :create "${1}"; }'
    user = await add_member(team, script)
    await gateway.send(make_message(), f"{user.name}+Shared@example.org")
    assert await user.count_messages() == KEPT


async def test_a_personal_mailbox_takes_precedence(gateway, team):
    """A grant cannot divert the mail that a user files below a personal mailbox named Shared."""
    user = await add_member(team, 'fileinto :create "TEAM/INBOX";')
    await team.store.create_mailbox(user.name, "Shared")
    await deliver(gateway, user)
    assert await user.count_messages() == {f"Shared/{team.name}/INBOX": 1}
    assert not await team.count_messages()


async def test_an_owner_can_use_its_shared_name(gateway, team):
    """One global script works for the members and for the team itself."""
    await team.save(expand(team, 'fileinto :create "TEAM/New";'))
    await deliver(gateway, team)
    assert await team.count_messages() == {"New": 1}


async def test_groups_flags_and_mailbox_ids(store, gateway, team):
    """The rights of a group apply, and only the permitted flags are stored."""
    prefix = format_id_prefix(team.name, (await store.get_account(team.name)).incarnation)
    mailbox_id = prefix + (await store.find_mailbox(team.name, "INBOX")).id
    action = rf'fileinto :mailboxid "{mailbox_id}" :flags "\\Seen \\Deleted Urgent" "Other";'
    user = await add_member(team, f'if mailboxidexists "{mailbox_id}" {{ {action} }}', "")
    await groups.create_group(AdminContext.for_operator(store), "sales", [user.name])
    await grant(team, "group:sales", "lwi")
    await deliver(gateway, user)
    (message,) = await team.list_messages()
    assert (message.keywords, message.memberships[0].deleted) == (["urgent"], False)


@pytest.mark.parametrize("lines", [1, pytest.param(15_000, marks=pytest.mark.slow)])
async def test_members_share_one_copy(gateway, team, lines):
    """Only a member who edits the message adds a second copy."""
    scripts = (FILE, FILE, 'addheader "X-A" "b";' + FILE)
    members = [await add_member(team, each) for each in scripts]
    message = make_message(body=(b"x" * 78 + b"\r\n") * lines)
    assert await gateway.send(message, *(each.address for each in members)) == [DELIVERED] * 3
    assert sorted(b"X-A: b" in each for each in await team.fetch()) == [False, True]
    assert [await each.count_messages() for each in members] == [{}] * 3


@pytest.mark.parametrize(
    ("method", "fails_for_team"), [("get_my_rights", True), ("append", True), ("append", False)]
)
async def test_an_outage_defers_the_message(gateway, team, monkeypatch, method, fails_for_team):
    """After a failure in either account, the retry leaves exactly one copy in each."""
    user = await add_member(team, COPY)
    original = getattr(AsyncClient, method)

    async def fail(client, account_id, *arguments, **options):
        if (account_id == team.name) == fails_for_team:
            raise errors.NoLeaderError("the shard is down")
        return await original(client, account_id, *arguments, **options)

    message = make_message()
    with monkeypatch.context() as patch:
        patch.setattr(AsyncClient, method, fail)
        assert (await gateway.send(message, user.address))[0].startswith("451")
    assert not await user.count_messages()
    await deliver(gateway, user, message)
    assert await user.count_messages() == await team.count_messages() == KEPT


async def test_each_copy_counts_for_its_owner(store, gateway, team):
    """A full team leaves the message with the user, and a full user defers it for both."""
    user = await add_member(team)
    await store.update_account(team.name, max_bytes=1)
    message = make_message()
    await deliver(gateway, user, message)
    assert "over quota" in (await user.read_errors())[0]
    await store.update_account(team.name, max_bytes=0)
    await deliver(gateway, user, message)
    assert (await user.count_messages(), await team.count_messages()) == (KEPT, {})
    await store.update_account(user.name, max_bytes=1)
    await deliver(gateway, user)
    await user.save(expand(team, COPY))
    assert (await gateway.send(make_message(), user.address))[0].startswith("452")
    assert await team.count_messages() == KEPT


async def test_a_revocation_before_the_write(gateway, team, monkeypatch):
    """The node checks the rights when it stores the copy."""
    user = await add_member(team)
    store_copy = SharedDelivery.store

    async def revoke_and_store(*arguments):
        await grant(team, user.name, "lr")
        await store_copy(*arguments)

    monkeypatch.setattr(SharedDelivery, "store", revoke_and_store)
    await deliver(gateway, user)
    assert (await user.count_messages(), await team.count_messages()) == (KEPT, {})


async def test_a_recreated_owner_receives_nothing(store, gateway, team):
    """The rights end with the account that granted them."""
    user = await add_member(team)
    await deliver(gateway, user)
    await store.delete_account(team.name, force=True)
    await store.create_account(team.name)
    await deliver(gateway, user)
    assert (await user.count_messages(), await team.count_messages()) == (KEPT, {})


async def test_a_rule_follows_a_renamed_owner(store, gateway, team):
    """The former name leads to the owner only until another account has it."""
    user = await add_member(team)
    former_name = team.name
    team.name = f"new-{former_name}"
    await AccountRename(store, former_name, team.name).run()
    await deliver(gateway, user)
    assert (await user.count_messages(), await team.count_messages()) == ({}, KEPT)
    await store.delete_alias(former_name)
    await store.create_account(former_name)
    await deliver(gateway, user)
    assert await user.count_messages() == await team.count_messages() == KEPT


async def share_with_new_user(store, owner_id, script):
    """Create an owner in another domain, and return it with a user who has rights in it."""
    account = await store.create_account(owner_id)
    user = await User.create(store, REQUIRE + script)
    policy = SharingPolicy(allow_other_domains=True)
    await AccessList(store, owner_id, account.incarnation, policy).change("", user.name, "lrik")
    return user


async def count_messages(store, account_id):
    """Return the number of messages in an account."""
    return (await store.get_account(account_id)).usage.messages


async def test_a_rule_can_spell_an_owner_in_unicode(store, gateway):
    """The rule survives a rename, but never leads to an account other than the one so spelled."""
    old, new = "info@xn--bcher-kva.test", "sales@xn--bcher-kva.test"
    user = await share_with_new_user(store, old, 'fileinto "Shared/Info@bücher.test/INBOX";')
    await deliver(gateway, user)
    await AccountRename(store, old, new).run()
    await deliver(gateway, user)
    assert (await user.count_messages(), await count_messages(store, new)) == ({}, 2)
    await store.create_account("Info@bücher.test")
    await deliver(gateway, user)
    assert (await user.count_messages(), await count_messages(store, new)) == (KEPT, 2)


async def test_nothing_is_filed_into_a_suspended_domain(store, gateway):
    """The member keeps the message, and no mailbox is created."""
    owner_id = "team@suspended.test"
    script = f'fileinto "Shared/{owner_id}/INBOX"; fileinto :create "Shared/{owner_id}/New";'
    user = await share_with_new_user(store, owner_id, script)
    record = await DomainStore(store).create(DomainRecord("suspended.test", suspended=True))
    await deliver(gateway, user)
    assert (await user.count_messages(), await count_messages(store, owner_id)) == (KEPT, 0)
    assert len(await store.list_mailboxes(owner_id)) == 1
    assert "is suspended" in (await user.read_errors())[0]
    await DomainStore(store).delete(record)
    await deliver(gateway, user)
    assert await count_messages(store, owner_id) == 2


async def test_nothing_is_filed_into_an_account_that_has_not_moved(store, gateway):
    """The message would take a UID of the old server, so the member keeps it."""
    owner_id = "team@migrated.test"
    script = f'fileinto "Shared/{owner_id}/INBOX"; fileinto :create "Shared/{owner_id}/New";'
    user = await share_with_new_user(store, owner_id, script)
    record = await DomainStore(store).create(DomainRecord("migrated.test", old_server="old:24"))
    await deliver(gateway, user)
    assert (await user.count_messages(), await count_messages(store, owner_id)) == (KEPT, 0)
    assert len(await store.list_mailboxes(owner_id)) == 1
    assert "has not moved" in (await user.read_errors())[0]
    await store.update_account(
        owner_id, attributes=LOCAL_MARK.to_attribute(), keep_reserved_attributes=False
    )
    await deliver(gateway, user)
    assert await count_messages(store, owner_id) == 2
    await DomainStore(store).delete(record)


async def test_stored_mail_is_copied_once_and_moved_last(store, team):
    """An original leaves only once the team has it, and a dry run changes nothing."""
    user = await add_member(team, rights="i")
    await store.append(user.name, [make_message(), b"Subject: no id\r\n\r\ntext\r\n"])

    async def run(script, **options):
        account = await store.get_account(user.name)
        mailboxes = await store.list_mailboxes(user.name)
        compiled = compile_script(expand(team, script))
        stored = StoredMailFilter(store, account, mailboxes, "INBOX", compiled, **options)
        return [each async for page in stored.run() for each in page]

    assert all(each.move_to for each in await run(FILE, dry_run=True))
    await store.update_account(team.name, max_bytes=1)
    assert all(each.errors for each in await run(FILE))
    assert (await user.count_messages(), await team.count_messages()) == ({"INBOX": 2}, {})
    await store.update_account(team.name, max_bytes=0)
    for count in (1, 0):
        assert [len(each.copies) for each in await run(COPY)] == [count] * 2
    await run(FILE)
    assert (await user.count_messages(), await team.count_messages()) == ({}, {"INBOX": 2})


async def test_a_similar_message_is_not_taken_for_the_copy(store, team):
    """A message with the same header, size and time does not justify expunging the original."""
    user = await add_member(team)
    original = make_message(body=b"Pay 100")
    similar = original.replace(b"Pay 100", b"Pay 900")
    received = datetime(2024, 1, 1, tzinfo=UTC)
    await store.append(user.name, [NewMessage(original, (), received)])
    await store.append(team.name, [NewMessage(similar, (), received)])
    account = await store.get_account(user.name)
    mailboxes = await store.list_mailboxes(user.name)
    script = compile_script(expand(team, FILE))
    async for page in StoredMailFilter(store, account, mailboxes, "INBOX", script).run():
        assert not any(each.errors for each in page)
    assert not await user.count_messages()
    assert sorted(await team.fetch()) == [original, similar]
