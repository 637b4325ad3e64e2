"""Identities, submissions and the vacation response share their rules and records with gRPC."""

from __future__ import annotations

import pytest

from mailraft.wire.data_kinds import Treatment
from mailraft.wire.documents import get_kind
from scripted_relay import wait_until

pytestmark = pytest.mark.asyncio(loop_scope="module")


def _make_envelope(sender, *recipients, **parameters):
    return {
        "mailFrom": {"email": sender, "parameters": parameters},
        "rcptTo": [{"email": each} for each in recipients],
    }


async def _submit(user, envelope=None, **values):
    identity = (await user.call("Identity/get"))["list"][0]
    draft = await user.create("Email", user.make_draft(**values))
    submission = {"identityId": identity["id"], "emailId": draft["id"], "envelope": envelope}
    return await user.create("EmailSubmission", submission)


async def test_one_request_composes_sends_and_files_an_email(site, user):
    """The relay receives the mail once and without Bcc, and the account has no second copy."""
    [identity] = (await user.call("Identity/get"))["list"]
    sent = {user.mailboxes["sent"]: True}
    sending = {
        "create": {"s": {"identityId": identity["id"], "emailId": "#e"}},
        "onSuccessUpdateEmail": {"#s": {"mailboxIds": sent, "keywords/$draft": None}},
    }
    draft = user.make_draft(bcc=[{"email": "hidden@remote.test"}])
    responses = await user.request(
        ("Email/set", {"create": {"e": draft}}), ("EmailSubmission/set", sending)
    )
    assert [each[0] for each in responses] == ["Email/set", "EmailSubmission/set", "Email/set"]
    submission_id = responses[1][1]["created"]["s"]["id"]

    async def is_final():
        return (await user.get("EmailSubmission", submission_id))["undoStatus"] == "final"

    await wait_until(is_final)
    [transmitted] = [each for each in site.relay.messages if user.name.encode() in each]
    assert b"hidden" not in transmitted
    assert "RCPT TO:<hidden@remote.test>" in site.relay.commands
    [email] = (await user.call("Email/get"))["list"]
    assert (email["mailboxIds"], email["keywords"]) == (sent, {})
    found = await user.call("EmailSubmission/query", filter={"emailIds": [email["id"]]})
    assert found["ids"] == [submission_id]
    cancel = {"undoStatus": "canceled"}
    assert await user.update("EmailSubmission", submission_id, cancel) == "cannotUnsend"
    assert await user.destroy("EmailSubmission", submission_id) == "ok"


async def test_the_envelope_of_aerc_is_accepted(user):
    """The spelling `mailfrom` names the sender, who is checked as usual."""
    envelope = {"mailfrom": {"email": user.name}, "rcptTo": [{"email": "zoe@remote.test"}]}
    assert (await _submit(user, envelope))["envelope"]["mailFrom"]["email"] == user.name
    envelope["mailfrom"] = {"email": "another@example.org"}
    assert (await _submit(user, envelope))["type"] == "forbiddenMailFrom"


async def test_a_held_submission_can_be_canceled(site, user):
    """A cancellation empties the queue, and appears in the changes."""
    held = await _submit(user, _make_envelope(user.name, "zoe@remote.test", HOLDFOR="86400"))
    assert held["undoStatus"] == "pending"
    assert await user.destroy("EmailSubmission", held["id"]) == "forbidden"
    state = await user.read_state("EmailSubmission")
    assert await user.update("EmailSubmission", held["id"], {"undoStatus": "canceled"}) == "ok"
    assert (await user.call("EmailSubmission/changes", sinceState=state))["updated"] == [held["id"]]
    assert [each async for each in site.api.connect().list_documents(user.name, "queue/")] == []


@pytest.mark.parametrize(
    ("address", "expected"),
    [("not valid", "not valid"), ('a, "b', 'a, "b'), ("zo e@remote.test", '"zo e"@remote.test')],
)
async def test_a_draft_keeps_a_malformed_address(user, address, expected):
    """The address loses no character, and nothing is sent to it."""
    recipients = [{"name": None, "email": address}]
    draft = await user.create("Email", user.make_draft(to=recipients))
    for name in ("to", "header:To:asAddresses"):
        email = await user.get("Email", draft["id"], name)
        assert email[name] == [{"name": None, "email": expected}]
    assert (await _submit(user, to=recipients))["type"] == "invalidRecipients"


async def test_refused_submissions_have_the_errors_of_the_rfc(user):
    """A submission with a wrong sender, recipient or delay leaves no record."""
    foreign = "boss@example.org"
    many = [f"zoe{each}@remote.test" for each in range(1_001)]
    assert (await _submit(user, **{"from": [{"email": foreign}]}))["type"] == "forbiddenFrom"
    assert (await _submit(user, to=None))["type"] == "noRecipients"
    mistyped = [{"email": "zo e@remote.test"}]
    assert (await _submit(user, to=mistyped))["type"] == "invalidRecipients"
    for expected, envelope in {
        "forbiddenMailFrom": _make_envelope(foreign, many[0]),
        "invalidRecipients": _make_envelope(user.name, "a@b\r\nDATA"),
        "tooManyRecipients": _make_envelope(user.name, *many),
        "invalidProperties": _make_envelope(user.name, many[0], HOLDFOR="99999999"),
    }.items():
        assert (await _submit(user, envelope))["type"] == expected
    assert (await user.call("EmailSubmission/get"))["list"] == []


async def test_aliases_are_identities_and_foreign_addresses_are_refused(site, user):
    """An Identity exists for each address, and its first edit is an update."""
    await site.store.set_alias("sales@example.org", [user.name])
    listed = await user.call("Identity/get")
    own, alias = listed["list"]
    assert (own["email"], alias["email"]) == (user.name, "sales@example.org")
    assert await user.update("Identity", alias["id"], {"textSignature": "Sales"}) == "ok"
    assert (await user.get("Identity", alias["id"]))["textSignature"] == "Sales"
    created = await user.create("Identity", {"email": user.name, "name": "Private"})
    changes = await user.call("Identity/changes", sinceState=listed["state"])
    assert (changes["created"], changes["updated"]) == ([created["id"]], [alias["id"]])
    assert (await user.create("Identity", {"email": "boss@example.org"}))["type"] == "forbiddenFrom"
    assert await user.destroy("Identity", own["id"]) == "forbidden"
    assert await user.destroy("Identity", created["id"]) == "ok"


async def test_the_vacation_response_is_the_out_of_office_reply(site, user):
    """IdentityService returns what JMAP has stored."""
    patch = {"isEnabled": True, "textBody": "Away.", "toDate": "2099-01-08T00:00:00Z"}
    assert await user.update("VacationResponse", "singleton", patch) == "ok"
    reply = await site.store.get_out_of_office(user.name)
    assert (reply.active, reply.text, reply.last_day) == (True, "Away.", "2099-01-07")
    two_lines = {"subject": "a\nBcc: b"}
    assert await user.update("VacationResponse", "singleton", two_lines) == "invalidProperties"
    assert await user.destroy("VacationResponse", "singleton") == "singleton"


async def test_a_submission_of_a_service_names_its_sent_copy(site, user):
    """JMAP lists the mail that was sent through gRPC, and keeps the record that a retry needs."""
    sent = await site.store.send(user.name, b"To: zoe@remote.test\n\nHello.\n")
    submission = await user.get("EmailSubmission", sent.id)
    assert (await user.call("Email/query"))["ids"] == [submission["emailId"]]
    assert (await user.get("Identity", submission["identityId"]))["email"] == user.name
    assert await user.destroy("EmailSubmission", sent.id) == "forbidden"


async def test_an_identity_is_not_restored_into_another_account(site, user):
    """Its Bcc would otherwise receive the mail that the owner of that account writes."""
    values = {"email": user.name, "bcc": [{"email": "private@remote.test"}]}
    created = await user.create("Identity", values)
    documents = site.api.connect().list_documents(user.name, "")
    [name] = [each.name async for each in documents if created["id"] in each.name]
    kind = get_kind(name).treatments
    assert kind.restore_into is Treatment.SKIP
    assert {kind.rename, kind.restore, kind.migrate} == {Treatment.COPY}
