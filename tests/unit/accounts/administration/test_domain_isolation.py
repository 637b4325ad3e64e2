"""A domain admin sees and changes only their domains."""

from __future__ import annotations

from dataclasses import replace

import pytest

from mailraft.accounts.addresses.delimiter import RecipientDelimiter
from mailraft.accounts.addresses.rename_intents import CopyMark
from mailraft.accounts.administration import (
    accounts,
    aliases,
    forwarding,
    mailboxes,
    passwords,
    queue,
    shares,
)
from mailraft.accounts.administration.authority import (
    GLOBAL_AUTHORITY,
    NO_AUTHORITY,
    AdminAuthority,
)
from mailraft.accounts.administration.errors import (
    InvalidValueError,
    NameInUseError,
    NotPermittedError,
    StateConflictError,
)
from mailraft.accounts.administration.quotas import AccountLimits
from mailraft.accounts.logins.web_documents import ADMIN_DOCUMENT
from mailraft.accounts.queue.entries import SMTP_KIND, EntryRef, build_entry
from mailraft.client import PutDocument, errors

ANN, BOB, EVE = "ann@mine.test", "bob@mine.test", "eve@other.test"
READS = (
    accounts.get_account,
    passwords.list_passwords,
    forwarding.get_forwarding,
    shares.list_shares,
    mailboxes.list_mailboxes,
)
CHANGES = (
    (accounts.update_account, AccountLimits(5)),
    (accounts.delete_account,),
    (passwords.set_password, "a good password"),
    (passwords.create_device_password, "phone"),
    (passwords.delete_password, "phone"),
    (forwarding.set_forwarding, [BOB]),
    (shares.grant, BOB, "read"),
    (shares.update_share, "id"),
    (shares.revoke, "id"),
    (shares.add_member, BOB),
    (shares.remove_member, BOB),
    (mailboxes.set_age, "id", 0),
    (queue.flush_mail, "id"),
    (queue.delete_mail, "id"),
)


async def refuse_all_changes(context, name, error):
    """Check that every kind of change to an account raises the error."""
    for change, *arguments in CHANGES:
        with pytest.raises(error):
            await change(context, name, *arguments)


async def test_foreign_and_hidden_accounts_appear_to_be_missing(admin, client):
    """No operation reaches them by a similar domain, an alias or an address extension."""
    stored = ["x@sub.mine.test", "x@mine.test.", "x@mine.test@other.test", '"x@mine.test"']
    stored += ["x@notmine.test", "$group:sales@mine.test"]
    for each in stored:
        await client.create_account(each)
    await client.set_alias("door@mine.test", [EVE])
    for name in (*stored, EVE, "bare", "bare@mine.test", "door@mine.test", "ann+x@mine.test", ""):
        await refuse_all_changes(admin, name, errors.AccountNotFoundError)
        for read in READS:
            with pytest.raises(errors.AccountNotFoundError, match="there is no account"):
                await read(admin, name)
    page = await accounts.list_accounts(admin)
    assert ([each.account_id for each in page.items], page.total) == ([ANN, BOB], 2)
    for domain in ("other.test", "", "x@mine.test"):
        assert not (await accounts.list_accounts(admin, domain=domain)).total
    await accounts.create_account(admin, "locked@mine.test")
    everything = replace(admin, authority=GLOBAL_AUTHORITY)
    await refuse_all_changes(everything, "$web", errors.AccountNotFoundError)


async def test_a_new_name_is_a_plain_unused_address_of_the_domain(admin, client):
    """A new name is not reserved, and takes no mail from a recipient outside the authority."""
    await client.create_account("Mixed@MINE.test")
    await client.create_account("anna-maria")
    malformed = ["a@other.test", '"a"', "<b>", "a\nb", "a/b", "a%other.test", "$group:a", "$web"]
    malformed += ["Mailraft.Rename", "a\u202e", "\ud800", "a" * 250, "-a", "a..b", "a\u037e"]
    refused = {
        InvalidValueError: [*(f"{each}@mine.test" for each in malformed), "a@mine.test.", "a@"],
        NotPermittedError: [EVE, "new@other.test", "new", "a@sub.mine.test"],
        NameInUseError: [
            f"{each}@mine.test" for each in ("ANN", "mixed", "bare", "bare+x", "anna")
        ],
    }
    admin = replace(admin, delimiter=RecipientDelimiter("+-"))
    for error, names in refused.items():
        for name in names:
            with pytest.raises(error):
                await accounts.create_account(admin, name)
            with pytest.raises(error):
                await accounts.create_team(admin, name, [BOB])
            with pytest.raises(error):
                await aliases.create_alias(admin, name, [BOB])
    (warning,) = (await accounts.create_account(admin, "ann-marie@mine.test")).warnings
    assert f"hides the account {ANN}" in warning


async def test_all_encodings_of_a_domain_are_one_domain(admin, client):
    """Letter case and IDNA neither hide an account nor allow a second one."""
    admin = replace(admin, authority=AdminAuthority(("BÜCHER.test",)))
    await client.create_account("old@bücher.test")
    created = await accounts.create_account(admin, "New@Bücher.test")
    assert created.account.account_id == "new@xn--bcher-kva.test"
    assert await accounts.get_account(admin, "new@bücher.test") == created.account
    with pytest.raises(NameInUseError):
        await accounts.create_account(admin, "old@xn--bcher-kva.test")
    assert (await accounts.list_accounts(admin)).total == 2


async def test_the_account_of_an_admin_cannot_be_taken_over(admin, client):
    """Neither a domain admin nor a token changes it or diverts its mail."""
    await client.write_documents(ANN, [PutDocument(ADMIN_DOCUMENT)])
    for context in (admin, replace(admin, authority=GLOBAL_AUTHORITY)):
        await refuse_all_changes(context, ANN.upper(), NotPermittedError)
        with pytest.raises(NotPermittedError):
            await aliases.create_alias(context, "ann+bank@mine.test", [BOB])
    await passwords.set_password(replace(admin, manages_admins=True), ANN, "a good password")


async def test_users_change_only_their_own_logins_and_forwarding(admin, client):
    """A user reaches no quota, no other account, and no later account with the same name."""
    user = replace(admin, authority=NO_AUTHORITY, user=await client.get_account(ANN))
    secret = await passwords.create_device_password(user, ANN, "phone")
    assert await client.check_password(ANN, secret) == "phone"
    await refuse_all_changes(user, BOB, errors.AccountNotFoundError)
    with pytest.raises(errors.AccountNotFoundError):
        await accounts.update_account(user, ANN, AccountLimits(0))
    assert not (await accounts.list_accounts(user)).items
    await client.delete_account(ANN)
    await client.create_account(ANN)
    await refuse_all_changes(user, ANN, errors.AccountNotFoundError)


async def test_the_copy_that_a_rename_makes_cannot_be_changed(admin, client):
    """The original still belongs to another domain."""
    mark = CopyMark(EVE, (await client.get_account(EVE)).incarnation)
    await client.create_account("eve@mine.test", attributes=mark.to_attribute())
    await refuse_all_changes(admin, "eve@mine.test", StateConflictError)
    await refuse_all_changes(admin, "EVE@mine.test", errors.AccountNotFoundError)


async def test_aliases_neither_change_nor_reveal_other_domains(admin, client):
    """An alias may deliver anywhere, but errors and results name only the caller's aliases."""
    await client.set_alias("secret@other.test", ["secret@other.test", ANN])
    await client.set_alias("list@other.test", ["secret@other.test"])
    await client.set_alias("bare@mine.test", ["bare", "bare@example.net"])
    await client.set_alias("mailraft.rename@mine.test", ["@mine.test", "@new.test"])
    for name in ("list@other.test", "mailraft.rename@mine.test"):
        with pytest.raises(errors.AliasNotFoundError):
            await aliases.delete_alias(admin, name)
    await client.delete_alias("mailraft.rename@mine.test")
    with pytest.raises(NotPermittedError):
        await aliases.update_alias(admin, "bare@mine.test", [BOB])
    with pytest.raises(NotPermittedError):
        await aliases.create_alias(admin, "@other.test", [BOB])
    for target in ("bare", "@other.test", "a@[192.0.2.1]", "list@other.test", "typo@mine.test"):
        with pytest.raises(InvalidValueError) as caught:
            await aliases.create_alias(admin, "info@mine.test", [target])
        assert "secret" not in caught.value.message
    await aliases.create_alias(admin, "info@mine.test", [ANN, EVE, "missing@other.test"])
    await aliases.create_alias(admin, "@mine.test", [BOB])
    assert await admin.create_resolver().find_senders(EVE) == [EVE]
    changes = await accounts.delete_account(admin, ANN)
    assert [each.holder.name for each in changes] == ["info@mine.test"]
    assert ANN not in (await client.get_alias("secret@other.test")).targets


async def test_rights_cannot_be_granted_outside_the_domain(admin, client):
    """A grant that an admin has made across domains can be revoked, but not extended."""
    await client.set_alias("door@mine.test", [EVE])
    for each in ("$group:all", "$group:all@other.test", "$group:staff@mine.test"):
        await client.create_account(each)
    foreign = (EVE, "door@mine.test", "bare", "bare@mine.test", "group:all", "$all@other.test")
    for grantee in (*foreign, "missing@other.test"):
        with pytest.raises(InvalidValueError, match="does not exist, or is in another domain"):
            await shares.grant(admin, ANN, grantee, "read")
        with pytest.raises(InvalidValueError):
            await accounts.create_team(admin, "team@mine.test", [grantee])
    assert (await accounts.list_accounts(admin)).total == 2
    share = await shares.grant(replace(admin, authority=GLOBAL_AUTHORITY), ANN, EVE, "read")
    with pytest.raises(InvalidValueError):
        await shares.update_share(admin, ANN, share.id, rights="full")
    await shares.revoke(admin, ANN, share.id)
    granted = [await shares.grant(admin, ANN, each, "read") for each in ("anyone", "group:staff")]
    assert await shares.list_shares(admin, ANN) == granted
    with pytest.raises(StateConflictError, match="not a team"):
        await shares.add_member(admin, ANN, BOB)


async def test_the_queue_shows_only_the_envelopes_of_the_domain(admin, client):
    """A message can be flushed, and its only copy is deleted only with force."""
    attributes = {"recipients": "a@example.net\nb@example.net", "return_path": ""}
    for each in (ANN, EVE):
        entry = build_entry(EntryRef(each, "", SMTP_KIND, "1"), attributes, delay_s=3600)
        await client.write_documents(each, [entry, PutDocument(f"{entry.name}/0")])
    (mail,) = (await queue.list_queue(admin)).mails
    assert (mail.account_id, mail.recipients) == (ANN, ["a@example.net", "b@example.net"])
    await queue.flush_mail(admin, ANN, "1")
    assert (await queue.list_queue(admin)).mails[0].next_attempt_ms < mail.next_attempt_ms
    with pytest.raises(errors.NotFoundError):
        await queue.delete_mail(admin, ANN, "1/0")
    with pytest.raises(StateConflictError, match="only copy"):
        await queue.delete_mail(admin, ANN, "1")
    await queue.delete_mail(admin, ANN, "1", force=True)
    assert await queue.list_queue(admin) == ([], True)
