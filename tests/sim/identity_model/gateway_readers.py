"""Reads the IDs of an account through IMAP, POP3 and JMAP.

Each function returns the subjects that it has seen. IMAP and POP3 can address only what they list,
so their listings show what every earlier ID names.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

import aiohttp
from tests.sim.identity_model.registry import (
    Delta,
    IdRegistry,
    ModelAccount,
    SavedState,
    identify_folder,
    identify_thread,
    read_subject,
)

from imap_client import connect_client
from jmap_site import PASSWORD, JmapTestClient
from mailraft.v1 import mailbox_pb2
from pop3_client import connect_pop3

_FETCH = "UID FETCH 1:* (EMAILID THREADID BODY.PEEK[HEADER.FIELDS (SUBJECT)])"
_JMAP_CALLS_PER_REQUEST = 16
_JMAP_REFUSALS = ("accountNotFound", "cannotCalculateChanges")


def _find_value(name: str, response: str) -> str:
    return re.search(rf"\b{name} \(?([^\s)\]]+)", response)[1]


async def read_imap(
    port: int, registry: IdRegistry, account: ModelAccount, folders: Iterable[mailbox_pb2.Mailbox]
) -> set[str]:
    """Record each MAILBOXID, UID, EMAILID and THREADID."""
    subjects = set()
    async with connect_client(port, name="") as imap:
        await imap.ok(f'LOGIN {account.name} "{PASSWORD}"')
        for folder in folders:
            selected = "\n".join(await imap.ok(f'EXAMINE "{folder.name}"'))
            named = identify_folder(folder.name)
            registry.record(account, "IMAP MAILBOXID", _find_value("MAILBOXID", selected), named)
            uid_validity = _find_value("UIDVALIDITY", selected)
            for fetched in await imap.ok(_FETCH) if folder.total_messages else []:
                subject = read_subject(fetched.encode())
                subjects.add(subject)
                # RFC 9051 section 2.3.1.1 requires these three to refer to one message for ever.
                uid = (folder.name, uid_validity, _find_value("UID", fetched))
                registry.record(account, "IMAP UID", uid, subject)
                registry.record(account, "IMAP EMAILID", _find_value("EMAILID", fetched), subject)
                thread_id = _find_value("THREADID", fetched)
                registry.record(account, "IMAP THREADID", thread_id, identify_thread(subject))
    return subjects


async def read_pop3(port: int, registry: IdRegistry, account: ModelAccount) -> list[str]:
    """Record each UIDL."""
    subjects = []
    async with connect_pop3(port, name="") as pop3:
        response = await pop3.log_in(account.name, PASSWORD)
        assert response.result == "+OK", response
        for number, uidl in enumerate(await pop3.list_uidls(), 1):
            subject = read_subject((await pop3(f"TOP {number} 0")).data)
            subjects.append(subject)
            registry.record(account, "POP3 UIDL", uidl, subject)
        await pop3("QUIT")
    return subjects


async def read_jmap(
    address: str, registry: IdRegistry, account: ModelAccount, *, presents_old_states: bool
) -> set[str]:
    """Record the accountId, and the IDs and the states within it."""
    async with aiohttp.ClientSession() as http:
        user = JmapTestClient(http, f"http://{address}", account.name)
        await user.connect()
        registry.record(account, "JMAP accountId", user.account_id, f"account {account.creation}")

        def record(kind: str, value: str, named: str) -> None:
            # RFC 8620 section 1.2 makes an ID unique only within its account.
            registry.record(account, kind, (user.account_id, value), named)

        folders = await user.call("Mailbox/get", properties=["name"])
        for folder in folders["list"]:
            record("JMAP Mailbox ID", folder["id"], identify_folder(folder["name"]))
        ids = (await user.call("Email/query"))["ids"]
        properties = ["subject", "threadId", "blobId", "mailboxIds"]
        emails = await user.call("Email/get", ids=ids, properties=properties)
        for email in emails["list"]:
            record("JMAP Email ID", email["id"], email["subject"])
            record("JMAP blobId", email["blobId"], email["subject"])
            record("JMAP Thread ID", email["threadId"], identify_thread(email["subject"]))
        for data_type, got in (("Mailbox", folders), ("Email", emails)):
            objects = {each["id"]: each for each in got["list"]}
            state = SavedState((user.account_id, got["state"]), objects)
            registry.save_state(account, f"JMAP {data_type} state", state)
            if presents_old_states:
                await _check_jmap_states(user, registry, account, data_type, objects)
    return {each["subject"] for each in emails["list"]}


async def _check_jmap_states(
    user: JmapTestClient,
    registry: IdRegistry,
    account: ModelAccount,
    data_type: str,
    objects: Mapping,
) -> None:
    kind = f"JMAP {data_type} state"
    states = registry.list_states(account, kind)
    for start in range(0, len(states), _JMAP_CALLS_PER_REQUEST):
        batch = states[start : start + _JMAP_CALLS_PER_REQUEST]
        calls = [
            (f"{data_type}/changes", {"accountId": each.token[0], "sinceState": each.token[1]})
            for each in batch
        ]
        for since, (name, result, _) in zip(batch, await user.request(*calls), strict=True):
            if name == "error":
                assert result["type"] in _JMAP_REFUSALS, result
                registry.counts["states refused"] += 1
                continue
            assert not result["hasMoreChanges"]
            registry.record(
                account, "JMAP accountId", since.token[0], f"account {account.creation}"
            )
            delta = Delta(result["created"], result["updated"], result["destroyed"])
            registry.check_delta(kind, since, delta, objects)
