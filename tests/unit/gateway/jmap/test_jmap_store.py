"""The calls that the store offers for JMAP are gated, validated and limited by rights."""

from __future__ import annotations

import pytest

from jmap_site import OPTIONS, CommonPassword, make_message
from mailraft.accounts.lessons import Verdict
from mailraft.accounts.submissions.access import call_store
from mailraft.client import MailboxRole, errors
from mailraft.gateway.auth.logins import LoginOptions
from mailraft.gateway.learning import recorder
from mailraft.gateway.learning.rspamd import RspamdEndpoint
from mailraft.internal.v1 import command_pb2
from mailraft.v1 import change_pb2, query_pb2, search_pb2
from mailraft.wire import feature_levels

pytestmark = pytest.mark.asyncio(loop_scope="module")


async def test_one_command_moves_a_message_and_changes_its_keywords(site, user):
    """The counters of both mailboxes follow, and a cluster below level 6 refuses the command."""
    ids = [(await user.store(make_message("a"), keywords={"old": True})).partition("-")[0]]
    update = site.store.update_memberships
    with pytest.raises(errors.BadFieldError):
        await update(user.name, ids, add_keywords=["a"], remove_keywords=["A"])
    moved = {"add": [MailboxRole.SENT], "remove": ["INBOX"]}
    await update(user.name, ids, **moved, add_keywords=["$Seen"], remove_keywords=["old"])
    for mailbox, expected in (("INBOX", (0, 0, [])), (MailboxRole.SENT, (1, 0, ["$seen"]))):
        read = await site.store.get_mailbox(user.name, mailbox)
        assert (read.total_messages, read.unseen_messages, read.keywords_in_use) == expected
    changes = await site.store.list_mailbox_changes(user.name, read.id, read.uid_validity, 1)
    assert [each.keywords for each in changes.changed] == [["$seen"]]
    for field in ("add_keywords", "remove_keywords"):
        with pytest.raises(errors.FeatureNotEnabledError):
            feature_levels.check(command_pb2.Command(update_memberships={field: ["a"]}), 5)


async def test_only_a_query_with_a_keyword_sorts_by_keyword(site, user):
    """A search refuses the order, because its pages would not be stable."""
    sort = [search_pb2.SortKey(property=search_pb2.SORT_PROPERTY_HAS_KEYWORD)]
    query = query_pb2.QueryMessagesRequest(account_id=user.name, query={"sort": sort})
    with pytest.raises(errors.BadFieldError, match="keyword"):
        await call_store(site.store, query)
    with pytest.raises(errors.FilterUnsupportedError):
        await call_store(
            site.store, search_pb2.SearchMessagesRequest(account_id=user.name, sort=sort)
        )


async def test_the_grantee_of_one_mailbox_learns_no_stored_threads(site, user):
    """A thread ID would reveal hidden messages."""
    owner = await site.add_user()
    await site.share(owner.name, user.name, "lr", mailbox_id=owner.mailboxes["inbox"])
    view = site.store.for_principal((await site.store.resolve_user(user.name)).principal)
    listed = await call_store(view, query_pb2.QueryMessagesRequest(account_id=owner.name))
    for kind in (change_pb2.ListChangesRequest, query_pb2.ListQueryChangesRequest):
        request = kind(account_id=owner.name, since_state=listed.state)
        await call_store(view, request)
        request.include_threads = True
        with pytest.raises(errors.RightsMissingError):
            await call_store(view, request)


async def test_hidden_messages_do_not_affect_an_order_by_keyword(site, user):
    """The grantee of one mailbox cannot tell that a hidden reply is flagged."""
    owner = await site.add_user()
    inbox = owner.mailboxes["inbox"]
    await site.share(owner.name, user.name, "lr", mailbox_id=inbox)
    await site.store.append(owner.name, [make_message("a"), make_message("b")])
    await owner.store(make_message("hidden", "a"), "sent", keywords={"$flagged": True})
    view = site.store.for_principal((await site.store.resolve_user(user.name)).principal)
    key = {"property": search_pb2.SORT_PROPERTY_SOME_IN_THREAD_HAVE_KEYWORD, "keyword": "$flagged"}
    query = query_pb2.MessageQuery(mailbox_id=inbox, sort=[key])
    for client, expected in ((site.store, ["b", "a"]), (view, ["a", "b"])):
        request = query_pb2.QueryMessagesRequest(account_id=owner.name, query=query)
        rows = (await call_store(client, request)).rows
        assert [each.message.derived.envelope.subject for each in rows] == expected


async def test_moves_into_and_out_of_junk_are_lessons(site, user, monkeypatch):
    """As with IMAP, a move to the Trash teaches nothing."""
    verdicts = []

    async def record(_client, _ref, lessons):
        verdicts.extend(lessons.values())

    monkeypatch.setattr(recorder, "store_lessons", record)
    logins = LoginOptions([CommonPassword()])
    await site.api.start_gateway(jmap=OPTIONS, logins=logins, rspamd=RspamdEndpoint(site.url))
    user.url = f"http://{site.api.addresses['jmap']}"
    email_id = await user.store(make_message("a"))
    for role in ("junk", "inbox", "junk", "trash"):
        await user.update("Email", email_id, {"mailboxIds": {user.mailboxes[role]: True}})
    assert verdicts == [Verdict.SPAM, Verdict.HAM, Verdict.SPAM]
