"""A wrong value anywhere in a call gets an error of the client, and never one of the server."""

from __future__ import annotations

import random

import pytest

from jmap_site import make_message
from mailraft.gateway.jmap.core import limits
from mailraft.gateway.jmap.core.values import split_batches

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.slow]

_OTHER_TYPES = (None, True, -1, 1.5, 2**53 - 1, 2**70, [], [None], [[]], [""], {}, {"": {}})
_STRINGS = (
    "",
    "#",
    "\0",
    "é\r\n",
    "a/" * 3_000,
    "0001-01-01T00:00:00+23:00",
    "9999-12-31T23:59:59Z",
)


def _mutate(value, rng):
    """Yield copies of a value, in each of which one member is replaced."""
    if isinstance(value, dict):
        for key, member in value.items():
            yield from (value | {key: each} for each in _mutate(member, rng))
    elif isinstance(value, list):
        yield from ([each] for each in _mutate(value[0], rng))
    elif isinstance(value, str):
        yield from _STRINGS
    yield from rng.sample(_OTHER_TYPES, 3)


async def _list_valid_calls(user):
    email_id = await user.store(make_message("one"))
    inbox = user.mailboxes["inbox"]
    blob_id = await user.upload(make_message("two"))
    state = await user.read_state("Email")
    [identity] = (await user.call("Identity/get"))["list"]
    date = "2030-12-24T18:00:00Z"
    part = {"blobId": blob_id, "type": "a/b", "name": "c", "cid": "d", "language": ["e"]}
    draft = user.make_draft(attachments=[part], sentAt=date, receivedAt=date, references=["a@b"])
    own_id = (await user.create("Email", draft))["id"]
    condition = {"inMailbox": inbox, "text": "a", "after": date, "header": ["b"], "minSize": 1}
    query = {"filter": condition, "sort": [{"property": "hasKeyword", "keyword": "a"}]}
    envelope = {
        "mailFrom": {"email": user.name, "parameters": {"HOLDFOR": "999"}},
        "rcptTo": [{"email": "zoe@remote.test"}],
    }
    submission = {"identityId": identity["id"], "emailId": own_id, "envelope": envelope}
    return {
        "Email/get": {"ids": [email_id], "properties": ["bodyValues"], "maxBodyValueBytes": 1},
        "Thread/get": {"ids": [(await user.get("Email", email_id, "threadId"))["threadId"]]},
        "Email/changes": {"sinceState": state, "maxChanges": 1},
        "Email/query": {**query, "position": 1, "limit": 1},
        "Email/queryChanges": {"sinceQueryState": state, "maxChanges": 1},
        "SearchSnippet/get": {"emailIds": [email_id], "filter": {"text": "a", "inMailbox": inbox}},
        "Email/set": {"create": {"k": draft}},
        "Email/import": {"emails": {"k": {"blobId": blob_id, "mailboxIds": {inbox: True}}}},
        "Mailbox/query": {"filter": {"name": "a"}, "anchor": inbox, "anchorOffset": 1},
        "Mailbox/set": {"create": {"k": {"name": "a", "parentId": inbox, "sortOrder": 1}}},
        "Identity/set": {"create": {"k": {"email": user.name, "bcc": [{"email": "a@b"}]}}},
        "EmailSubmission/set": {"create": {"k": submission}, "onSuccessDestroyEmail": ["x"]},
        "VacationResponse/set": {"update": {"singleton": {"toDate": date, "subject": "a"}}},
    }


@pytest.mark.timeout(300)
async def test_no_argument_causes_a_server_error(user):
    """Each member of valid calls is replaced with other types and with odd strings."""
    rng = random.Random(0)
    calls = [
        (name, mutated)
        for name, arguments in (await _list_valid_calls(user)).items()
        for mutated in _mutate(arguments, rng)
        if isinstance(mutated, dict)
    ]
    calls.append(("Email/get", {"fetchAllBodyValues": True}))
    failures = []
    for batch in split_batches(calls, limits.CALLS_MAX):
        for _, result, position in await user.request(*batch):
            if result.get("type", "").startswith("server"):
                failures.append(f"{result}: {batch[int(position)]}"[:600])
    assert not failures, "\n".join(failures)
