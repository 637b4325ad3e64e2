"""Tests who may send from which address, and who may see and change submissions."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from api_site import run_api_site
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.domains.records import DomainRecord
from mailraft.accounts.domains.table import DomainTable
from mailraft.accounts.renaming.account import rename_account
from mailraft.accounts.submissions import records
from mailraft.accounts.submissions.senders import SenderRules
from mailraft.client import DeleteDocument, PutDocument, errors
from mailraft.cluster.ops.certs import authority
from mailraft.common.errors import ClusterError
from mailraft.node.audit.writer import DeletionLogWriter
from mailraft.v1 import common_pb2
from mailraft.v1.rights_pb2 import Grant
from mailraft.wire.server.access import Role
from mailraft.wire.server.account_scope import AccountScope
from mailraft.wire.submissions import LIMITS_DOCUMENT
from sending_site import ANN, BOB, FIELDS, RAW, TOMORROW_MS, SendingSite, build_request, list_states


async def grant(site: SendingSite, owner: str, user: str, **values: Any) -> dict[str, Any]:
    """Give a user rights in an account, and return the options of a call for that user."""
    incarnation = (await site.client.get_account(user)).incarnation
    grantee = common_pb2.Grantee(
        kind=common_pb2.GRANTEE_KIND_ACCOUNT, name=user, incarnation=incarnation
    )
    await site.client.set_rights(owner, [Grant(grantee=grantee, **values)])
    return {"principal": {"account_id": user, "incarnation": incarnation}}


async def test_every_sender_address_is_checked(site: SendingSite) -> None:
    """An alias and an extension are allowed, and another user's address needs send-as."""
    cases: list[dict[str, Any]] = [{"mail_from": BOB}]
    for line in (f"From: {BOB}", f"from : {ANN}, {BOB}", f"Sender: {BOB}", f"Resent-From: {BOB}"):
        raw = f"From: {ANN}\n{line}\n".encode() + RAW
        cases.append({"raw": raw, "mail_from": ANN, "rcpt_to": [BOB]})
    for values in cases:
        with pytest.raises(errors.SenderNotAllowedError, match=BOB):
            await site.send(**values)
    await site.client.set_alias("sales@example.org", [ANN])
    await site.send(raw=b"From: Sales@Example.org\n" + RAW, mail_from="ann+x@example.org")
    await grant(site, BOB, ANN, send_as=True)
    for values in cases:
        await site.send(**values)
    with pytest.raises(errors.SenderNotAllowedError, match="scope"):
        await site.make_gateway().send(build_request(mail_from=BOB), AccountScope((ANN,)))


async def test_locked_senders_are_refused(site: SendingSite) -> None:
    """Neither a suspended domain nor a disabled account sends mail."""
    table = DomainTable(records={"example.org": DomainRecord("example.org", suspended=True)})
    with pytest.raises(errors.SenderNotAllowedError, match="suspended"):
        await site.make_gateway(domains=table).send(build_request())
    await site.client.disable_account(ANN)
    with pytest.raises(errors.SenderNotAllowedError, match="disabled"):
        await site.send()


async def test_a_delegate_needs_each_right(site: SendingSite) -> None:
    """Send-as is not transitive, gives no access to mail, and is checked again at the release."""
    draft_id = await site.save_draft()
    await site.client.create_account("boss@example.org")
    await grant(site, "boss@example.org", ANN, send_as=True)
    cases: list[tuple[str, bool, dict[str, Any], type[Exception]]] = [
        ("lrswite", False, {}, errors.SenderNotAllowedError),
        ("lr", True, {}, errors.RightsMissingError),
        (
            "i",
            True,
            {"fields": {**FIELDS, "forward": {"message_id": draft_id}}},
            errors.NotFoundError,
        ),
        ("lri", True, {"draft_id": draft_id}, errors.RightsMissingError),
        ("lrswite", True, {"mail_from": "boss@example.org"}, errors.SenderNotAllowedError),
    ]
    for rights, send_as, values, expected in cases:
        options = await grant(site, ANN, BOB, rights=rights, send_as=send_as)
        with pytest.raises(expected):
            await site.send(write_options=options, **values)
    sent = await site.send(write_options=options, draft_id=draft_id)
    assert (sent.delegate_account_id, await site.count()) == (BOB, (1, 1))
    record = await records.read_record(site.client, ANN, sent.id)
    assert record is not None
    await grant(site, ANN, BOB, rights="lr")
    with pytest.raises(errors.SenderNotAllowedError):
        await SenderRules(site.client, AddressResolver(site.client)).check_record(ANN, record)


async def test_a_delegate_sees_what_it_could_read(site: SendingSite) -> None:
    """The submissions of others need the right r in Sent, and cancelling needs send-as."""
    other = await site.send()
    options = await grant(site, ANN, BOB, rights="i", send_as=True)
    own = await site.send(write_options=options)
    assert not own.message_id
    assert await site.list_ids(read_options=options) == [own.id]
    with pytest.raises(errors.SubmissionNotFoundError):
        await site.get(submission_id=other.id, read_options=options)
    with pytest.raises(errors.SubmissionNotFoundError):
        await site.cancel(other.id, write_options=options)
    await grant(site, ANN, BOB, rights="lr")
    assert await site.get(submission_id=other.id, read_options=options) == other
    with pytest.raises(errors.RightsMissingError):
        await site.cancel(other.id, write_options=options)


async def test_certificates_cannot_bypass_the_checks(tmp_path: Path) -> None:
    """A service neither writes submissions nor mails out what it cannot read, but can rename."""
    async with run_api_site(tmp_path) as api:
        authority.issue(api.certs, "sender", Role.SERVICE, permissions=["send"])
        service = api.connect("client")
        sender = api.connect("sender", via="router")
        await service.create_account(ANN)
        draft_id = await service.save_draft(ANN, to=ANN)
        for values in (
            {"draft_id": draft_id},
            {"forward": draft_id},
            {"to": ANN, "replace_draft_id": draft_id},
        ):
            with pytest.raises(errors.MethodNotAllowedError):
                await sender.send(ANN, **values)
        sent = await sender.send(
            ANN, to=ANN, send_at=datetime.fromtimestamp(TOMORROW_MS / 1000, UTC)
        )
        async for each in service.list_documents(ANN):
            with pytest.raises(errors.MethodNotAllowedError):
                await service.write_documents(ANN, [DeleteDocument(each.name)])
            with pytest.raises(errors.MethodNotAllowedError):
                await service.append(ANN, [RAW], documents=[PutDocument(each.name)])
        with pytest.raises(errors.MethodNotAllowedError):
            await api.connect("gateway").write_documents(ANN, [PutDocument(LIMITS_DOCUMENT)])
        with pytest.raises(ClusterError, match="submissions"):
            await rename_account(service, ANN, BOB)
        await rename_account(service, ANN, BOB, operator=api.connect("admin"))
        cancelled = await sender.cancel_submission(BOB, sent.id)
        assert [each async for each in sender.list_submissions(BOB)] == [cancelled]
        assert list_states(await sender.get_submission(BOB, sent.id)) == ["CANCELLED"]


async def test_a_bare_name_does_not_cover_the_addresses_of_others(site: SendingSite) -> None:
    """Without local domains, an account has its name only where no account or alias has it."""
    await site.client.create_account("ann")
    await site.client.set_alias("ann@local.test", [BOB])
    await site.client.set_alias("ann@away.test", ["zoe@remote.test"])
    await site.client.set_alias("ann@own.test", ["ann"])
    for domain in ("example.org", "local.test", "away.test"):
        for user in ("ann", "Ann+x"):
            with pytest.raises(errors.SenderNotAllowedError):
                await site.send(account_id="ann", mail_from=f"{user}@{domain}")
    for address in ("ann@own.test", "ann@unused.test"):
        await site.send(account_id="ann", mail_from=address)


async def test_a_certificate_sends_only_from_its_domains(site: SendingSite) -> None:
    """Neither an alias nor a name without a domain leads out of the scope."""
    await site.client.create_account("eva")
    await site.client.set_alias("team@other.test", [ANN, BOB])
    scope = AccountScope(("eva",), ("example.org",))
    gateway = site.make_gateway()
    for name, address in ((ANN, "team@other.test"), ("eva", "eva@other.test")):
        with pytest.raises(errors.SenderNotAllowedError, match="scope"):
            await gateway.send(build_request(account_id=name, mail_from=address), scope)
        await gateway.send(build_request(account_id=name), scope)


async def test_the_deletion_log_names_the_delegate_who_cancels(
    site: SendingSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The Sent copy becomes a draft although the delegate has no right to expunge it."""
    records = []
    monkeypatch.setattr(DeletionLogWriter, "add", lambda _, fields, __: records.append(fields))
    options = await grant(site, ANN, BOB, rights="lr", send_as=True)
    for write_options in (options, None):
        await site.cancel((await site.send()).id, write_options=write_options)
    named = [(each["action"], each.get("principal")) for each in records]
    assert named == [("replace", BOB), ("replace", None)]
