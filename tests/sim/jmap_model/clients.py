"""Three clients that make the same changes through JMAP, IMAP and gRPC."""

from __future__ import annotations

import asyncio
import re
from contextlib import closing

import aiohttp
from tests.sim.imap_model.model import FaultError
from tests.sim.jmap_model.model import ACCOUNT, format_role, get_email_id

from imap_client import ImapTestClient
from imap_gateway import PASSWORD
from jmap_site import JmapTestClient, format_basic
from mailraft.client import errors
from mailraft.cluster.local.ports import LOOPBACK

_FLAGS = {"$seen": r"\Seen", "$flagged": r"\Flagged", "$draft": r"\Draft"}


class TemporaryFailureError(Exception):
    """The server has reported a temporary failure, after which a write may still have applied."""


class NothingChangedError(TemporaryFailureError):
    """The server has reported a temporary failure, and has promised that nothing has changed."""


class StaleEmailIdError(Exception):
    """The server has not found the Email whose ID is the argument."""


class ResynchronizationError(FaultError):
    """The server has responded with cannotCalculateChanges."""


OUTAGES = (
    TemporaryFailureError,
    ConnectionError,
    aiohttp.ClientConnectionError,
    aiohttp.ClientPayloadError,
    errors.CommitUnknownError,
    errors.DeadlineExceededError,
    errors.OverloadedError,
    errors.UnavailableError,
)
_METHOD_ERRORS = {
    "serverUnavailable": NothingChangedError,
    "serverPartialFail": TemporaryFailureError,
    "cannotCalculateChanges": ResynchronizationError,
}


class JmapModelClient(JmapTestClient):
    """Reads and changes the account through the JMAP listener of one gateway."""

    protocol = "JMAP"

    def __init__(self, http, address):
        super().__init__(http, f"http://{address}", ACCOUNT)
        self.authorization = format_basic(ACCOUNT, PASSWORD)

    async def fetch(self, method, path, **options):
        status, body = await super().fetch(method, path, **options)
        if status == 503:
            raise NothingChangedError(body)
        return status, body

    async def call(self, method, **arguments):
        [(name, result, _)] = await self.request((method, arguments))
        if name == "error":
            raise _METHOD_ERRORS.get(result["type"], FaultError)(method, arguments, result)
        return result

    async def append(self, new):
        await self.store(
            new.raw,
            mailboxIds=dict.fromkeys(new.mailboxes, True),
            keywords=dict.fromkeys(new.keywords, True),
            receivedAt=f"{new.internal_time:%Y-%m-%dT%H:%M:%SZ}",
        )

    async def set_keyword(self, message, keyword, is_set):
        await self._patch(message, {f"keywords/{keyword}": is_set or None})

    async def move(self, message, source, target):
        await self._patch(message, {f"mailboxIds/{source}": None, f"mailboxIds/{target}": True})

    async def replace(self, message, value):
        keywords = dict.fromkeys(value.keywords, True)
        mailbox_ids = dict.fromkeys(value.visible_ids, True)
        await self._patch(message, {"keywords": keywords, "mailboxIds": mailbox_ids})

    async def expunge(self, message):
        _check_outcome(message, await self.destroy("Email", get_email_id(message)))

    async def create_mailbox(self, value):
        created = await self.create("Mailbox", _format_mailbox(value))
        assert "id" in created, created

    async def update_mailbox(self, mailbox_id, value):
        outcome = await self.update("Mailbox", mailbox_id, _format_mailbox(value))
        assert outcome == "ok", outcome

    async def delete_mailbox(self, mailbox_id):
        outcome = await self.destroy("Mailbox", mailbox_id, onDestroyRemoveEmails=True)
        assert outcome == "ok", outcome

    async def _patch(self, message, patch):
        _check_outcome(message, await self.update("Email", get_email_id(message), patch))


class ImapModelClient:
    """Reads and changes the account through one gateway, with a connection for each operation."""

    protocol = "IMAP"

    def __init__(self, port, mailboxes):
        self._port = port
        self._mailboxes = mailboxes

    async def append(self, new):
        [mailbox_id] = new.mailboxes
        flags = " ".join(format_flags(new.keywords, new.deleted))
        literal = f"{{{len(new.raw)}+}}\r\n{new.raw.decode()}"
        await self._run(f"APPEND {self._get_path(mailbox_id)} ({flags}) {literal}")

    async def set_keyword(self, message, keyword, is_set):
        membership = message.memberships[0]
        [flag] = format_flags([keyword])
        command = f"UID STORE {membership.uid} {'+' if is_set else '-'}FLAGS ({flag})"
        await self._run_in(membership.mailbox_id, command)

    async def move(self, message, source, target):
        uid = _get_uid(message, source)
        await self._run_in(source, f"UID MOVE {uid} {self._get_path(target)}")

    async def set_deleted(self, message, mailbox_id, is_set):
        uid = _get_uid(message, mailbox_id)
        await self._run_in(mailbox_id, rf"UID STORE {uid} {'+' if is_set else '-'}FLAGS (\Deleted)")

    async def expunge(self, message, mailbox_id):
        """Remove a message from one mailbox, in which it has the Deleted flag."""
        await self._run_in(mailbox_id, f"UID EXPUNGE {_get_uid(message, mailbox_id)}")

    async def create_mailbox(self, value):
        await self._run(f"CREATE {self._format_path(value)}")

    async def update_mailbox(self, mailbox_id, value):
        await self._run(f"RENAME {self._get_path(mailbox_id)} {self._format_path(value)}")

    async def delete_mailbox(self, mailbox_id):
        await self._run(f"DELETE {self._get_path(mailbox_id)}")

    async def fetch_flags(self, mailbox_id):
        """Return the permanent flags for each UID of a mailbox."""
        found = {}
        for line in await self._run_in(mailbox_id, "UID FETCH 1:* (FLAGS)"):
            if uid := re.search(r"FETCH .*UID (\d+)", line):
                flags = re.search(r"FLAGS \((.*?)\)", line)[1].split()
                found[int(uid[1])] = set(flags) - {r"\Recent"}
        return found

    def _get_path(self, mailbox_id):
        return self._format_path(self._mailboxes[mailbox_id])

    def _format_path(self, mailbox):
        if mailbox.parent_id:
            return f"{self._get_path(mailbox.parent_id)}/{mailbox.name}"
        return mailbox.name

    async def _run_in(self, mailbox_id, *commands):
        return await self._run(f"SELECT {self._get_path(mailbox_id)}", *commands)

    async def _run(self, *commands):
        imap = ImapTestClient(*await asyncio.open_connection(LOOPBACK, self._port))
        with closing(imap.writer):
            await imap.read_line()
            for command in (f"LOGIN {ACCOUNT} {PASSWORD}", *commands):
                *responses, status = await imap(command)
                if not status or status.startswith("* BYE") or "[UNAVAILABLE]" in status:
                    raise TemporaryFailureError(status)
                assert status.startswith("OK"), (command, status)
        return responses


class GrpcModelClient:
    """Changes the account through the gRPC API."""

    protocol = "gRPC"

    def __init__(self, mail):
        self._mail = mail

    async def append(self, *new):
        await self._mail.append(ACCOUNT, new)

    async def set_keyword(self, message, keyword, is_set):
        change = {"add" if is_set else "remove": [keyword]}
        await self._mail.modify_keywords(ACCOUNT, [message.id], **change)

    async def move(self, message, source, target):
        await self._mail.move_messages(ACCOUNT, [message.id], target, source=source)

    async def expunge(self, message):
        await self._mail.expunge_messages(ACCOUNT, [message.id])

    async def set_deleted(self, message, mailbox_id, is_set):
        await self._mail.update_memberships(ACCOUNT, [message.id], deleted={mailbox_id: is_set})

    async def undelete(self, message, target):
        await self._mail.undelete_messages(ACCOUNT, [message.id], to=target)

    async def create_mailbox(self, value):
        await self._mail.create_mailbox(ACCOUNT, **value._asdict())

    async def update_mailbox(self, mailbox_id, value):
        await self._mail.update_mailbox(ACCOUNT, mailbox_id, **value._asdict())

    async def delete_mailbox(self, mailbox_id):
        await self._mail.delete_mailbox(ACCOUNT, mailbox_id, force=True)


def format_flags(keywords, is_deleted=False):
    """Return the IMAP flags for some keywords and the Deleted flag."""
    flags = {_FLAGS.get(each, each) for each in keywords}
    if is_deleted:
        flags.add(r"\Deleted")
    return flags


def _get_uid(message, mailbox_id):
    [uid] = [each.uid for each in message.memberships if each.mailbox_id == mailbox_id]
    return uid


def _format_mailbox(value):
    return {
        "name": value.name,
        "parentId": value.parent_id or None,
        "role": format_role(value.role),
    }


def _check_outcome(message, outcome):
    if outcome == "notFound":
        raise StaleEmailIdError(get_email_id(message))
    assert outcome == "ok", outcome
