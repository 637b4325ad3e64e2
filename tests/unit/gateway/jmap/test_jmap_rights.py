"""Every method allows a user of another account exactly what the user's rights allow."""

from __future__ import annotations

import pytest

from jmap_site import make_message
from mailraft.gateway.jmap.methods.table import METHODS

pytestmark = pytest.mark.asyncio(loop_scope="module")

# Each grant has its rights, and whether it includes send_as.
GRANTS = {
    "none": ("", False),
    "one mailbox": ("lrswipkxtea", False),
    "read": ("lr", False),
    "write": ("lrswipte", False),
    "write and send": ("lrswipte", True),
    "full": ("lrswipkxtea", True),
}
UNSUPPORTED = "accountNotSupportedByMethod"
# The columns are the grants from "read" on. With the others, the account is not found.
OUTCOMES = {
    "Mailbox Thread Email SearchSnippet": ("ok", "ok", "ok", "ok"),
    "Blob/copy Email/set Email/copy Email/import": ("accountReadOnly", "ok", "ok", "ok"),
    "Mailbox/set": ("accountReadOnly", "forbidden", "forbidden", "ok"),
    "Identity EmailSubmission EmailSubmission/set": (UNSUPPORTED, UNSUPPORTED, "ok", "ok"),
    "Identity/set": (UNSUPPORTED, UNSUPPORTED, "forbidden", "ok"),
    "VacationResponse VacationResponse/set Quota": (UNSUPPORTED, UNSUPPORTED, UNSUPPORTED, "ok"),
}


def _expect(name, grant):
    """Return the outcome of a method. The reads of a data type share a row."""
    key = name if METHODS[name].is_write else name.partition("/")[0]
    [row] = [each for names, each in OUTCOMES.items() if key in names.split()]
    return dict(zip(GRANTS, ("accountNotFound", "accountNotFound", *row), strict=True))[grant]


async def _prepare_arguments(owner, user):
    email = await owner.create("Email", owner.make_draft())
    own = await user.create("Email", user.make_draft())
    [identity] = (await owner.call("Identity/get"))["list"]
    target = {"mailboxIds": {owner.mailboxes["inbox"]: True}}
    source = {"fromAccountId": user.account_id}
    return {
        "Blob/copy": {**source, "blobIds": [own["blobId"]]},
        "Mailbox/set": {"create": {"k": {"name": "New"}}},
        "Email/parse": {"blobIds": [email["blobId"]]},
        "Email/set": {"update": {email["id"]: {"keywords/$seen": True}}},
        "Email/copy": {**source, "create": {"k": {"id": own["id"], **target}}},
        "Email/import": {"emails": {"k": {"blobId": email["blobId"], **target}}},
        "SearchSnippet/get": {"emailIds": [email["id"]]},
        "Identity/set": {"update": {identity["id"]: {"bcc": [{"email": user.name}]}}},
        "EmailSubmission/set": {
            "create": {"k": {"identityId": identity["id"], "emailId": email["id"]}}
        },
        "VacationResponse/set": {"update": {"singleton": {"subject": "Away"}}},
    }


def _summarize(result):
    refusals = result.get("notCreated") or result.get("notUpdated") or result.get("notCopied")
    return next(iter(refusals.values()))["type"] if refusals else result.get("type", "ok")


@pytest.mark.parametrize("grant", GRANTS)
async def test_each_method_has_the_outcome_in_the_table(site, user, grant):
    """A new method fails this test until the table has a row for it."""
    owner = await site.add_user()
    arguments = await _prepare_arguments(owner, user)
    rights, send_as = GRANTS[grant]
    mailbox_id = owner.mailboxes["inbox"] if grant == "one mailbox" else ""
    await site.share(owner.name, user.name, rights, mailbox_id=mailbox_id, send_as=send_as)
    before = await owner.read_state("Email")
    outcomes = {}
    state = ""
    for name in (name for name, method in METHODS.items() if method.has_account):
        common = {"accountId": owner.account_id, "sinceState": state, "sinceQueryState": state}
        [(_, result, _)] = await user.request((name, common | arguments.get(name, {})))
        state = result.get("state", state)  # The first method of each type is /get.
        outcomes[name] = _summarize(result)
    assert outcomes == {name: _expect(name, grant) for name in outcomes}
    may_read = outcomes["Email/get"] == "ok"
    may_write = outcomes["Email/set"] == "ok"
    assert (await owner.read_state("Email") != before) == may_write
    assert (owner.account_id in (await user.read_session())["accounts"]) == may_read
    blob_ids = arguments["Email/parse"]["blobIds"]
    assert (await user.download(blob_ids[0], owner.account_id))[0] == (200 if may_read else 404)
    status, _ = await user.fetch("POST", f"/jmap/upload/{owner.account_id}", data=b"x")
    assert status == (200 if may_write else 403 if may_read else 404)
    source = {"fromAccountId": owner.account_id, "blobIds": blob_ids, "create": {}}
    for _, result, _ in await user.request(("Blob/copy", source), ("Email/copy", source)):
        assert _summarize(result) == ("ok" if may_read else "fromAccountNotFound")


async def test_the_methods_without_an_account_store_nothing(user):
    """The server accepts no URL to which it would post."""
    others = {name for name, method in METHODS.items() if not method.has_account}
    assert others == {"Core/echo", "PushSubscription/get", "PushSubscription/set"}
    subscription = {"deviceClientId": "a", "url": user.url}
    assert (await user.create("PushSubscription", subscription))["type"] == "forbidden"
    assert (await user.call("PushSubscription/get"))["list"] == []


async def test_a_forbidden_keyword_prevents_the_move_and_a_revocation_applies_at_once(site, user):
    """A delegate's update is atomic too, and no cache outlasts a right."""
    owner = await site.add_user()
    email_id = await owner.store(make_message("one"))
    before = await owner.get("Email", email_id)
    await site.share(owner.name, user.name, "lrsite")
    patch = {"mailboxIds": {owner.mailboxes["trash"]: True}, "keywords/$flagged": True}
    assert await user.update("Email", email_id, patch, accountId=owner.account_id) == "forbidden"
    assert await owner.get("Email", email_id) == before
    await site.share(owner.name, user.name, "")
    assert await user.fail("Email/get", accountId=owner.account_id) == "accountNotFound"


async def test_a_delegate_can_guess_neither_uploads_nor_expunged_mail(site, user):
    """The right to read all mailboxes gives no access to the blobs outside them."""
    owner = await site.add_user()
    await site.share(owner.name, user.name, "lr")
    stored_id = (await owner.upload(b"private")).rpartition("-")[0]
    expunged = await owner.create("Email", owner.make_draft())
    await owner.destroy("Email", expunged["id"])
    for guess in (stored_id, f"{stored_id}-{'0' * 32}", expunged["blobId"]):
        assert (await user.download(guess, owner.account_id))[0] == 404


async def test_a_delegate_has_subscriptions_of_its_own(site, user):
    """A delegate who unsubscribes leaves the owner's subscription unchanged."""
    owner = await site.add_user()
    await site.share(owner.name, user.name, "lrs")
    user.account_id = owner.account_id
    sent = owner.mailboxes["sent"]
    assert await user.update("Mailbox", sent, {"isSubscribed": False}) == "ok"
    assert not (await user.get("Mailbox", sent))["isSubscribed"]
    assert (await owner.get("Mailbox", sent))["isSubscribed"]


async def test_a_move_between_accounts_destroys_only_what_was_copied(site, user):
    """An Email that exceeds the quota of the target stays in its account."""
    owner = await site.add_user(max_messages=1)
    await site.share(owner.name, user.name, "lrswi")
    ids = [await user.store(make_message(each), keywords={each: True}) for each in "ab"]
    copies = {each: {"id": each, "mailboxIds": {owner.mailboxes["inbox"]: True}} for each in ids}
    await user.call(
        "Email/copy",
        accountId=owner.account_id,
        fromAccountId=user.account_id,
        create=copies,
        onSuccessDestroyOriginal=True,
    )
    assert (await user.call("Email/query"))["ids"] == ids[1:]
    assert [each["keywords"] for each in (await owner.call("Email/get"))["list"]] == [{"a": True}]


async def test_a_delegate_destroys_only_its_own_submissions(site, user):
    """The owner keeps the record of the mail that the owner has submitted."""
    owner = await site.add_user()
    await site.share(owner.name, user.name, "lrswipte", send_as=True)
    user.account_id = owner.account_id
    [identity] = (await owner.call("Identity/get"))["list"]
    draft = await owner.create("Email", owner.make_draft())
    envelope = {
        "mailFrom": {"email": owner.name, "parameters": {"HOLDFOR": "86400"}},
        "rcptTo": [{"email": "zoe@remote.test"}],
    }
    values = {"identityId": identity["id"], "emailId": draft["id"], "envelope": envelope}
    cancel = {"undoStatus": "canceled"}
    for sender, expected in ((owner, "forbidden"), (user, "ok")):
        held = await sender.create("EmailSubmission", values)
        assert await sender.update("EmailSubmission", held["id"], cancel) == "ok"
        assert await user.destroy("EmailSubmission", held["id"]) == expected


async def test_new_rights_invalidate_the_mailbox_state_of_a_delegate(site, user):
    """The rights in the whole account are part of myRights in every Mailbox."""
    owner = await site.add_user()
    await site.share(owner.name, user.name, "lr")
    user.account_id = owner.account_id
    state = await user.read_state("Mailbox")
    assert (await user.call("Mailbox/changes", sinceState=state))["updated"] == []
    await site.share(owner.name, user.name, "lrs")
    assert await user.fail("Mailbox/changes", sinceState=state) == "cannotCalculateChanges"


@pytest.mark.parametrize("is_delegate", [False, True])
@pytest.mark.parametrize(("name", "is_exempt"), [("Keep", True), ("Deleted Items", False)])
async def test_an_unrelated_name_ends_the_expiry_of_the_trash(
    site, user, is_delegate, name, is_exempt
):
    """As in IMAP, this also holds for a delegate, who may not change an age directly."""
    owner = user
    if is_delegate:
        owner = await site.add_user()
        await site.share(owner.name, user.name, "lrswipkxte")
    trash_id = owner.mailboxes["trash"]
    update = {trash_id: {"name": name}}
    result = await user.call("Mailbox/set", accountId=owner.account_id, update=update)
    assert result["updated"] == {trash_id: None}
    assert result["oldState"] is not None
    stored = await site.api.connect().get_mailbox(owner.name, trash_id)
    assert stored.retention.ignore_default == is_exempt


async def test_a_move_ends_the_expiry_of_the_trash(site, user):
    """A new parent changes the path as a new name does."""
    trash_id = user.mailboxes["trash"]
    update = {trash_id: {"parentId": user.mailboxes["archive"]}}
    result = await user.call("Mailbox/set", update=update)
    assert result["updated"] == {trash_id: None}
    stored = await site.api.connect().get_mailbox(user.name, trash_id)
    assert stored.retention.ignore_default
