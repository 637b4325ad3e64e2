"""A service changes accounts under the rules of administration, once for each request id."""

from __future__ import annotations

import asyncio
import logging

import pytest

from mailraft.accounts.administration import accounts, domains
from mailraft.accounts.administration.context import AdminContext
from mailraft.client import errors
from mailraft.client.ids import request_ids
from mailraft.gateway.auth.logins import LoginOptions

ANNA = "anna@example.org"
BEN = "ben@example.org"
DORA = "dora@example.org"
HELP = "help@example.org"
PASSWORD = "correct horse"  # noqa: S105


async def test_a_provisioned_account_is_usable(site, admin, connect_service, caplog):
    """The audit log names the service, and no log contains the password."""
    caplog.set_level(logging.DEBUG)
    await site.start_gateway()
    desk = connect_service(permissions=["provision", "login"], domains=["example.org"])
    created = await desk.provision_account("Dora@Example.org", PASSWORD, max_bytes=5000)
    assert (created.account.account_id, created.account.quota.max_bytes) == (DORA, 5000)
    mailboxes = await admin.list_mailboxes(DORA, min_state=created.state)
    assert {"INBOX", "Drafts", "Sent", "Trash"} <= {each.name for each in mailboxes}
    assert (await desk.log_in(DORA, PASSWORD)).user.state
    assert created.state
    lines = [each for each in site.read_audit_log("node") if "SetPassword" in each["method"]]
    assert [each["caller"] for each in lines] == ["service/desk1"]
    audited = "".join(each.read_text() for each in site.directory.rglob("*.jsonl"))
    assert PASSWORD not in audited + str([vars(each) for each in caplog.records])


async def test_a_retry_undoes_nothing(site, admin):
    """Neither a later password nor a deletion is undone, and other content is refused."""
    await site.start_gateway()
    creation = request_ids.next()
    change = request_ids.next()
    attempts = [admin.provision_account(DORA, PASSWORD, request_id=creation) for _ in range(2)]
    assert len({each.account.incarnation for each in await asyncio.gather(*attempts)}) == 1
    await admin.change_password(DORA, "second secret", request_id=change)
    await admin.change_password(DORA, "third secret")
    await admin.change_password(DORA, "second secret", request_id=change)
    await admin.provision_account(DORA, PASSWORD, request_id=creation)
    with pytest.raises(errors.RequestIdReusedError):
        await admin.change_password(DORA, "other secret", request_id=change)
    with pytest.raises(errors.RequestIdReusedError):
        await admin.provision_account(DORA, "other secret", request_id=creation)
    await admin.check_password(DORA, "third secret")
    await admin.delete_account(DORA)
    with pytest.raises((errors.RequestIdReusedError, errors.AccountNotFoundError)):
        await admin.provision_account(DORA, PASSWORD, request_id=creation)
    with pytest.raises(errors.AccountNotFoundError):
        await admin.get_account(DORA)


async def test_the_rules_of_administration_apply(site, admin, connect_service):
    """Names, passwords, master users and the limits of a domain are checked."""
    context = AdminContext.for_operator(admin)
    await accounts.create_team(context, HELP, [ANNA])
    await domains.add_domain(context, "example.org", {"max_accounts": 4})
    await site.start_gateway(logins=LoginOptions(master_users=[BEN]))
    desk = connect_service()
    with pytest.raises(errors.BadFieldError, match="account_id"):
        await desk.provision_account("a b@example.org")
    with pytest.raises(errors.BadFieldError, match="at least 8"):
        await desk.provision_account(DORA, "")
    with pytest.raises(errors.AccountExistsError):
        await desk.provision_account("ANNA@example.org")
    await desk.provision_account(DORA)
    with pytest.raises(errors.LimitReachedError):
        await desk.provision_account("emil@example.org")
    with pytest.raises(errors.AccountNotAllowedError, match="master user"):
        await desk.change_password(BEN, PASSWORD)
    with pytest.raises(errors.FailedPreconditionError, match="team mailbox"):
        await desk.change_password(HELP, PASSWORD)


async def test_a_spelling_does_not_widen_the_scope(site, admin, connect_service):
    """The scope applies to the account that a name leads to, or takes mail from."""
    await site.start_gateway()
    desk = connect_service(accounts=["A*", "ben+*"])
    with pytest.raises(errors.AccountNotFoundError):
        await desk.change_password("Anna@example.org", PASSWORD)
    with pytest.raises(errors.AccountNotAllowedError):
        await desk.provision_account("Anything <dora@example.org>")
    with pytest.raises(errors.AccountExistsError, match="would take mail"):
        await desk.provision_account("ben+bank@example.org")
    assert not await admin.list_passwords(ANNA)


async def test_a_principal_changes_only_what_is_its_own(site, admin, connect_service):
    """That includes the reply of its team, but no later account with its name."""
    await accounts.create_team(AdminContext.for_operator(admin), HELP, [ANNA])
    await site.start_gateway()
    anna = connect_service().for_principal((await admin.resolve_user(ANNA)).principal)
    await anna.change_password(ANNA, PASSWORD)
    assert (await anna.update_out_of_office(HELP, enabled=True, text="Closed")).active
    with pytest.raises(errors.RightsMissingError):
        await anna.provision_account(DORA)
    for call in (anna.change_password(BEN, PASSWORD), anna.get_out_of_office(BEN)):
        with pytest.raises(errors.AccountNotFoundError):
            await call
    await admin.delete_account(ANNA)
    await admin.create_account(ANNA)
    with pytest.raises(errors.AccountNotFoundError):
        await anna.change_password(ANNA, PASSWORD)


async def test_the_out_of_office_reply_changes_field_by_field(site, connect_service):
    """A retry undoes nothing, and a service that may not send cannot write a reply."""
    await site.start_gateway(lmtp="127.0.0.1:0")
    desk = connect_service()
    etag = (await desk.get_out_of_office(ANNA)).etag
    first = {"enabled": True, "text": "Away", "etag": etag, "request_id": request_ids.next()}
    reply = await desk.update_out_of_office(ANNA, **first)
    assert "smtp_relay" in reply.warnings[0]
    await desk.update_out_of_office(ANNA, enabled=False)
    reply = await desk.update_out_of_office(ANNA, **first)
    assert (reply.enabled, reply.text) == (False, "Away")
    with pytest.raises(errors.EtagMismatchError):
        await desk.update_out_of_office(ANNA, text="Back", etag=etag)
    with pytest.raises(errors.BadFieldError, match=r"reply\.subject"):
        await desk.update_out_of_office(ANNA, subject="Away\r\nBcc: eve@remote.example")
    with pytest.raises(errors.MethodNotAllowedError, match="send"):
        await connect_service(permissions=["read", "modify"]).update_out_of_office(ANNA, text="Buy")
