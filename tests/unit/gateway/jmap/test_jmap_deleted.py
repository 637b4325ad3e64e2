"""JMAP does not show a message where it has the Deleted flag (RFC 8621 section 4.1.1)."""

from __future__ import annotations

import pytest

from jmap_site import make_message, read_event
from mailraft.accounts.submissions.access import call_store
from mailraft.client import NewMessage, errors
from mailraft.internal.v1 import command_pb2
from mailraft.v1 import change_pb2, mailbox_pb2, message_service_pb2, query_pb2
from mailraft.wire import feature_levels

pytestmark = pytest.mark.asyncio(loop_scope="module")
COUNTS = ("totalEmails", "unreadEmails", "totalThreads", "unreadThreads")


async def _mark(site, user, email_id, role="inbox", deleted=True):
    ids = [email_id.partition("-")[0]]
    await site.store.update_memberships(user.name, ids, deleted={user.mailboxes[role]: deleted})


async def _query(user, **arguments):
    return (await user.call("Email/query", **arguments))["ids"]


async def _count(user, role):
    mailbox = await user.get("Mailbox", user.mailboxes[role])
    return [mailbox[each] for each in COUNTS]


async def _list_changes(user, kind, state):
    page = await user.call(f"{kind}/changes", sinceState=state)
    return {each: page[each] for each in ("created", "updated", "destroyed") if page[each]}


async def test_no_method_finds_a_marked_message(site, user):
    """It cannot be read, changed, copied, imported or sent, and it stays in the store."""
    email_id = (await user.create("Email", user.make_draft()))["id"]
    blob_id, thread_id = email_id.split("-")
    await _mark(site, user, email_id, "drafts")
    for kind, object_id in (("Email", email_id), ("Thread", thread_id)):
        assert (await user.call(f"{kind}/get", ids=[object_id]))["notFound"] == [object_id]
        assert (await user.call(f"{kind}/get"))["list"] == []
    assert (await user.call("SearchSnippet/get", emailIds=[email_id]))["notFound"] == [email_id]
    assert await user.fail("Email/query", anchor=email_id) == "anchorNotFound"
    assert await user.update("Email", email_id, {"keywords/$seen": True}) == "notFound"
    assert await user.destroy("Email", email_id) == "notFound"
    assert (await user.download(blob_id))[0] == 404
    new = {"blobId": blob_id, "mailboxIds": {user.mailboxes["inbox"]: True}}
    imported = await user.call("Email/import", emails={"new": new})
    assert imported["notCreated"]["new"]["properties"] == ["blobId"]
    [identity] = (await user.call("Identity/get"))["list"]
    sent = await user.create("EmailSubmission", {"emailId": email_id, "identityId": identity["id"]})
    assert sent["properties"] == ["emailId"]
    other = await site.add_user()
    await site.share(user.name, other.name, "lr")
    await other.read_session()
    new = {"id": email_id, "mailboxIds": {other.mailboxes["inbox"]: True}}
    copied = await other.call("Email/copy", fromAccountId=user.account_id, create={"new": new})
    assert copied["notCreated"]["new"]["type"] == "notFound"
    await _mark(site, user, email_id, "drafts", deleted=False)
    assert (await user.get("Email", email_id))["keywords"] == {"$draft": True}


@pytest.mark.parametrize("is_indexed", [False, True])
async def test_a_marked_message_is_no_part_of_its_thread(site, user, is_indexed):
    """It affects no count, condition or collapsed list, whenever the index was built."""
    first = await user.store(make_message("a"), keywords={"$seen": True})
    reply = await user.store(make_message("reply", "a"), keywords={"$flagged": True})
    if is_indexed:
        assert await _count(user, "inbox") == [2, 1, 1, 1]
        assert await _query(user, collapseThreads=True) == [reply]
    await _mark(site, user, reply)
    assert await _count(user, "inbox") == [1, 0, 1, 0]
    assert await _query(user, collapseThreads=True) == [first]
    assert await _query(user, filter={"someInThreadHaveKeyword": "$flagged"}) == []
    assert await _query(user, filter={"allInThreadHaveKeyword": "$seen", "body": "text"}) == [first]
    assert (await user.get("Thread", first.partition("-")[2]))["emailIds"] == [first]
    stored = await site.store.get_mailbox(user.name, "INBOX", thread_counts=True)
    assert stored.unread_threads == 1
    await _mark(site, user, reply, deleted=False)
    assert await _count(user, "inbox") == [2, 1, 1, 1]
    assert await _query(user, collapseThreads=True) == [reply]


async def test_the_flag_hides_one_mailbox_until_the_email_is_moved_there(site, user):
    """The move clears the flag, with which the next EXPUNGE would remove the only copy."""
    inbox = user.mailboxes["inbox"]
    trash = user.mailboxes["trash"]
    email_id = await user.store(make_message("a"), mailboxIds={inbox: True, trash: True})
    in_inbox = {"inMailbox": inbox}
    state = (await user.call("Email/query", filter=in_inbox))["queryState"]
    await _mark(site, user, email_id)
    assert await user.update("Email", email_id, {"keywords/$seen": True}) == "ok"
    assert (await user.get("Email", email_id))["mailboxIds"] == {trash: True}
    assert await _list_changes(user, "Email", state) == {"updated": [email_id]}
    changes = await user.call("Email/queryChanges", filter=in_inbox, sinceQueryState=state)
    assert (changes["removed"], changes["added"]) == ([email_id], [])
    either = {"operator": "OR", "conditions": [in_inbox, {"body": "absent"}]}
    assert await _query(user, filter=either) == []
    removal = {f"mailboxIds/{trash}": None}
    assert await user.update("Email", email_id, removal) == "invalidProperties"
    assert await user.update("Email", email_id, {"mailboxIds": {inbox: True}}) == "ok"
    assert await _query(user, filter=in_inbox) == [email_id]


async def test_marking_is_a_destruction_and_unmarking_is_a_creation(site, user):
    """Every /changes method and the push report both."""
    email_id = await user.store(make_message("a"))
    for deleted, outcome in ((True, "destroyed"), (False, "created")):
        state = await user.read_state("Email")
        async with user.open("GET", "/jmap/events?types=Email,Thread,Mailbox") as stream:
            await _mark(site, user, email_id, deleted=deleted)
            pushed = (await read_event(stream))["data"]["changed"][user.account_id]
        assert pushed.keys() == {"Email", "Thread", "Mailbox"}
        assert await _list_changes(user, "Email", state) == {outcome: [email_id]}
        assert await _list_changes(user, "Thread", state) == {outcome: [email_id.partition("-")[2]]}
        assert await _list_changes(user, "Mailbox", state) == {"updated": [user.mailboxes["inbox"]]}
        changes = await user.call("Email/queryChanges", sinceQueryState=state)
        assert changes["removed"] == ([email_id] if deleted else [])
        assert changes["added"] == ([] if deleted else [{"id": email_id, "index": 0}])


async def test_the_changes_of_marked_messages_are_not_reported(site, user):
    """Their arrival, keywords, merged threads and expunge do not fail ifInState either."""
    email_ids = [await user.store(make_message(each)) for each in "ab"]
    for each in email_ids:
        await _mark(site, user, each)
    ids = [each.partition("-")[0] for each in email_ids]
    state = await user.read_state("Email")
    await site.store.append(user.name, [NewMessage(make_message("link", "a", "b"), deleted=True)])
    await site.store.modify_keywords(user.name, ids, add=["$seen"])
    await site.store.expunge_messages(user.name, ids)
    assert await _list_changes(user, "Email", state) == {}
    assert await _list_changes(user, "Thread", state) == {}
    assert (await user.call("Email/set", ifInState=state))["oldState"] == state


async def test_a_mailbox_with_only_marked_messages_is_empty(site, user):
    """Destroying the last mailbox in which an Email is visible destroys that Email."""
    junk = user.mailboxes["junk"]
    sent = user.mailboxes["sent"]
    email_id = await user.store(make_message("a"), mailboxIds={junk: True, sent: True})
    await _mark(site, user, email_id, "junk")
    state = await user.read_state("Email")
    assert await user.destroy("Mailbox", sent) == "mailboxHasEmail"
    assert await user.destroy("Mailbox", sent, onDestroyRemoveEmails=True) == "ok"
    assert await _list_changes(user, "Email", state) == {"destroyed": [email_id]}
    with pytest.raises(errors.MailboxNotEmptyError):
        await site.store.delete_mailbox(user.name, junk)
    assert await user.destroy("Mailbox", junk) == "ok"


async def test_hiding_needs_rights_in_the_whole_account_and_level_6(site, user):
    """The result would reveal flags in other mailboxes, and older nodes record no marks."""
    owner = await site.add_user()
    await site.share(owner.name, user.name, "lr", mailbox_id=owner.mailboxes["inbox"])
    view = site.store.for_principal((await site.store.resolve_user(user.name)).principal)
    state = (await call_store(view, query_pb2.QueryMessagesRequest(account_id=owner.name))).state
    for request in (
        query_pb2.QueryMessagesRequest(query={"hide_deleted": True}),
        query_pb2.ListQueryChangesRequest(query={"hide_deleted": True}, since_state=state),
        change_pb2.ListChangesRequest(hide_deleted=True, since_state=state),
        mailbox_pb2.ListMailboxesRequest(hide_deleted=True, thread_counts=True),
        message_service_pb2.BatchGetThreadsRequest(hide_deleted=True, thread_ids=["T1"]),
    ):
        request.account_id = owner.name
        with pytest.raises(errors.RightsMissingError):
            await call_store(view, request)
    for fields in ({"record_marks": True}, {"delete_mailbox": {"ignore_deleted": True}}):
        with pytest.raises(errors.FeatureNotEnabledError):
            feature_levels.check(command_pb2.Command(**fields), 5)
