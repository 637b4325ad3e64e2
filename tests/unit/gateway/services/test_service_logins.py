"""LogIn and ResolveUser identify users as IMAP does, within the scope of the certificate."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from mailraft.accounts.administration import accounts, domains, groups, shares
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.domains.records import DomainRecord
from mailraft.accounts.domains.stages import LOCAL_MARK
from mailraft.accounts.domains.store import DomainStore
from mailraft.accounts.logins import profile
from mailraft.client import MailboxRole, errors
from mailraft.gateway.auth import throttle
from mailraft.gateway.auth.authenticator import (
    Accepted,
    Authenticator,
    BackendUnavailableError,
    Refusal,
    SecretKind,
    UserGroups,
)
from mailraft.gateway.auth.logins import LoginOptions
from mailraft.v1 import account_pb2, account_pb2_grpc, login_pb2

ANNA = "anna@example.org"
BEN = "ben@example.org"
CARL = "carl@example.net"
HELP = "help@example.org"
PASSWORD = "correct horse"  # noqa: S105


class NamingBackend(Authenticator):
    """Accepts the secret `is:NAME` as that of the user NAME, and records each secret."""

    name = "hook"

    def __init__(self, kind=SecretKind.PASSWORD):
        self.secret_kind = kind
        self.secrets = []

    async def authenticate(self, request):
        self.secrets.append(request.secret)
        if request.secret == "outage":  # noqa: S105
            raise BackendUnavailableError("the hook is down")
        _, found, name = request.secret.partition("is:")
        return Accepted(name) if found else Refusal.REJECTED


@pytest.fixture(autouse=True)
def _patient_reader(monkeypatch):
    """Keep a slow machine from making a profile incomplete."""
    monkeypatch.setattr(profile, "STEP_TIMEOUT_S", 60.0)


async def describe_refusal(call, kind=errors.LoginFailedError):
    """Return everything that a caller learns from a failed call."""
    with pytest.raises(kind) as caught:
        await call
    return caught.value.message, tuple(caught.value.metadata.items())


@pytest.mark.slow
async def test_users_log_in_with_what_they_type(site, admin, connect_service):
    """Spellings, aliases, device passwords and master users work, and each login is recorded."""
    attempts = []
    await site.start_gateway(
        logins=LoginOptions(master_users=[BEN]), audit=attempts.append, default_mailboxes=True
    )
    await admin.change_password(ANNA, PASSWORD, name="phone")
    await admin.change_password(BEN, "master secret")
    await admin.set_alias("info@xn--bcher-kva.example", [ANNA])
    desk = connect_service(permissions=["login"])
    for name in (" Anna@Example.ORG ", "Info@Bücher.example"):
        login = await desk.log_in(name, PASSWORD, client_address="192.0.2.1")
        assert (login.user.principal.account_id, login.password_name) == (ANNA, "phone")
        assert (await desk.resolve_user(name)).principal == login.user.principal
    login = await desk.log_in(f"{ANNA}*{BEN}", "master secret")
    assert (login.user.principal.account_id, login.master_account_id) == (ANNA, BEN)
    stated = "service/desk1 for 192.0.2.1"
    assert [each.peer for each in attempts] == [stated, stated, "service/desk1"]
    assert "Sent" in {each.name for each in await admin.list_mailboxes(ANNA)}


async def test_a_refusal_reveals_nothing_without_the_password(site, admin):
    """Only the right password shows that an account is disabled."""
    await site.start_gateway()
    await admin.change_password(ANNA, PASSWORD)
    await admin.disable_account(ANNA)
    names = (ANNA, BEN, "nobody@example.org", "", "$web", "a\0\n" * 200)
    assert len({await describe_refusal(admin.log_in(each, "wrong")) for each in names}) == 1
    for call in (admin.log_in(ANNA, PASSWORD), admin.resolve_user(ANNA)):
        assert ("disabled", "true") in (await describe_refusal(call))[1]
    with pytest.raises(errors.BadFieldError, match="client_address"):
        await admin.log_in(ANNA, PASSWORD, client_address="192.0.2.1:80")
    with pytest.raises(errors.BadFieldError, match="login_backends"):
        await admin.log_in(token="abc")


async def test_a_user_who_has_not_moved_gets_a_temporary_failure(site, admin):
    """A service would otherwise store mail in a mailbox whose UIDs the old server assigns."""
    await DomainStore(admin).create(DomainRecord("example.org", old_server="old.example:24"))
    await admin.update_account(
        BEN, attributes=LOCAL_MARK.to_attribute(), keep_reserved_attributes=False
    )
    await site.start_gateway()
    await admin.change_password(ANNA, PASSWORD)
    assert (await admin.resolve_user(BEN)).principal.account_id == BEN
    # The client does not retry if the deadline ends before the advised delay.
    with pytest.raises(errors.DependencyUnavailableError, match="has not moved"):
        await admin.resolve_user(ANNA, deadline_s=4)
    with pytest.raises(errors.DependencyUnavailableError, match="has not moved"):
        await admin.log_in(ANNA, PASSWORD, deadline_s=4)


async def test_accounts_outside_the_scope_do_not_exist(site, admin, connect_service):
    """No back end tests their passwords, and no token or master user opens or creates one."""
    hook = NamingBackend()
    options = LoginOptions(
        [hook, NamingBackend(SecretKind.TOKEN)], [BEN], recipient_domains=["example.net"]
    )
    await site.start_gateway(logins=options, domains=["local.example"])
    await admin.set_alias(HELP, [CARL])
    desk = connect_service(domains=["example.org"])
    names = (CARL, HELP, "new@example.net")
    refusals = {await describe_refusal(desk.log_in(each, f"is:{CARL}")) for each in names}
    assert not hook.secrets
    refusals.add(await describe_refusal(desk.log_in(ANNA, "wrong")))
    refusals.add(await describe_refusal(desk.log_in("new@example.org", f"is:{CARL}")))
    refusals.add(await describe_refusal(desk.log_in(f"{CARL}*{BEN}", f"is:{BEN}")))
    refusals.add(await describe_refusal(desk.log_in(token="is:new@example.net")))
    assert len(refusals) == 1
    missing = errors.AccountNotFoundError
    assert len({await describe_refusal(desk.resolve_user(each), missing) for each in names}) == 1
    with pytest.raises(missing):
        await admin.get_account("new@example.net")
    assert (await desk.log_in(token=f"is:{ANNA}")).user.principal.account_id == ANNA


@pytest.mark.usefixtures("clock")
async def test_the_throttle_affects_only_the_guessed_user(
    site, admin, connect_service, monkeypatch
):
    """Failures lock out neither a whole service nor the users and addresses of other tenants."""
    monkeypatch.setattr(throttle, "FAILURES_PER_ACCOUNT_MAX", 2)
    monkeypatch.setattr(throttle, "FAILURES_PER_NETWORK_MAX", 3)
    await site.start_gateway(logins=LoginOptions([NamingBackend()]))
    desk = connect_service(domains=["example.org"])
    await desk.log_in(ANNA, f"is:{ANNA}")
    for name, address in ((ANNA, ""), ("nobody@example.org", ""), (CARL, "192.0.2.1")):
        for kind in (errors.LoginFailedError, errors.LoginFailedError, errors.RateLimitedError):
            await describe_refusal(desk.log_in(name, "wrong", client_address=address), kind)
    with pytest.raises(errors.RateLimitedError):
        await desk.log_in(BEN, f"is:{BEN}", client_address="192.0.2.1")
    await desk.log_in(BEN, f"is:{BEN}")
    await admin.log_in(CARL, f"is:{CARL}", client_address="192.0.2.1")


async def test_an_outage_of_a_back_end_is_temporary(site, connect_service):
    """The caller gets the cause at once, and the password is not tried repeatedly."""
    hook = NamingBackend()
    await site.start_gateway(logins=LoginOptions([hook]))
    with pytest.raises(errors.DependencyUnavailableError, match="hook is down"):
        await connect_service().log_in(ANNA, "outage")
    assert hook.secrets == ["outage"]


async def test_a_user_has_groups_shares_and_sender_addresses(site, admin, connect_service):
    """The principal opens each listed share, and nothing outside the scope is listed."""
    context = AdminContext.for_operator(admin)
    await groups.create_group(context, "staff@example.org", [ANNA])
    await accounts.create_team(context, HELP, ["group:staff@example.org"])
    parent = await admin.create_mailbox(BEN, "Work")
    await admin.create_mailbox(BEN, "Plans", parent_id=parent.id)
    await shares.grant(context, BEN, ANNA, "read", mailbox="Work/Plans")
    await admin.set_alias("a@example.org", [ANNA])
    await admin.set_alias("nested@example.net", ["a@example.org"])
    await admin.set_alias("support@example.org", [HELP])
    await admin.set_alias("both@example.org", [HELP, BEN])
    await admin.set_alias("namesake@example.org", ["anna@remote.example"])
    await site.start_gateway()
    user = await admin.resolve_user(ANNA)
    assert not user.incomplete
    assert [(each.email, each.account_id) for each in user.sender_addresses] == [
        (ANNA, ANNA),
        ("a@example.org", ANNA),
        ("nested@example.net", ANNA),
        (HELP, HELP),
        ("support@example.org", HELP),
    ]
    folder, team = user.shares
    assert [each.path for each in folder.mailboxes] == ["Work/Plans"]
    assert (folder.rights, folder.send_as, team.send_as) == ("", False, True)
    for share in user.shares:
        view = admin.for_principal(user.principal)
        mailbox = await view.get_mailbox(share.account_id, share.mailboxes[0].mailbox_id)
        assert mailbox.my_rights == share.mailboxes[0].rights
    alone = await connect_service(accounts=[ANNA], permissions=["login"]).resolve_user(ANNA)
    assert [each.email for each in alone.sender_addresses] == [ANNA]
    assert not alone.shares
    assert not alone.principal.groups
    member = await connect_service(accounts=[ANNA, HELP], permissions=["login"]).resolve_user(ANNA)
    assert member.principal == user.principal


async def test_a_login_has_the_profile_of_the_account_that_it_opens(site, admin):
    """Ben has no shares, which must not hide those of the user as whom he logs in."""
    await accounts.create_team(AdminContext.for_operator(admin), HELP, [ANNA])
    await site.start_gateway(logins=LoginOptions(master_users=[BEN]))
    await admin.change_password(ANNA, PASSWORD)
    await admin.change_password(BEN, PASSWORD)
    for name in (ANNA, f"{ANNA}*{BEN}"):
        user = (await admin.log_in(name, PASSWORD)).user
        assert [each.account_id for each in user.shares] == [HELP]
        assert [each.email for each in user.sender_addresses] == [ANNA, HELP]
    assert not (await admin.log_in(BEN, PASSWORD)).user.shares


async def test_a_login_has_the_groups_that_it_has_just_stored(site, admin):
    """The account had no memberships when the login read it."""
    await groups.create_group(AdminContext.for_operator(admin), "staff@example.org", external=True)
    backend = NamingBackend()
    backend.knows_groups = True
    backend.list_groups = AsyncMock(return_value=UserGroups(ANNA, ["staff@example.org"]))
    await site.start_gateway(logins=LoginOptions([backend]))
    user = (await admin.log_in(ANNA, f"is:{ANNA}")).user
    assert [each.name for each in user.principal.groups] == ["staff@example.org"]


async def test_a_login_without_the_profile_returns_only_the_principal(site, admin):
    """It still creates the default mailboxes, and is refused and revoked like any other."""
    context = AdminContext.for_operator(admin)
    await groups.create_group(context, "staff@example.org", [ANNA])
    await accounts.create_team(context, HELP, ["group:staff@example.org"])
    await site.start_gateway(default_mailboxes=True)
    await admin.change_password(ANNA, PASSWORD)
    login = await admin.log_in(ANNA, PASSWORD, omit_profile=True)
    refreshed = await admin.resolve_user(ANNA, login_state=login.login_state, omit_profile=True)
    for user in (login.user, refreshed):
        assert {field.name for field, _ in user.ListFields()} == {"principal", "state"}
        assert not user.principal.groups
        await admin.for_principal(user.principal).get_mailbox(ANNA, MailboxRole.SENT)
    await describe_refusal(admin.log_in(ANNA, "wrong", omit_profile=True))
    await admin.delete_account(ANNA)
    await admin.create_account(ANNA)
    refresh = admin.resolve_user(ANNA, login_state=login.login_state, omit_profile=True)
    await describe_refusal(refresh)
    await admin.resolve_user(ANNA, omit_profile=True)
    await admin.get_mailbox(ANNA, MailboxRole.SENT)


async def test_a_service_learns_no_holders_outside_its_scope(site, admin, connect_service):
    """The alias of another tenant remains hidden although it leads into the scope."""
    await site.running[1]._node.name_pointers.run_round()
    for alias in (HELP, "help@example.net"):
        await admin.set_alias(alias, [ANNA])
    desk = connect_service(domains=["example.org"])
    found = await desk.look_up_name("anna", ANNA, holders=login_pb2.HolderQuery())
    assert found.address_spellings == [HELP]


async def test_a_name_without_a_domain_has_an_address_in_each_domain(site, admin, monkeypatch):
    """These addresses are listed even if the aliases cannot be searched."""

    async def fail(*_):
        raise errors.NoLeaderError

    context = AdminContext.for_operator(admin)
    await domains.add_domain(context, "example.org")
    await domains.add_domain(context, "old.example", {"alias_of": "example.org"})
    await admin.create_account("dora")
    await site.start_gateway(domains=["example.org"])
    monkeypatch.setattr(profile, "find_holders", fail)
    user = await admin.resolve_user("Dora@old.example")
    assert [e.email for e in user.sender_addresses] == ["dora@example.org", "dora@old.example"]
    assert user.incomplete


async def test_a_group_without_its_incarnation_is_named_as_the_cause(site, admin):
    """It gets no rights, and the error does not claim that the mailbox is missing."""
    context = AdminContext.for_operator(admin)
    await groups.create_group(context, "staff@example.org", [ANNA])
    await accounts.create_team(context, HELP, ["group:staff@example.org"])
    await site.start_gateway()
    principal = (await admin.resolve_user(ANNA)).principal
    principal.groups[0].incarnation = ""
    view = admin.for_principal(principal)
    for call in (view.get_mailbox(HELP, "INBOX"), view.create_mailbox(HELP, "Done")):
        with pytest.raises(errors.BadFieldError, match="needs its incarnation"):
            await call
    with pytest.raises(errors.MailboxNotFoundError):
        await view.get_mailbox(BEN, "INBOX")
    principal.groups.extend((await admin.resolve_user(ANNA)).principal.groups)
    with pytest.raises(errors.RightsMissingError):
        await admin.for_principal(principal).update_mailbox(HELP, "INBOX", sort_order=1)


async def test_a_listing_omits_internal_accounts_on_request(site, admin):
    """Callers of earlier releases still get the accounts of groups."""
    await groups.create_group(AdminContext.for_operator(admin), "staff@example.org", [ANNA])
    assert "$group:staff@example.org" in [e.account_id async for e in admin.list_accounts()]
    listed = admin.list_accounts(page_size=1, exclude_internal=True)
    assert {each.account_id async for each in listed} == {ANNA, BEN, CARL}
    shards = [each.id for each in (await admin.cluster_map()).shards]
    request = account_pb2.ListAccountsRequest(shards=shards, exclude_internal=True)
    response = await account_pb2_grpc.AccountServiceStub(site.open_channel()).ListAccounts(request)
    assert {each.account_id for each in response.accounts} == {ANNA, BEN, CARL}


async def test_a_login_reads_no_aliases_of_namesakes(site, admin, monkeypatch):
    """Only the aliases that lead to the user are read, however their targets are spelled."""
    context = AdminContext.for_operator(admin)
    await domains.add_domain(context, "example.org")
    await domains.add_domain(context, "bücher.example", {"alias_of": "example.org"})
    targets = ("Anna+x@Example.ORG", "anna", "anna@Bücher.example")
    own = {f"own{number}@example.org": target for number, target in enumerate(targets)}
    for alias, target in {**own, "info@example.net": "anna@example.net"}.items():
        await admin.set_alias(alias, [target])
    await site.start_gateway()
    get_alias = AsyncMock(wraps=admin.get_alias)
    monkeypatch.setattr(type(admin), "get_alias", get_alias)
    user = await admin.resolve_user(ANNA)
    assert {"own0@example.org", "own2@example.org"} < {e.email for e in user.sender_addresses}
    assert {each.args[0] for each in get_alias.await_args_list} == own.keys()


async def test_a_failed_login_gets_no_address_banned(site, admin):
    """The client in the log is never a bare address, which the fail2ban filter would match."""
    attempts = []
    await site.start_gateway(audit=attempts.append)
    for address in ("", "192.0.2.1"):
        await describe_refusal(admin.log_in(ANNA, "wrong", client_address=address))
    assert [each.peer for each in attempts] == ["operator/admin", "operator/admin for 192.0.2.1"]
